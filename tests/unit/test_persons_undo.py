"""What `epochfence undo` tells a person while an undo is stuck."""

import asyncio

import pytest

from epochfence.calls.by_a_person import PersonsUndo
from epochfence.calls.call_log import CallLog
from tests.logs.shop import scene


async def chosen(shop):
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    asked = PersonsUndo(CallLog(connection, "operator", 30_000))
    await asked.choose_conversation("trip", None, None)
    return asked


async def applied(shop):
    asked = await chosen(shop)
    return [(line.state, line.reason) async for line in asked.apply(await asked.lines(), 300)]


async def with_a_failing_undo(shop):
    """Row a is booked. Row b was late, and its undo has failed so often that it needs a person. Returns the kill."""
    fence, kill = await shop.mortal(add := shop.tool())
    shop.undo_fails = lambda undo: undo.args["row"] == "b"
    await shop.ask(fence, add, "a")
    await shop.ask(fence, add, "b", takes=4)
    while not shop.for_a_person():
        await asyncio.sleep(1)
    return kill


@scene
async def test_the_preview_names_an_undo_that_has_not_succeeded_and_the_calls_behind_it(shop):
    await with_a_failing_undo(shop)
    assert [(line.state, line.reason) for line in await (await chosen(shop)).lines()] == [
        ("to undo", "it needs a person: its undo has not succeeded"),
        ("to undo", "it waits for the undo of a later call"),
    ]


@pytest.mark.parametrize("is_running", [True, False])
@scene
async def test_tries_of_an_agent_that_has_gone_are_no_sign_that_one_runs(shop, is_running):
    kill = await with_a_failing_undo(shop)
    if not is_running:
        kill()
    (state, reason), earlier = await applied(shop)
    assert (state, earlier, shop.changed) == ("needs a person", ("waits", "a later call is first"), {"a": 1, "b": 1})
    assert ("no process has tried it while this command waited" in reason) != is_running


@scene
async def test_a_rollback_that_is_asked_for_twice_is_one_and_the_next_agent_does_it(shop):
    fence, kill = await shop.mortal(add := shop.tool())
    await shop.ask(fence, add, "a")
    kill()
    assert not await (await chosen(shop)).is_asked_for()
    assert await applied(shop) == await applied(shop)
    assert await (await chosen(shop)).is_asked_for()
    assert sum(call_id.startswith("rollback/") for call_id in shop.states()) == 1
    await shop.replica()
    await asyncio.sleep(60)
    assert (shop.undone, shop.changed) == (["a"], {})
