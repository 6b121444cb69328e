"""How an attempt ends: work that has not run, the lookup after a refusal, `max_attempts`, and a late 202."""

import asyncio
import functools
import inspect
from contextlib import suppress
from dataclasses import make_dataclass

import httpx
import pytest

from epochfence.agents import NotDone, fenced, is_refusal, this_call
from epochfence.clients import MemoryJournal, Planner, ToolGateway
from epochfence.errors import UsageError
from tests.support.logs.refusing_backend import BY_KEY, LONG_S, Backend, both_modes, now, play
from tests.support.logs.shop import scene

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


def timed(function):
    @functools.wraps(function)
    def wrapper(*args, **named):
        return function(*args, **named)

    return wrapper


def forgets_await(function):
    @functools.wraps(function)
    async def wrapper(*args, **named):
        return function(*args, **named)

    return wrapper


def refused(method, status):
    request = httpx.Request(method, "http://127.0.0.1/seats")
    return httpx.HTTPStatusError("refused", request=request, response=httpx.Response(status, request=request))


@both_modes
@pytest.mark.parametrize("decorator", [timed, forgets_await])
@scene
async def test_a_returned_awaitable_runs_within_the_attempt(shop, in_doubt, decorator):
    backend = Backend([422], ["write", 504])
    body = decorator(backend.tool().__wrapped__)
    book = fenced(undo=decorator(backend.remove), no_effect=is_refusal, in_doubt=in_doubt)(body)
    heard = [(await play(shop, book))[0] for _ in range(3)]
    assert list(map(type, heard)) == [httpx.HTTPStatusError, NotDone, str]
    assert list(backend.rows.values()) == [12]


@scene
async def test_a_returned_awaitable_has_the_deadline(shop):
    backend = Backend([50.0, "write"])
    heard, took = await play(shop, fenced(undo=backend.remove)(timed(backend.tool().__wrapped__)))
    assert (type(heard), round(took), backend.rows) == (NotDone, 30, {})


@scene
async def test_a_thread_gets_from_a_decorated_async_tool_what_it_gets_without_the_fence(shop):
    def blocking(function):
        return functools.wraps(function)(lambda seat: asyncio.run(function(seat)))

    async def book(seat: int) -> str:
        shop.started.append(seat)
        return "booked"

    passed_on = fenced(undo=None, key=str, name="passed_on")(timed(book))
    run_to_its_end = fenced(undo=None, key=str, name="run_to_its_end")(blocking(book))
    fence = await shop.open(passed_on, run_to_its_end)
    for step in range(2):
        with fence.step("trip", step=step, tool_call_id="a"):
            assert await asyncio.to_thread(lambda: asyncio.run(passed_on(1))) == "booked"
            assert await asyncio.to_thread(run_to_its_end, 2) == "booked"
    assert shop.started == [1, 2]


@scene
async def test_a_decorated_async_tool_runs_in_its_callers_event_loop(shop):
    async def book(seat: int) -> int:
        if not seat:
            raise PermissionError
        return id(asyncio.get_running_loop())

    def blocking(seat):
        return seat

    options = {"undo": None, "key": "seat", "no_effect": PermissionError, "resource": lambda args: "plane"}
    passed_on, refusing = (fenced(name=name, **options)(timed(book)) for name in "ab")
    run_to_its_end = fenced(**options)(functools.wraps(book)(blocking))

    async def application():
        assert await asyncio.gather(passed_on(1), passed_on(2)) == [id(asyncio.get_running_loop())] * 2
        assert run_to_its_end(3) == 3
        with pytest.raises(PermissionError):
            await refusing(0)

    fence = await shop.open(passed_on, refusing, run_to_its_end)
    with fence.step("trip", step=1, tool_call_id="a"):
        await asyncio.to_thread(asyncio.run, application())


@pytest.mark.parametrize(("option", "plan"), [("no_effect", ["write", KeyError()]), ("refused", ["write"])])
@scene
async def test_a_predicate_that_returns_a_coroutine_is_not_true(shop, option, plan):
    backend = Backend(plan)
    heard, _ = await play(shop, backend.tool(**{option: lambda _: asyncio.sleep(0, result=False)}))
    assert (heard.is_without_effect, backend.rows) == (False, {})


@scene
async def test_a_record_that_awaits_to_itself_is_an_answer(shop):
    class Record(dict):
        def __await__(self):
            return asyncio.sleep(0, self).__await__()

    @fenced(undo=None, key=None)
    async def book(seat):
        return Record(seat=seat)

    assert (await play(shop, book))[0] == {"seat": 12}


async def yields_async(seat):
    yield seat


def lists_coroutines(seat):
    return {"sent": [asyncio.sleep(0, seat)]}


def holds_coroutine(seat):
    return make_dataclass("Receipt", ["sent"])(asyncio.sleep(0, seat))


@pytest.mark.parametrize("options", [{}, BY_KEY])
@pytest.mark.parametrize("body", [yields_async, lists_coroutines, holds_coroutine])
@scene
async def test_work_that_cannot_be_awaited_is_no_success(shop, body, options, caplog):
    heard, took = await play(shop, fenced(undo=Backend().remove, **options)(forgets_await(body)))
    assert (type(heard), took < 1) == (NotDone, True)
    assert "has not run" in caplog.text


@scene
async def test_a_generator_over_a_finished_write_is_an_answer(shop):
    @fenced(undo=None, key=None)
    async def book(seat):
        return (booked for booked in [seat])

    assert list((await play(shop, book))[0]) == [12]


@scene
async def test_a_gateway_awaits_what_its_tool_returns(shop):
    async def book(run):
        return "booked"

    tools = {"book": forgets_await(book)}
    async with (
        shop.cluster.connect() as connection,
        ToolGateway(connection, tools, journal=MemoryJournal()),
        Planner(connection) as planner,
    ):
        assert (await planner.call("book")).payload == b"booked"


@both_modes
@pytest.mark.parametrize("has_undo", [True, False])
@pytest.mark.parametrize("error", [refused("GET", 404), refused("GET", 403), 422, httpx.ConnectError("refused")])
@pytest.mark.parametrize("outage_s", [0, 3])
@scene
async def test_the_lookup_is_asked_after_an_undeclared_refusal(shop, in_doubt, has_undo, error, outage_s):
    async def find(call):
        if now() < backend.sent[0] + outage_s:
            raise ConnectionResetError
        return await backend.find(call)

    backend = Backend(["write", error])
    heard, _ = await play(shop, backend.tool(in_doubt=in_doubt, lookup=find, **{} if has_undo else {"undo": None}))
    assert (heard, len(backend.rows), len(backend.sent), shop.for_a_person()) == ("booked", 1, 1, [])


@both_modes
@scene
async def test_a_lookup_that_lags_like_the_read_back_gets_settle(shop, in_doubt):
    async def find(call):
        return await backend.find(call) if now() > backend.sent[0] + 5 else None

    backend = Backend(["write", refused("GET", 404)])
    heard, _ = await play(shop, backend.tool(in_doubt=in_doubt, lookup=find))
    assert (heard, len(backend.rows)) == ("booked", 1)


@both_modes
@scene
async def test_a_lookup_that_is_refused_too_adds_no_wait(shop, in_doubt):
    async def find(call):
        raise refused("GET", 401)

    heard, took = await play(shop, Backend([401]).tool(in_doubt=in_doubt, lookup=find))
    assert ("HTTP 401" in str(heard), took < 1) == (True, True)


@pytest.mark.parametrize(
    ("then", "rows"), [([], 1), ([[refused("GET", 404)]] * 99, 0), ([[PermissionError()]] * 99, 0)]
)
@scene
async def test_an_idempotent_tool_is_repeated_while_its_read_back_may_lag(shop, then, rows):
    backend = Backend(["write", refused("GET", 404)], *then)
    heard, _ = await play(shop, backend.tool(**BY_KEY, no_effect=PermissionError))
    assert (heard == "booked", len(backend.rows)) == (rows == 1, rows)


@scene
async def test_an_error_in_a_returned_generator_is_the_tools_error(shop):
    @fenced(undo=None, key=None)
    async def book(seat):
        return (1 / 0 for _ in range(seat))

    assert "ZeroDivisionError" in str((await play(shop, book))[0])


@scene
async def test_by_default_only_time_limits_the_attempts(shop):
    backend = Backend(*[[KeyError("id")]] * 9)
    assert (await play(shop, backend.tool(**BY_KEY)))[0] == "booked"


@pytest.mark.parametrize("limit", [1, 3])
@scene
async def test_max_attempts_ends_the_retries_and_the_wait(shop, limit):
    backend = Backend(*[["write", 503]] * 9)
    heard, took = await play(shop, backend.tool(**BY_KEY, max_attempts=limit))
    assert (heard.is_under_way, len(backend.sent), backend.rows, took < 2) == (True, limit, {}, True)


@scene
async def test_max_attempts_counts_the_attempts_of_all_callers(shop):
    backend = Backend(*[[503]] * 9)
    book = backend.tool(**BY_KEY, max_attempts=2, undo=None)
    for _ in range(2):
        assert isinstance(await shop.ask(await shop.open(book), book, 12, step=1), NotDone)
    assert len(backend.sent) == 2


@scene
async def test_max_attempts_counts_rate_limited_requests(shop):
    backend = Backend(*[[(429, 1)]] * 9)
    heard, _ = await play(shop, backend.tool(**BY_KEY, max_attempts=3, no_effect=is_refusal))
    assert (type(heard), len(backend.sent), backend.undos) == (httpx.HTTPStatusError, 3, [])


@scene
async def test_the_last_attempt_is_still_looked_up(shop):
    backend = Backend(["write", 503])
    assert (await play(shop, backend.tool(**BY_KEY, max_attempts=1, lookup=backend.find)))[0] == "booked"


@pytest.mark.parametrize("limit", [0, -1, 1.5, "3", True])
def test_an_unfit_max_attempts_is_refused(limit):
    assert "max_attempts" in inspect.signature(fenced).parameters
    with pytest.raises(UsageError, match="max_attempts"):
        fenced(undo=None, key=None, max_attempts=limit)


@scene
async def test_a_job_that_is_accepted_late_is_undone_after_settle(shop):
    backend = Backend()

    @fenced(undo=backend.remove, timeout=10, settle=60, deferred=True)
    async def book(seat: int) -> str:
        await asyncio.sleep(12)
        asyncio.get_running_loop().call_later(55, backend.rows.update, {this_call().uuid: seat})
        return "accepted"

    await play(shop, book)
    assert (backend.rows, shop.for_a_person()) == ({}, [])


def after_a_failed_inner_call(shop, then, **options):
    add = shop.tool(timeout=30, settle=10)

    async def clear(undo):
        shop.rows.clear()

    @fenced(undo=clear, resource=lambda args: "a", **options)
    async def place() -> str:
        with suppress(NotDone):
            await add("a", lands=35)
        await then()
        shop.rows["a"] = 100
        return "placed"

    @fenced(undo=lambda undo: None)
    async def plan() -> str:
        return await place()

    return add, place, plan


@pytest.mark.parametrize("options", [{}, {"idempotent": True}, {"in_doubt": "finish", "max_timeout": 30}])
@pytest.mark.parametrize("is_nested", [False, True])
@scene
async def test_the_wait_for_an_inner_undo_does_not_count_against_the_outer_deadlines(shop, options, is_nested):
    await shop.open(*after_a_failed_inner_call(shop, None, **options))  # another replica watches the deadlines too
    add, place, plan = after_a_failed_inner_call(shop, lambda: asyncio.sleep(10), **options)
    assert await shop.ask(await shop.open(add, place, plan), plan if is_nested else place) == "placed"
    await asyncio.sleep(LONG_S)
    assert (shop.changed, shop.for_a_person()) == ({"a": 100}, [])


@scene
async def test_the_last_undo_follows_the_moved_deadline(shop):
    async def lands_late():
        asyncio.get_running_loop().call_later(38, shop.rows.update, {"a": 100})
        shop.started.append("late")
        raise TimeoutError

    add, place, _ = after_a_failed_inner_call(shop, lands_late)
    assert "TimeoutError" in str(await shop.ask(await shop.open(add, place), place))
    await asyncio.sleep(LONG_S)
    assert (shop.started, shop.changed) == (["a", "late"], {})
