"""The code on the page about undos does what the page says."""

import asyncio
import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest

from epochfence.agents import NotDone, fenced, this_call
from epochfence.testing import MemoryFence, run
from tests.support.markdown import all_blocks

pytestmark = pytest.mark.rotating(files="programs on a file")

ROOT = Path(__file__).parents[3]
BLOCKS = list(all_blocks((ROOT / "docs/guides/writing-an-undo.md").read_text("utf-8")))


def load(function, **names):
    (code,) = [code for _, code in BLOCKS if f"def {function}(" in code]
    exec(code, names)
    return names[function]


class Notes(dict):
    """Maps an id, which the backend assigns, to a call's UUID."""

    ids = itertools.count(1)
    is_search_lagging = False

    def create(self, uuid):
        note_id = next(self.ids)
        self[note_id] = uuid
        return note_id

    def search(self, uuid):
        return [note_id for note_id in self if self[note_id] == uuid and not self.is_search_lagging]

    def get(self, note_id):
        return {"call": self[note_id]} if note_id in self else None

    def delete(self, note_id, missing_ok):
        self.pop(note_id, None)


@pytest.mark.parametrize("is_recreated", [False, True])
def test_a_note_is_deleted_behind_a_lagging_search_and_under_a_new_id(is_recreated):
    notes = Notes()
    notes.is_search_lagging = not is_recreated

    @fenced(undo=load("delete_note", notes=notes))
    def create() -> int:
        return notes.create(this_call().uuid)

    def recreate(undo):
        return notes.search(undo.before) or notes.create(undo.before)

    @fenced(undo=recreate, resource=str, before=lambda args: notes[args["note_id"]])
    def delete(note_id: int) -> None:
        del notes[note_id]

    with MemoryFence.start([create, delete], tenant=None) as fence:
        with fence.step("chat", step=1, tool_call_id="a"):
            note_id = create()
            if is_recreated:
                delete(note_id)
        assert not fence.rollback_blocking("chat").not_undone
    assert not notes


def test_a_note_that_has_reused_the_id_stays():
    notes = Notes({7: "another call"})
    load("delete_note", notes=notes)(SimpleNamespace(result=7, uuid="this call"))
    assert notes == {7: "another call"}


class Teams:
    def __init__(self):
        self.members = {"Cy"}

    def list(self, team):
        return sorted(self.members)

    def add(self, team, name):
        if name == "Bbo":
            raise KeyError(name)
        self.members.add(name)

    def discard(self, team, name):
        self.members.discard(name)


def test_the_undo_of_a_failed_batch_spares_earlier_and_confirmed_members():
    teams = Teams()
    add_members = load("add_members", teams=teams)

    async def main():
        async with MemoryFence.open([add_members], tenant=None) as fence:
            with fence.step("chat", step=1, tool_call_id="a"), pytest.raises(NotDone):
                await asyncio.to_thread(add_members, "blue", ["Ada", "Cy", "Bbo"])
            with fence.step("chat", step=2, tool_call_id="a"):
                await asyncio.to_thread(add_members, "blue", ["Ada", "Bob"])
            await asyncio.sleep(300)

    run(main())
    assert teams.members == {"Ada", "Bob", "Cy"}
