"""A keyed call whose answer several outer calls have got. Its effect stays as long as one of them stands."""

import asyncio
import random
from contextlib import suppress

import pytest

from epochfence.agents import fenced
from epochfence.calls.by_a_person import PersonsUndo
from epochfence.calls.call_log import CallLog
from epochfence.calls.sharing import RELIED_ON
from epochfence.clients import NoEffect
from tests.logs.shop import scene


def by_row(args):
    return args["row"]


async def previewed(shop, call_id=None):
    connection = await shop.stack.enter_async_context(shop.cluster.connect())
    asked = PersonsUndo(CallLog(connection, "operator", 30_000))
    await (asked.choose_conversation("trip", None, None) if call_id is None else asked.choose_call(call_id))
    return asked, await asked.lines()


async def book(fence, add, block, name="trip", then=lambda: None):
    """A block is a list of rows and of nested blocks."""
    async with fence.transaction(name):
        for number, part in enumerate(block):
            await (add(part) if isinstance(part, str) else book(fence, add, part, f"part {number}"))
        then()


def some_block(chance, depth=3):
    nested = (depth and chance.random() < 0.5 for _ in range(chance.randint(1, 3)))
    return [some_block(chance, depth - 1) if is_nested else chance.choice("ab") for is_nested in nested]


def give_up():
    raise LookupError


BLOCKS = [[["a"], "a"], [[["a"], "a"], "a"], [[["a"]], "b", "a"], *(some_block(random.Random(n)) for n in range(12))]


@pytest.mark.parametrize("block", BLOCKS, ids=str)
@pytest.mark.parametrize("way", ["exception", "rollback", "undo", "person"])
@scene
async def test_calls_that_are_shared_within_a_transaction_go_with_it(shop, block, way):
    fence, add = await shop.replica(key=by_row)
    with suppress(LookupError):
        await book(fence, add, block, then=give_up if way == "exception" else lambda: None)
    if way == "rollback":
        assert (await fence.rollback("trip")).not_undone == []
    elif way == "undo":
        assert (await fence.undo((await fence.calls_of("trip"))[0].call_id)).not_undone == []
    elif way == "person":
        asked, lines = await previewed(shop)
        assert {(line.state, line.reason) for line in lines} == {("to undo", "")}
        assert {line.state async for line in asked.apply(lines, 300)} == {"undone"}
    await asyncio.sleep(60)
    assert (shop.changed, shop.for_a_person()) == ({}, [])
    assert sorted(shop.undone) == sorted(shop.started) == sorted(set(shop.started))


@scene
async def test_a_call_stays_while_the_transaction_around_it_stands(shop):
    fence, add = await shop.replica(key=by_row)
    await book(fence, add, [["a"], "a"])
    outer, nested, *_ = await fence.calls_of("trip")
    (left,) = (await fence.undo(nested.call_id)).not_undone
    assert (RELIED_ON in left.reason, shop.changed) == (True, {"a": 1})
    assert (await fence.undo(outer.call_id)).not_undone == []
    assert (shop.changed, shop.for_a_person()) == ({}, [])


@scene
async def test_a_call_stays_for_another_transaction_although_those_around_it_go(shop):
    fence, add = await shop.replica(key=by_row)
    await book(fence, add, [["a", "b"], "a"])
    await book(fence, add, ["a"], "other")
    await fence.rollback("trip")
    assert shop.changed == {"a": 1}


def tool_around(add, *, asks, **options):
    """With `asks`, its first run ends with a question, and the next one continues it."""
    questions = ["may I?"] if asks else []

    @fenced(undo=lambda undo: None, timeout=3, **options)
    async def around(row: str) -> int:
        booked = await add(row)
        if questions and questions.pop():
            raise NoEffect({"asks": True})
        return booked

    return around


async def answered(shop, fence, tool, conversation):
    while True:
        with suppress(NoEffect):
            return await shop.ask(fence, tool, "a", conversation=conversation, step=1)


@pytest.mark.parametrize("asks", [False, True])
@scene
async def test_a_keyed_tool_that_stays_for_another_transaction_keeps_its_inner_calls(shop, asks):
    around = tool_around(add := shop.tool(), asks=asks, key=by_row)
    fence = await shop.open(add, around)
    await answered(shop, fence, around, "trip")
    await book(fence, around, ["a"], "other")
    assert {line.state for line in (await previewed(shop))[1]} == {"cannot be undone"}
    report = await fence.rollback("trip")
    assert ({left.tool for left in report.not_undone}, shop.changed) == ({"add", "around"}, {"a": 1})
    log = CallLog(await shop.stack.enter_async_context(shop.cluster.connect()), "reader", 30_000)
    assert not [one for one in await log.entries(await log.head("conversation/trip")) if "taken_back" in one.fields]
    await fence.rollback("other")
    assert ((await fence.rollback("trip")).not_undone, shop.changed, shop.undone) == ([], {}, ["a"])


@pytest.mark.parametrize("asks", [False, True])
@scene
async def test_a_call_stays_for_a_tool_of_another_conversation_until_that_is_undone(shop, asks):
    around = tool_around(add := shop.tool(key=by_row), asks=asks)
    fence = await shop.open(add, around)
    await shop.ask(fence, add, "a")
    await answered(shop, fence, around, "other")
    (left,) = (await fence.rollback("trip")).not_undone
    assert (left.reason, shop.changed) == (RELIED_ON, {"a": 1})
    await fence.rollback("other")
    assert ((await fence.rollback("trip")).not_undone, shop.changed) == ([], {})


@pytest.mark.parametrize(("is_shared", "state"), [(True, "cannot be undone"), (False, "to undo")])
@scene
async def test_the_preview_of_one_transaction_looks_at_its_inner_calls(shop, is_shared, state):
    fence, add = await shop.replica(key=by_row)
    await book(fence, add, [["a"], "b", "a"])
    await book(fence, add, ["a" if is_shared else "c"], "other")
    asked, (shown,) = await previewed(shop, (await fence.calls_of("trip"))[0].call_id)
    assert (shown.state, shop.ids[0] in shown.reason) == (state, is_shared)
    ends = [line.state async for line in asked.apply([shown], 300)]
    assert (ends, shop.changed) == (([state], {"a": 1}) if is_shared else (["undone"], {"c": 1}))
