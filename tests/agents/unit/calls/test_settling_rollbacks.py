"""What follows a rollback that has returned while a last undo is still to come."""

import asyncio

import pytest

from epochfence.agents import NotDone, fenced
from tests.support.logs.shop import scene


@pytest.mark.parametrize(("deleted", "waits"), [(7, True), ("notes/7", True), ("plan", True), ("older", False)])
@pytest.mark.parametrize(
    "result", [{"id": 7}, 7, "Created note #7.", "note_7", "已创建笔记7", '{"id":7}', {"@id": "/notes/7"}]
)
@scene
async def test_a_last_undo_does_not_recreate_a_record_that_the_rollback_has_removed(shop, deleted, waits, result):
    notes = {"older"}

    async def remove(undo):
        notes.difference_update({7, "notes/7", undo.args["title"]})

    async def recreate(undo):
        notes.add(undo.args["note"])

    @fenced(undo=remove)
    async def create(title: str):
        notes.update({7, "notes/7", title})
        return result

    @fenced(undo=recreate, resource=lambda args: str(args["note"]), settle=8, deferred=True)
    async def delete(note: int | str) -> None:
        notes.remove(note)

    fence = await shop.open(create, delete)
    await shop.ask(fence, create, "plan")
    await shop.ask(fence, delete, deleted)
    report = await fence.rollback("trip")
    await asyncio.sleep(60)
    assert notes == {"older"}
    assert bool(report.settling) is not waits


@pytest.mark.parametrize("settle", [0, 8])
@scene
async def test_the_error_of_a_transaction_says_that_an_effect_may_still_land(shop, settle):
    fence, add = await shop.replica(settle=settle)

    async def fail():
        async with fence.transaction("trip"):
            await add("row")
            raise KeyError

    with pytest.raises(KeyError) as raised:
        await fail()
    assert ("If the `settle` of add is not over" in str(raised.value.__notes__)) == bool(settle)


async def time_out(fence, tool):
    async with fence.transaction("late", timeout=2):
        await tool("row")
        await asyncio.sleep(3)


@pytest.mark.parametrize(("settle", "text"), [(0, "has been undone"), (8, "is being undone")])
@scene
async def test_a_transaction_that_times_out_does_not_call_a_settling_effect_undone(shop, settle, text):
    fence, add = await shop.replica(settle=settle)
    with pytest.raises(NotDone, match=text) as raised:
        await time_out(fence, add)
    assert ("If the `settle` of add is not over" in str(raised.value.__notes__)) == bool(settle)


@pytest.mark.parametrize("fails_by", [NotDone, KeyError])
@scene
async def test_a_transaction_that_times_out_does_not_call_a_shared_effect_undone(shop, fails_by):
    fence, add = await shop.replica(settle=0, key=lambda args: "one")
    await shop.ask(fence, add, "row")

    async def add_and_outlast(row):
        await add(row)
        await asyncio.sleep(3)
        if fails_by is KeyError:
            raise KeyError

    with pytest.raises(fails_by) as raised:
        await time_out(fence, add_and_outlast)
    assert "has been undone" not in str(raised.value)
    assert "was not undone: another call" in str(raised.value.__notes__)


@pytest.mark.parametrize("is_in_history", [False, True])
@scene
async def test_the_note_about_a_last_undo_does_not_deny_a_regenerated_call(shop, is_in_history):
    fence, add = await shop.replica(settle=8)
    await shop.ask(fence, add, "row")
    await fence.rollback("trip")
    first = await fence.missed("trip", is_known=lambda *_: is_in_history)
    assert not first.calls
    assert not any(call.stands for call in await fence.calls_of("trip"))
    assert "has been undone" not in str(first.notes)
    assert ("is being undone" in str(first.notes)) or not is_in_history
    assert await shop.ask(fence, add, "row") == 1
    (note,) = (await fence.missed("trip", bookmark=first.bookmark, is_known=lambda *_: True)).notes
    assert "Go by the answer of the later call" in note
