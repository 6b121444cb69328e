"""`allow_resend`: what is sent when a model repeats an escalated call, and what the model reads."""

import asyncio

import pytest

from epochfence.agents import NotDone, fenced
from epochfence.clients.operator import Operator
from epochfence.errors import UsageError
from tests.support.logs.refusing_backend import Backend, now
from tests.support.logs.shop import scene

MAIL = {"undo": None, "in_doubt": "finish", "allow_resend": True}
REPEAT = "The first repeat is safe"
CHECK = "Check now"
with_and_without_key = pytest.mark.parametrize("key", [None, "seat"])


async def open_chat(shop, backend, **options):
    tool = backend.tool(**MAIL | options)
    fence = await shop.open(tool)

    async def ask(reply, tool_call_id="a"):
        with fence.step("chat", step=reply, tool_call_id=tool_call_id):
            try:
                return await tool(12)
            except NotDone as error:
                return str(error)

    return ask


@pytest.mark.parametrize("pause_s", [0, 3_600])
@pytest.mark.parametrize(
    "options", [{}, {"max_attempts": 1}, {"resource": lambda args: "outbox"}, {"idempotent": True, "max_attempts": 1}]
)
@scene
async def test_the_first_repeat_waits_and_the_second_is_sent_on_any_replica(shop, options, pause_s):
    backend = Backend([503])
    assert REPEAT in await (await open_chat(shop, backend, **options))(1)
    await asyncio.sleep(pause_s)
    assert CHECK in await (await open_chat(shop, backend, **options))(2)
    assert max(20, pause_s) <= now() - backend.sent[0] < max(20, pause_s) + 2
    assert len(backend.sent) == 1
    ask = await open_chat(shop, backend, **options)
    assert (await ask(3), len(backend.rows), len(shop.for_a_person())) == ("booked", 1, 1)
    assert (await ask(4), len(backend.rows)) == ("booked", 2)  # a deliberate repeat, as after any success


@scene
async def test_after_a_resend_its_key_has_that_result_for_everybody(shop):
    backend = Backend([503])
    ask = await open_chat(shop, backend, key="seat")
    book = backend.tool(**MAIL, key="seat", share_result=True)
    fence = await shop.open(book)
    await ask(1)
    await ask(2)
    assert isinstance(await shop.ask(fence, book, 12, conversation="another chat"), NotDone)
    with pytest.raises(NotDone, match="Do not repeat"):
        await book(12)
    assert [await ask(3), await ask(4), await book(12)] == ["booked"] * 3
    assert (len(backend.sent), len(shop.for_a_person())) == (2, 1)


@with_and_without_key
@scene
async def test_a_rollback_that_cannot_undo_the_call_leaves_the_first_repeat_safe(shop, key):
    backend = Backend(["write", 503])
    ask = await open_chat(shop, backend, key=key)
    await ask(1)
    await (await shop.open(backend.tool(**MAIL, key=key))).rollback("chat")
    await asyncio.sleep(100)
    assert (CHECK in await ask(2), len(backend.sent)) == (True, 1)
    assert await ask(3) == "booked"


@scene
async def test_a_restored_call_does_not_promise_a_repeat_that_is_used_up(shop):
    backend = Backend(["write", 503])
    ask = await open_chat(shop, backend)
    await ask(1)
    await ask(2)
    missed = await (await shop.open(backend.tool(**MAIL))).missed("chat", is_known=lambda *_: False)
    assert "if a check shows" in str(missed.calls[0].error)


@scene
async def test_nothing_is_resent_by_default(shop):
    backend = Backend([503])
    ask = await open_chat(shop, backend, allow_resend=False)
    for reply in range(4):
        assert "Do not repeat" in await ask(reply)
        await asyncio.sleep(100)
    assert len(backend.sent) == 1


@with_and_without_key
@scene
async def test_replays_and_the_calls_of_one_reply_count_once(shop, key):
    backend = Backend([503], [1.0, "write"])
    ask, other = await open_chat(shop, backend, key=key), await open_chat(shop, backend, key=key)
    for reply, expected, sent in [(1, REPEAT, 1), (2, CHECK, 1), (1, CHECK, 1)]:
        for heard in (await ask(reply), await other(reply), await ask(reply, f"b{now()}")):
            assert (expected in heard, len(backend.sent)) == (True, sent)
        await asyncio.sleep(100)
    assert await asyncio.gather(ask(3), other(3, "b"), other(3)) == ["booked"] * 3
    assert await ask(3, "c") == "booked"
    await ask(2)
    assert len(backend.sent) == 2


@with_and_without_key
@scene
async def test_a_repeat_that_was_made_before_the_offer_is_not_sent(shop, key):
    backend = Backend([503])
    ask = await open_chat(shop, backend, key=key)
    await ask(1)
    assert all(CHECK in heard for heard in await asyncio.gather(ask(2), ask(3)))
    assert (CHECK in await ask(3, "b"), len(backend.sent)) == (True, 1)


@with_and_without_key
@scene
async def test_a_resend_that_fails_needs_its_own_check(shop, key):
    backend = Backend([503], [503])
    ask = await open_chat(shop, backend, key=key)
    for reply, (expected, sent) in enumerate([(REPEAT, 1), (CHECK, 1), (REPEAT, 2), (CHECK, 2), ("booked", 3)]):
        assert (expected in await ask(reply), len(backend.sent)) == (True, sent)


@with_and_without_key
@scene
async def test_a_repeat_that_is_cancelled_while_it_waits_does_not_count(shop, key):
    backend = Backend([503])
    ask = await open_chat(shop, backend, key=key)
    await ask(1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(ask(2), 5)
    await asyncio.sleep(100)
    assert (CHECK in await ask(3), len(backend.sent)) == (True, 1)


@with_and_without_key
@scene
async def test_a_tool_that_still_runs_is_not_resent_and_its_result_is_returned(shop, key):
    backend = Backend([9_000.0, "write"])
    ask, other = await open_chat(shop, backend, key=key), await open_chat(shop, backend, key=key)
    await ask(1)
    await asyncio.sleep(8_000)
    assert shop.for_a_person()
    assert not any(CHECK in heard for heard in [await ask(2), await other(3), await other(4)])
    await asyncio.sleep(1_000)
    assert (await other(5), len(backend.sent)) == ("booked", 1)


@with_and_without_key
@scene
async def test_the_call_of_a_dead_process_can_be_resent(shop, key):
    backend = Backend([5.0, 503])
    tool = backend.tool(**MAIL, key=key)
    fence, crash = await shop.mortal(tool)
    first = asyncio.create_task(shop.ask(fence, tool, 12, conversation="chat", step=1))
    await asyncio.sleep(1)
    crash()
    ask = await open_chat(shop, backend, key=key)
    assert CHECK in await ask(2)
    assert now() >= backend.sent[0] + 20
    assert await ask(3) == "booked"
    await asyncio.gather(first, return_exceptions=True)


@with_and_without_key
@scene
async def test_an_effect_that_an_operator_has_confirmed_is_not_resent(shop, key):
    backend = Backend(["write", 503])
    ask = await open_chat(shop, backend, key=key)
    await ask(1)
    await ask(2)
    async with shop.cluster.connect() as connection:
        assert [step async for step in Operator(connection, "on call").keep(shop.for_a_person()[0])]
    assert ("effect stays" in await ask(3), len(backend.rows)) == (True, 1)


@scene
async def test_an_idempotent_tool_keeps_its_key(shop):
    backend = Backend(*[["write", 503]] * 1_000)
    ask = await open_chat(shop, backend, idempotent=True)
    for reply in range(4):
        assert REPEAT not in await ask(reply)
        await asyncio.sleep(1_000)
    assert len(backend.rows) == 1


@pytest.mark.parametrize("options", [{"in_doubt": "undo"}, {"allow_resend": "no"}])
def test_options_that_contradict_it_are_refused(options):
    with pytest.raises(UsageError, match="allow_resend"):
        fenced(**MAIL | options)
