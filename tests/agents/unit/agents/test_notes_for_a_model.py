"""What a model is told of calls that its history lacks or that were taken back, and what a rewind does with them."""

import asyncio
import re
from functools import partial

import pytest

from epochfence.agents import Fence, fenced
from epochfence.agents.adapter import CallIdentity, ModelCall, turn_of
from epochfence.agents.restoring import History, restored
from epochfence.clients.operator import Operator
from tests.support.logs.shop import scene

DONE = "was done. Do not repeat it"
TURN = turn_of([], turn="m1", after=None)


async def asked(fence, tool_call_id, work):
    """Run work as a tool call of the model."""
    identity = partial(CallIdentity, "trip", tool_call_id, "a")
    return await fence.around(ModelCall(identity, "book", tool_call_id, turn=lambda: TURN), work)


async def bundle(fence, add, rows, wait=0.0, timeout=10):
    async with fence.transaction(rows, timeout=timeout):
        for row in rows:
            await add(row)
        await asyncio.sleep(wait)


def trip(*args, **options):
    return History("trip", *args, turn=TURN, **options)


async def told(fence):
    return (await restored(fence, trip())).as_note().note


@pytest.mark.parametrize("depth", [1, 2])
@pytest.mark.parametrize("after_s", [1, 11, 13, 60])
@scene
async def test_a_call_of_a_transaction_whose_process_has_died_is_never_told_as_done(shop, after_s, depth):
    async def nested():
        async with fence.transaction("whole", timeout=10):
            await bundle(fence, add, "a")
            await asyncio.sleep(5)

    fence, kill = await shop.mortal(add := shop.tool())
    other, _ = await shop.replica()
    lost = asyncio.create_task(asked(fence, "1", nested if depth == 2 else partial(bundle, fence, add, "a", 5)))
    await asyncio.sleep(0.5)
    kill()
    await asyncio.sleep(after_s)
    assert DONE not in await told(other)
    await asyncio.sleep(600)
    assert (shop.undone, shop.changed) == (["a"], {})
    await asyncio.gather(lost, return_exceptions=True)


@scene
async def test_a_call_that_waits_for_its_undo_in_a_transaction_is_told_as_being_undone(shop):
    fence, add = await shop.replica()
    shop.undo_fails = lambda undo: asyncio.get_running_loop().time() < 30
    lost = asyncio.create_task(asked(fence, "1", partial(bundle, fence, add, "ab", 5, timeout=2)))
    await asyncio.sleep(3)
    note = await told(fence)
    assert (shop.changed, note.count("is being undone"), DONE in note) == ({"a": 1, "b": 1}, 2, False)
    await asyncio.gather(lost, return_exceptions=True)


@pytest.mark.parametrize("wait", [5, 200])
@scene
async def test_a_call_of_an_open_transaction_is_told_when_that_has_ended_well(shop, wait):
    fence, add = await shop.replica()
    lost = asyncio.create_task(asked(fence, "1", partial(bundle, fence, add, "a", wait, timeout=300)))
    await asyncio.sleep(1)
    first = await restored(fence, trip())
    await lost
    second = await restored(fence, trip(first.bookmark))
    assert [DONE in one.note for one in (first, second)] == [wait == 5, wait == 200]


@scene
async def test_an_agent_that_runs_within_a_transaction_does_not_wait_for_it(shop):
    fence, add = await shop.replica()
    async with fence.transaction("trip", timeout=10):
        await asked(fence, "1", partial(add, "a"))
        assert DONE in await told(fence)
    assert shop.changed == {"a": 1}


@pytest.mark.parametrize("later", ["transaction", "tool", "program"])
@scene
async def test_a_rollback_takes_back_all_later_calls_whatever_is_around_them(shop, later):
    add = shop.tool()

    @fenced(undo=lambda undo: None)
    async def kit(rows: str) -> list[int]:
        return [await add(row) for row in rows]

    fence = await shop.open(add, kit)
    await asked(fence, "1", partial(bundle, fence, add, "ab"))
    await asked(fence, "2", partial(kit, "cd"))
    await asked(fence, "3", partial(add, "x"))
    if later == "program":
        await shop.ask(fence, kit, "yz")
    else:
        await asked(fence, "4", partial(kit, "yz") if later == "tool" else partial(bundle, fence, add, "yz"))
    last_call_ids = {call.tool_call_id: call.call_id for call in await fence.calls_of("trip")}
    report = await fence.rollback("trip", after=last_call_ids["2"])
    assert (shop.changed, report.not_undone) == (dict.fromkeys("abcd", 1), [])
    await fence.rollback("trip")
    assert shop.changed == {}


@scene
async def test_a_history_without_a_bookmark_is_told_that_a_restored_call_was_taken_back(shop):
    fence, add = await shop.replica()
    await asked(fence, "1", partial(bundle, fence, add, "a"))
    said = [await told(fence)]
    await asked(fence, "2", partial(add, "b"))
    await fence.rollback("trip")
    said.append((await restored(fence, trip(said=said))).note)
    assert re.findall(r"add\(.*taken back.*(\(call .*)", said[-1]) == re.findall(r"\(call .*", said[0]) != []
    assert not (await restored(fence, trip(said=said))).note


@scene
async def test_a_note_about_one_call_does_not_stand_for_an_equal_call(shop):
    fence, add = await shop.replica()
    await asked(fence, "lost", partial(add, "a"))
    bookmark = (await restored(fence, trip())).bookmark
    await fence.rollback("trip")
    said = [(await restored(fence, trip(bookmark))).note]
    await asked(fence, "known", partial(add, "a"))
    await fence.rollback("trip")
    assert "taken back" in (await restored(fence, trip(answered=[("known", "book")], said=said))).note


async def refused_undo(shop, fence, add):
    """Leave the undo of the first call to a person, and then remove the reason."""
    await asked(fence, "1", partial(add, "a"))
    await shop.ask(fence, add, "a", conversation="other")
    assert (await fence.rollback("trip")).not_undone
    await asyncio.sleep(60)
    await fence.rollback("other")


@scene
async def test_a_refused_undo_is_not_tried_again_until_someone_asks(shop):
    fence, add = await shop.replica()
    await refused_undo(shop, fence, add)
    other, _ = await shop.replica()
    await asyncio.sleep(3600)
    assert shop.changed == {"a": 1}
    assert ((await other.rollback("trip")).not_undone, shop.changed) == ([], {})


@pytest.mark.parametrize("lives_s", [0, 30])
@scene
async def test_a_refused_undo_does_not_hold_up_the_end_of_a_later_program(shop, lives_s):
    await refused_undo(shop, *await shop.replica())
    clock = asyncio.get_running_loop().time
    async with Fence.open([shop.tool()], connection=shop.cluster.connect(), tenant=None):
        await asyncio.sleep(lives_s)
        closing_s = clock()
    assert (clock() - closing_s < 5, shop.changed) == (True, {"a": 1})


@scene
async def test_a_model_that_has_read_of_a_refused_undo_is_told_once_when_a_person_has_ended_it(shop):
    fence, add = await shop.replica()
    await refused_undo(shop, fence, add)
    notes, found = [], None
    for turn in range(4):
        if turn == 2:
            async with shop.cluster.connect() as connection:
                [_ async for _ in Operator(connection, "ada").compensate_again(f"undo/{shop.ids[0]}")]
            await asyncio.sleep(60)
        found = await restored(fence, trip(found and found.bookmark, [] if found else [("1", "book")]))
        notes.append(re.findall("could not be taken back|has been undone", found.note))
    assert (notes, shop.changed) == ([["could not be taken back"], [], ["has been undone"], []], {})


@pytest.mark.parametrize("has_call", [True, False])
@scene
async def test_a_sub_agent_whose_history_has_a_call_is_told_that_it_was_taken_back(shop, has_call):
    fence, add = await shop.replica()
    await asked(fence, "helper 1", partial(asked, fence, "inner", partial(add, "a")))
    await fence.rollback("trip")
    history = History("its own", tool_call_ids=["inner"] * has_call)
    found = await asked(fence, "helper 2", partial(restored, fence, history))
    assert ("taken back" in found.note) == has_call
