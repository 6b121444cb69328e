"""What the backend sees, and what the caller is told, after each kind of error."""

import asyncio
from itertools import pairwise

import httpx
import pytest

from epochfence.agents import fenced, is_refusal
from epochfence.audit.search import find_calls
from epochfence.clients import Failed, MemoryJournal, Planner, ToolGateway
from epochfence.errors import UsageError
from tests.support.logs.http_errors import raise_status
from tests.support.logs.refusing_backend import BY_KEY, Backend, both_modes, play
from tests.support.logs.shop import scene

with_and_without_keys = pytest.mark.parametrize("idempotent", [False, True])


@both_modes
@with_and_without_keys
@pytest.mark.parametrize("error", [422, 409, 429, (429, 3600), httpx.ConnectError("refused")])
@scene
async def test_a_declared_refusal_costs_one_request_and_frees_its_key(shop, in_doubt, idempotent, error):
    backend = Backend([error])
    book = backend.tool(in_doubt=in_doubt, idempotent=idempotent, no_effect=is_refusal, key=lambda args: args["seat"])
    heard, took = await play(shop, book)
    assert isinstance(heard, httpx.HTTPError)
    assert (len(backend.sent), backend.undos, shop.for_a_person(), took < 1) == (1, [], [], True)
    assert await book(12) == "booked"
    assert not find_calls(shop.cluster, "made-up-key").summaries


@scene
async def test_a_repeated_step_raises_the_class_of_its_refusal_again(shop):
    backend = Backend([422])
    book = backend.tool(no_effect=is_refusal)
    fence = await shop.open(book)
    for _ in range(2):
        with fence.step("chat", step=1, tool_call_id="a"):
            with pytest.raises(httpx.HTTPStatusError):
                await book(12)
            await book(13)
    assert len(backend.sent) == 2


@both_modes
@with_and_without_keys
@pytest.mark.parametrize("way", ["undo", "lookup", "neither"])
@scene
async def test_an_undeclared_refusal_returns_at_once_and_claims_nothing(shop, in_doubt, idempotent, way):
    backend, alerts = Backend([422] if way == "lookup" else ["write", 422]), []
    options = {"undo": {}, "lookup": {"undo": None, "lookup": backend.find}, "neither": {"undo": None}}[way]
    book = backend.tool(in_doubt=in_doubt, idempotent=idempotent, **options)
    heard, took = await play(shop, book, on_attention=alerts.append)
    assert "HTTP 422: the date is in the past" in str(heard)
    assert (heard.is_without_effect, heard.is_under_way, len(backend.sent), took < 1) == (False, False, 1, True)
    assert len(backend.rows) == len(alerts) == (way == "neither")
    assert all("no_effect=is_refusal" in alert.cause for alert in alerts)


@both_modes
@pytest.mark.parametrize("no_effect", [httpx.HTTPError, lambda error: True])
@pytest.mark.parametrize("error", [httpx.ReadTimeout(""), 504, 303])
@scene
async def test_no_declaration_of_a_librarys_error_covers_a_lost_request(shop, in_doubt, no_effect, error, caplog):
    backend = Backend(["write", error], [error])
    heard, _ = await play(shop, backend.tool(in_doubt=in_doubt, idempotent=True, no_effect=no_effect))
    assert len(backend.rows) == (heard == "booked") == (in_doubt == "finish")
    assert caplog.text.count("error of a lost request") == 1


@scene
async def test_the_users_own_class_is_believed(shop):
    class NoQuoteError(httpx.ReadTimeout):
        pass

    backend = Backend([NoQuoteError("")])
    heard, _ = await play(shop, backend.tool(no_effect=NoQuoteError))
    assert (type(heard), backend.undos) == (NoQuoteError, [])


@scene
async def test_a_predicate_that_raises_leaves_the_doubt(shop, caplog):
    backend = Backend(["write", ValueError()])
    await play(shop, backend.tool(no_effect=lambda error: error.response.status_code == 400))
    assert backend.rows == {}
    assert caplog.text.count("a predicate of no_effect has raised") == 1


@pytest.mark.parametrize("no_effect", ["HTTPError", 422, dict, ValueError(), asyncio.sleep])
def test_an_unfit_no_effect_is_refused(no_effect):
    with pytest.raises(UsageError, match="no_effect takes"):
        fenced(undo=None, key=None, no_effect=no_effect)


@with_and_without_keys
@scene
async def test_a_late_refusal_cancels_the_undos_that_have_not_run(shop, idempotent):
    backend = Backend([12.0, 422])
    await play(shop, backend.tool(idempotent=idempotent, no_effect=is_refusal))
    assert len(backend.undos) == 1


@pytest.mark.parametrize("no_effect", [(), is_refusal])
@pytest.mark.parametrize("seconds", [6, 30])
@pytest.mark.parametrize("by", ["key", "lookup"])
@scene
async def test_no_request_is_sent_before_retry_after(shop, no_effect, seconds, by):
    backend = Backend([(429, seconds)])
    options = BY_KEY if by == "key" else {"in_doubt": "finish", "lookup": backend.find}
    await shop.open(backend.tool(**options))  # another replica must not end the call meanwhile
    heard, _ = await play(shop, backend.tool(no_effect=no_effect, **options))
    assert (heard, len(backend.rows), backend.undos) == ("booked", 1, [])
    assert backend.sent[1] - backend.sent[0] >= seconds


@scene
async def test_a_second_caller_honours_retry_after_too(shop):
    backend = Backend([(503, 15)])
    book = backend.tool(**BY_KEY, max_timeout=10)
    fence = await shop.open(book)
    assert (await shop.ask(fence, book, 12, step=1)).is_under_way
    assert await shop.ask(fence, book, 12, step=1) == "booked"
    assert backend.sent[1] - backend.sent[0] >= 15


@scene
async def test_a_rate_limit_that_outlasts_the_wait_needs_no_operator(shop):
    backend = Backend(*[[(429, 7)]] * 20)
    heard, took = await play(shop, backend.tool(**BY_KEY, undo=None, no_effect=is_refusal))
    assert (heard.response.status_code, len(backend.sent) > 3, took < 40, shop.for_a_person()) == (429, True, True, [])


@scene
async def test_a_rollback_ends_the_wait_for_retry_after(shop):
    backend = Backend([(429, 6)])
    book = backend.tool(**BY_KEY, no_effect=is_refusal)
    other = await shop.open(book)
    playing = asyncio.create_task(play(shop, book))
    await asyncio.sleep(2)
    await other.rollback("trip")
    await playing
    assert len(backend.sent) == 1


@scene
async def test_calls_that_fail_together_retry_apart(shop):
    backend = Backend(*[[502]] * 5)
    book = backend.tool(**BY_KEY)
    fence = await shop.open(book)
    await asyncio.gather(*(shop.ask(fence, book, seat) for seat in range(5)))
    assert sum(later - earlier > 0.002 for earlier, later in pairwise(backend.sent[5:])) >= 3


@scene
async def test_a_retry_waits_out_a_key_that_is_in_use(shop):
    backend = Backend(["write", 504], [409], [409])
    heard, _ = await play(shop, backend.tool(**BY_KEY, no_effect=is_refusal))
    assert (heard, len(backend.rows)) == ("booked", 1)


@scene
async def test_a_refused_retry_ends_the_retries_but_not_the_doubt(shop):
    backend = Backend(["write", 504], [401])
    heard, took = await play(shop, backend.tool(**BY_KEY, no_effect=is_refusal))
    assert (heard.is_without_effect, len(backend.sent), backend.rows, took < 1) == (False, 2, {}, True)
    assert "HTTP 401" in str(heard)


@scene
async def test_a_caller_with_other_arguments_begins_no_try(shop):
    backend = Backend(*[[502]] * 99)
    book = backend.tool(**BY_KEY, key=lambda args: "order 1")
    fence = await shop.open(book)
    await shop.ask(fence, book, 12)
    backend.plans.clear()
    assert await shop.ask(fence, book, 14) == "booked"
    (uuid,) = backend.rows
    (story,) = find_calls(shop.cluster, uuid).summaries
    assert b'"seat":14' in story.arguments


@scene
async def test_each_try_gets_the_arguments_that_an_earlier_one_has_changed(shop):
    got = []

    @fenced(undo=None, key=None, **BY_KEY)
    async def book(seats: list[int], **more) -> None:
        got.append((seats.pop(), more["meals"].pop()))
        if len(got) < 3:
            raise ConnectionResetError

    await shop.ask(await shop.open(book), book, [1, 2, 3], meals=["a", "b", "c"])
    assert got == [(3, "c")] * 3


@scene
async def test_a_call_that_was_resent_after_a_lookup_can_be_found(shop):
    backend = Backend([504])
    book = backend.tool(in_doubt="finish", lookup=backend.find)
    await play(shop, book)
    await play(shop, Backend([504]).tool(**BY_KEY, name="other"))
    (story,) = find_calls(shop.cluster, "resent").summaries
    assert (story.tool, story.finished_by) == ("book", "another try")
    assert "resent after its lookup found nothing" in story.cause


@pytest.mark.parametrize("no_effect", [is_refusal, {"reserve": is_refusal}])
@scene
async def test_a_gateway_answers_a_refusal_with_its_reason(shop, no_effect):
    async def reserve(run):
        raise_status(422, "sold out")

    async with (
        shop.cluster.connect() as connection,
        ToolGateway(connection, {"reserve": reserve}, journal=MemoryJournal(), no_effect=no_effect),
        Planner(connection) as planner,
    ):
        outcome = await planner.call("reserve", "seat 12")
    assert isinstance(outcome, Failed)
    assert b"HTTP 422: sold out" in outcome.payload
