"""Tools, undos and lookups that return their errors. The backend is compared with what the caller was told."""

import asyncio
import subprocess
from dataclasses import dataclass
from datetime import date

import httpx
import pytest

from epochfence.agents import NotDone, fenced, is_error_result, this_call
from epochfence.clients import Compensator, Failed, MemoryJournal, Planner, ToolGateway
from epochfence.errors import UsageError
from tests.support.logs.refusing_backend import LONG_S, Backend, both_modes, play
from tests.support.logs.shop import scene
from tests.support.tool_defaults import fenced_with_defaults

BAD_GATEWAY = "Error: 502 Bad Gateway"
TAKEN = "Error: seat taken"


class Seats:
    """Each function returns the next of its errors. The tool has written by then, unless it says TAKEN."""

    def __init__(self, *errors, undo_errors=(), lookup_errors=()):
        self.errors, self.undo_errors, self.lookup_errors = list(errors), list(undo_errors), list(lookup_errors)
        self.rows = {}

    async def write(self, call):
        if self.errors[:1] != [TAKEN]:
            self.rows[call.uuid] = "booked"
        return self.errors.pop(0) if self.errors else "booked"

    async def remove(self, undo):
        return self.undo_errors.pop(0) if self.undo_errors else self.rows.pop(undo.uuid, "Error: not found")

    async def find(self, call):
        return self.lookup_errors.pop(0) if self.lookup_errors else self.rows.get(call.uuid)

    def tool(self, **options):
        options.setdefault("logged", () if "unlogged" in options else "pin")

        @fenced_with_defaults(**{"undo": self.remove, "failed": is_error_result, "timeout": 10, "settle": 10} | options)
        async def book(seat, pin=""):
            return await self.write(this_call())

        return book


@both_modes
@pytest.mark.parametrize(
    "error", [BAD_GATEWAY, {"success": False, "hint": BAD_GATEWAY}, httpx.Response(502, text=BAD_GATEWAY)]
)
@scene
async def test_a_returned_error_is_undone_and_frees_its_key(shop, in_doubt, error):
    seats = Seats(error)
    book = seats.tool(in_doubt=in_doubt, key="seat", no_effect=lambda error: True)
    heard, _ = await play(shop, book)
    assert BAD_GATEWAY in str(heard)
    assert (heard.__cause__.result, seats.rows) == (error, {})
    assert (await book(12), len(seats.rows), shop.for_a_person()) == ("booked", 1, [])


@scene
async def test_refused_is_asked_first(shop):
    heard, _ = await play(shop, Seats(TAKEN).tool(undo=None, refused=lambda result: result == TAKEN))
    assert (heard, shop.for_a_person()) == (TAKEN, [])


@pytest.mark.parametrize("way", ["idempotent", "lookup"])
@scene
async def test_a_finishing_tool_recovers_from_a_returned_error(shop, way):
    seats = Seats(BAD_GATEWAY)
    options = {"idempotent": True} if way == "idempotent" else {"lookup": seats.find}
    heard, _ = await play(shop, seats.tool(in_doubt="finish", **options))
    assert (heard, len(seats.rows)) == ("booked", 1)


@pytest.mark.parametrize("failed", [None, lambda _: False])
@scene
async def test_a_result_that_failed_does_not_cover_is_a_success(shop, failed, caplog):
    book = Seats(BAD_GATEWAY, BAD_GATEWAY).tool(failed=failed)
    fence = await shop.open(book)
    assert [await shop.ask(fence, book, seat) for seat in (1, 2)] == [BAD_GATEWAY] * 2
    assert "Bad Gateway" not in caplog.text


@scene
async def test_the_reason_is_masked_and_bounded_and_stays_out_of_the_log(shop, caplog):
    book = Seats("Error: the bank is down, pin 8213-4471 " + "x" * 100_000).tool(unlogged="pin")
    heard = str(await shop.ask(await shop.open(book), book, 12, pin="8213-4471"))
    assert "the bank is down" in heard
    assert len(heard) < 1_000
    assert "8213-4471" not in heard + caplog.text + repr(shop.cluster.decisions())


@scene
async def test_a_predicate_that_raises_leaves_the_call_in_doubt(shop):
    seats = Seats()
    heard, _ = await play(shop, seats.tool(failed=lambda result: result.get("error")))
    assert (type(heard), seats.rows) == (NotDone, {})


@pytest.mark.parametrize("failed", ["Error", ValueError, asyncio.sleep])
def test_failed_must_be_a_plain_predicate(failed):
    with pytest.raises(UsageError, match="failed"):
        fenced(undo=None, key=None, failed=failed)
    with pytest.raises(UsageError, match="failed"):
        ToolGateway(None, {"book": print}, journal=MemoryJournal(), failed=failed)


@pytest.mark.parametrize("error", [BAD_GATEWAY, "Error: ", {"status": 429}, httpx.Response(401)])
@pytest.mark.parametrize("count", [2, 1_000])
@scene
async def test_an_undo_that_returns_a_transient_error_is_retried_and_then_escalated(shop, error, count):
    seats = Seats(undo_errors=[error] * count)
    book = seats.tool(failed=None)
    fence = await shop.open(book)
    await shop.ask(fence, book, 12)
    rollback = asyncio.create_task(fence.rollback("trip"))
    await asyncio.sleep(LONG_S)
    assert (bool(rollback.result().not_undone), bool(seats.rows), bool(shop.for_a_person())) == (count > 2,) * 3
    seats.undo_errors.clear()
    await asyncio.sleep(LONG_S)
    assert (len((await fence.rollback("trip")).undone), seats.rows) == (1, {})


async def roll_back_once(shop, seats, **options):
    """Return whether the seat is free, and whether an operator is needed."""
    book = seats.tool(**options)
    fence = await shop.open(book)
    await shop.ask(fence, book, 12)
    rollback = asyncio.create_task(fence.rollback("trip"))
    await asyncio.sleep(LONG_S)
    outcome = (not seats.rows, bool(shop.for_a_person()))
    seats.undo_errors.clear()
    await rollback
    return outcome


@pytest.mark.parametrize(
    "error",
    [
        "Error: 409 Client Error: Conflict",
        "Error: already deleted",
        {"success": False},
        httpx.Response(409),
        ValueError("the seat is locked"),
        "Error: 503 Server Error: backend not found",
        "Error: upstream not found (HTTP 500)",
        "Error: 502 Bad Gateway: no such service",
        "Error: 401 Client Error: token not found",
        "Error: could not connect: host not found",
        {"error": "not found", "status": 500},
    ],
)
@pytest.mark.parametrize(("count", "outcome"), [(2, (True, False)), (1_000, (False, True))])
@scene
async def test_with_failed_an_undo_that_returns_an_error_is_retried_and_then_escalated(shop, error, count, outcome):
    assert await roll_back_once(shop, Seats(undo_errors=[error] * count)) == outcome


@pytest.mark.parametrize(
    "value",
    [
        "Error: booking 503 not found",
        "Error: Not found: 503",
        "Error: 404 Client Error for url: http://127.0.0.1/seats/500",
        "Client error '410 Gone' for url 'http://127.0.0.1/seats/12'",
        "Error: 404",
        {"error": "the seat does not exist", "status": 400},
        httpx.Response(404),
        FileNotFoundError(2, "No such file or directory"),
        False,
        {"title": "502 Bad Gateway"},
        "deleted",
    ],
)
@pytest.mark.parametrize("failed", [is_error_result, lambda result: result != "booked"])
@scene
async def test_with_failed_an_undo_may_say_that_nothing_is_there(shop, value, failed, caplog):
    await play(shop, Seats(TAKEN, undo_errors=[value] * 100).tool(failed=failed))
    assert (shop.for_a_person(), caplog.text.count("counts as undone")) == ([], 0)


@dataclass
class Route:
    status: int
    since: date


@pytest.mark.parametrize("failed", [None, lambda result: result is None])
@pytest.mark.parametrize("old", [{"status": 503}, {"error": "timeout", "since": date(2027, 1, 2)}, "Error: 502"])
@scene
async def test_an_undo_may_return_the_state_that_it_has_restored(shop, old, failed):
    restored = []

    async def restore(undo):
        restored.append(undo.before)
        return undo.before

    options = {"undo": restore, "resource": lambda args: "route", "before": lambda args: old, "failed": failed}
    assert await roll_back_once(shop, Seats(), **options) == (False, False)
    assert restored == [old]


@scene
async def test_an_undo_may_return_a_restored_object(shop):
    async def read(args) -> Route:
        return Route(503, date(2027, 1, 2))

    options = {"undo": lambda undo: undo.before, "resource": lambda args: "route", "before": read, "failed": None}
    assert await roll_back_once(shop, Seats(), **options) == (False, False)


@scene
async def test_an_undo_that_writes_its_error_into_the_old_state_has_failed(shop):
    seats = Seats(undo_errors=[BAD_GATEWAY] * 1_000)

    async def restore(undo):
        undo.before["error"] = await seats.remove(undo) if seats.undo_errors else None
        return undo.before

    options = {"undo": restore, "resource": lambda args: "route", "before": lambda args: {"error": None}}
    assert await roll_back_once(shop, seats, **options) == (False, True)


@both_modes
@pytest.mark.parametrize(
    ("value", "options"),
    [
        ("Rate limit exceeded", {}),
        ("Rate limit exceeded", {"refused": lambda result: "limit" in result}),
        ("Error: not found", {}),
        ("oops", {"failed": lambda result: result == "oops"}),
    ],
)
@scene
async def test_the_error_of_a_lookup_proves_nothing(shop, in_doubt, value, options):
    backend = Backend([503])
    lookup = Seats(lookup_errors=[value] * 1_000).find
    heard, _ = await play(shop, backend.tool(undo=None, in_doubt=in_doubt, lookup=lookup, **options))
    assert (type(heard), len(backend.sent), len(shop.for_a_person())) == (NotDone, 1, 1)


@scene
async def test_a_transient_error_is_not_saved_as_the_old_state(shop):
    seats = Seats()
    heard, _ = await play(shop, seats.tool(resource=lambda args: "seats", before=lambda args: BAD_GATEWAY))
    assert (heard.is_without_effect, seats.rows) == (True, {})


@scene
async def test_a_command_that_timed_out_is_undone(shop):
    backend = Backend(["write", subprocess.TimeoutExpired("export", 2)])
    heard, _ = await play(shop, backend.tool(no_effect=subprocess.SubprocessError))
    assert (type(heard), backend.rows) == (NotDone, {})


@pytest.mark.parametrize("failed", [is_error_result, {"book": is_error_result}])
@pytest.mark.parametrize("wrap", [lambda function: function, lambda function: lambda run: function(run)])
@scene
async def test_a_gateway_and_a_compensator_follow_the_same_rule(shop, failed, wrap):
    seats = Seats(BAD_GATEWAY, TAKEN, undo_errors=["Rate limit exceeded"] * 3)
    options = {"failed": failed, "refused": lambda result: result == TAKEN, "no_effect": Exception}
    async with (
        shop.cluster.connect() as connection,
        Compensator(connection, {"book": wrap(seats.remove)}, journal=MemoryJournal()),
        ToolGateway(connection, {"book": wrap(seats.write)}, journal=MemoryJournal(), **options),
        Planner(connection) as planner,
    ):
        lost, taken, booked = [await planner.call("book", seat) for seat in (1, 2, 3)]
        await asyncio.sleep(LONG_S)
    assert lost.reason == "error: ToolReportedError"
    assert (type(taken), taken.payload, booked.payload, len(seats.rows)) == (Failed, TAKEN.encode(), b"booked", 1)
