"""The undo of an overwrite in doubt removes the call's own write, and spares an edit."""

import asyncio
import copy

import pytest

from epochfence import Fence, fenced_overwrite
from epochfence.agents import NotDone
from epochfence.calls.locks.own_writes import is_made_of_arguments
from epochfence.errors import UsageError
from tests.support.logs.shop import scene

OLD = {"text": "old", "tags": ["m"], "version": 1}
PLAIN_WRITES = {
    "sets a field": lambda page, text: page | {"text": text},
    "adds a field": lambda page, text: page | {"note": text},
    "adds a member": lambda page, text: page | {"tags": sorted([*page["tags"], text])},
    "replaces the record": lambda page, text: text,
}
OTHER_WRITES = {
    "deletes": lambda page, text: None,
    "appends": lambda page, text: page | {"text": page["text"] + text},
    "is normalized": lambda page, text: page | {"text": text.upper()},
    "bumps a version": lambda page, text: page | {"text": text, "version": page["version"] + 1},
    "removes a member": lambda page, text: page | {"tags": []},
}
WRITES = PLAIN_WRITES | OTHER_WRITES
EDITED = OLD | {"text": "a person's work"}


class Site:
    """One page. The tool's request lands after `lands_s` or never, and the tool ends after `ends_s`."""

    def __init__(self, shape="sets a field", lands_s=None, ends_s=0, answers=False):
        self.page = OLD
        self.alerts = []
        self.undo_failures = 0
        self._change = WRITES[shape]
        self._lands_s, self._ends_s, self._answers = lands_s, ends_s, answers

    def put(self, page):
        self.page = page

    def put_later(self, delay_s, page):
        asyncio.get_running_loop().call_later(delay_s, self.put, page)

    def predict(self, undo):
        return self._change(undo.before, undo.args["text"])

    def tool(self, **options):
        async def read(args):
            return copy.deepcopy(self.page)

        async def restore(undo):
            if self.undo_failures:
                self.undo_failures -= 1
                raise ConnectionResetError
            self.put(undo.before)

        @fenced_overwrite(resource=lambda args: "page", before=read, undo=restore, timeout=4, settle=5, **options)
        async def write(text: str) -> str:
            if self._lands_s is not None:
                self.put_later(self._lands_s, self._change(self.page, text))
            await asyncio.sleep(self._ends_s + 0.01)
            if not self._answers:
                raise ConnectionResetError
            return "written"

        return write

    async def play(self, shop, **options):
        write = self.tool(**options)
        fence = await shop.open(write, on_attention=self.alerts.append)
        assert isinstance(await shop.ask(fence, write, "agent"), NotDone)
        await asyncio.sleep(120)
        return self.page, len(self.alerts)


@pytest.mark.parametrize("shape", WRITES)
@pytest.mark.parametrize("fault", [{}, {"ends_s": 500}, {"lands_s": 5, "ends_s": 6, "answers": True}], ids=str)
@scene
async def test_a_lost_or_late_answer_is_undone_without_an_operator(shop, shape, fault):
    assert await Site(shape, **{"lands_s": 0} | fault).play(shop) == (OLD, 0)


@scene
async def test_a_retried_undo_remembers_what_the_first_look_has_found(shop):
    site = Site("appends", lands_s=0)
    site.undo_failures = 4
    assert await site.play(shop) == (OLD, 0)


@pytest.mark.parametrize("lands_s", [0, None])
@pytest.mark.parametrize("edit_s", [0.1, 0.5, 1.5])
@scene
async def test_a_retry_within_the_first_seconds_is_no_first_look(shop, lands_s, edit_s):
    site = Site(lands_s=lands_s)
    site.undo_failures = 4
    site.put_later(edit_s, EDITED)
    assert await site.play(shop) == (EDITED, 1)


@pytest.mark.parametrize("shape", WRITES)
@pytest.mark.parametrize("declares_after", [False, True])
@scene
async def test_a_late_write_is_undone_if_its_arguments_or_after_explain_it(shop, shape, declares_after):
    site = Site(shape, lands_s=3)
    page, alerts = await site.play(shop, after=site.predict if declares_after else None)
    is_undone = declares_after or shape in PLAIN_WRITES
    assert (page == OLD, alerts) == (is_undone, 0 if is_undone else 1)


@pytest.mark.parametrize("edit", [EDITED, None, {"text": "agent"}], ids=["changed", "deleted", "fields removed"])
@pytest.mark.parametrize("fault", [{}, {"lands_s": 0}, {"lands_s": 2}, {"lands_s": 0, "ends_s": 8, "answers": True}])
@scene
async def test_an_edit_after_the_failure_is_spared_and_escalated(shop, fault, edit):
    site = Site(**fault)
    site.put_later(4.5, edit)
    assert await site.play(shop) == (edit, 1)


@pytest.mark.parametrize("fault", [{}, {"ends_s": 8, "answers": True}], ids=str)
@scene
async def test_a_person_may_redo_by_hand_what_was_undone(shop, fault):
    site = Site(lands_s=0, **fault)
    site.put_later(4.5, OLD | {"text": "agent"})
    assert await site.play(shop) == (OLD | {"text": "agent"}, 1)


@scene
async def test_with_after_an_edit_while_the_tool_hangs_is_spared_too(shop):
    site = Site(ends_s=500)
    site.put_later(2, EDITED)
    assert await site.play(shop, after=site.predict) == (EDITED, 1)


@pytest.mark.parametrize("edit", [None, EDITED])
@scene
async def test_another_process_trusts_no_look(shop, edit):
    site = Site(lands_s=0, ends_s=500)
    write = site.tool()
    fence, crash = await shop.mortal(write)
    caller = asyncio.create_task(shop.ask(fence, write, "agent"))
    await asyncio.sleep(1)
    crash()
    site.put(edit or site.page)

    await shop.open(site.tool(), on_attention=site.alerts.append)
    await asyncio.sleep(120)

    assert (site.page, bool(site.alerts)) == (edit or OLD, bool(edit))
    caller.cancel()
    await asyncio.gather(caller, return_exceptions=True)


@pytest.mark.parametrize("edit", [None, EDITED])
@pytest.mark.parametrize("is_deferred", [False, True])
@scene
async def test_a_success_without_a_stored_state_is_checked_too(shop, edit, is_deferred):
    """Such as one of 0.9.0."""
    site = Site(lands_s=0, answers=True)
    options = {"deferred": True, "after": site.predict} if is_deferred else {}
    write = site.tool(**options or {"recheck": False})
    async with Fence.open([write], connection=shop.cluster.connect()) as fence:
        await shop.ask(fence, write, "agent")
    site.put(edit or site.page)

    report = await (await shop.open(site.tool(**options))).rollback("trip")

    assert (site.page, bool(report.not_undone)) == (edit or OLD, bool(edit))


def test_after_needs_the_check():
    with pytest.raises(UsageError, match="needs before= and recheck=True"):
        Site().tool(after=lambda undo: None, recheck=False)


@pytest.mark.parametrize(
    ("old", "new", "is_explained"),
    [
        (None, {"id": 7, "title": "b"}, True),
        (None, {"id": 7, "created": "today"}, False),
        (None, {}, False),
        ({"tags": ["p", "q", "r"]}, {"tags": ["x", "y"]}, True),
        (["a", "z"], ["a", "x", "z"], True),
        (["a", "z"], ["x", "y", "z"], False),
        ([{"title": "a"}], [{"title": "b"}], True),
        ({"notify": False}, {"notify": True}, True),
        ({"done": False}, {"done": True}, False),
        ({"count": 0}, {"count": 1}, False),
        (False, True, True),
        ({"note": "a"}, {"note": None}, True),
        ({"owner": "a"}, {"owner": None}, False),
        ({"title": "a"}, None, False),
    ],
)
def test_which_changes_the_arguments_explain(old, new, is_explained):
    arguments = {"id": 7, "fields": {"title": "b", "tags": ["x", "y"]}, "notify": True, "note": None}
    assert is_made_of_arguments(old, new, arguments) is is_explained
