"""The probe catches an undo that harms a record which its call did not write: an older one, or a newer one."""

import sqlite3
from contextlib import closing

import pytest

from epochfence.agents import NotDone, fenced, is_error_result, is_refusal, this_call
from epochfence.calls import PersonNeeded
from epochfence.testing import MemoryFence, ProbeCheck, probe, run
from tests.support.tool_defaults import fenced_with_defaults

TIMES = {"timeout": 1, "settle": 0.02}
OLDER = ProbeCheck.UNDO_SPARES_EQUAL_CALL


class RejectedError(Exception):
    pass


def probe_in_virtual_time(tool, arguments, **options):
    """Waiting costs nothing here, so the timeout can be one that a busy machine does not exceed."""
    return run(probe(tool, arguments, **options))


def by_path(args):
    return args["path"]


# ---- an older record of the same name -------------------------------------------------------------------------------


class Files:
    """`on_conflict` is what the backend does with a path that exists."""

    def __init__(self, on_conflict):
        self.on_conflict = on_conflict
        self.owners = {"README": "someone"}

    def create(self, path: str) -> str:
        if path in self.owners and self.on_conflict == "raises":
            raise FileExistsError(f"{path} already exists")
        if path in self.owners and self.on_conflict == "returns":
            return f"Error: 422 {path} already exists"
        self.owners[path] = this_call().uuid
        return path

    def delete_by_name(self, undo):
        self.owners.pop(undo.args["path"], None)

    def delete_own(self, undo):
        if self.owners.get(undo.args["path"]) == undo.uuid:
            self.delete_by_name(undo)

    def delete_own_or_escalate(self, undo):
        if self.owners.get(undo.args["path"], undo.uuid) != undo.uuid:
            raise PersonNeeded("the file is another call's")
        self.delete_by_name(undo)

    def delete_own_or_answered(self, undo):
        self.delete_own(undo) if undo.result is None else self.delete_by_name(undo)

    def restore(self, undo):
        self.delete_by_name(undo)
        if undo.before is not None:
            self.owners[undo.args["path"]] = undo.before

    def probed(self, undo, other=None, **options):
        if undo == "restore":
            options |= {"resource": by_path, "before": lambda args: self.owners.get(args["path"])}
        tool = fenced_with_defaults(undo=getattr(self, undo), **TIMES, **options)(self.create)
        return probe_in_virtual_time(tool, {"path": "plan.md"}, observe=self.owners.copy, other=other)


@pytest.mark.parametrize("other", [None, {"path": "notes.md"}])
@pytest.mark.parametrize("options", [{}, {"key": "path"}, {"key": "path", "resource": by_path}])
@pytest.mark.parametrize("on_conflict", ["raises", "returns", "overwrites"])
def test_an_undo_by_name_fails_and_learns_of_before(on_conflict, options, other):
    report = Files(on_conflict).probed("delete_by_name", other, failed=is_error_result, **options)
    assert report.failed == [OLDER], report
    assert OLDER not in report.skipped
    assert all(word in report.findings[0].fix for word in ("fenced_overwrite", "before=", "undo.uuid"))
    assert "key=" not in report.findings[0].fix


def test_a_declared_refusal_does_not_excuse_an_undo_by_name():
    report = Files("raises").probed("delete_by_name", key="path", no_effect=FileExistsError)
    assert report.failed == [OLDER], report
    assert "its request is lost" in report


@pytest.mark.parametrize(("on_conflict", "undo"), [("returns", "delete_own_or_answered"), ("overwrites", "delete_own")])
def test_an_undo_that_spares_the_older_record_only_after_a_lost_request_fails(on_conflict, undo):
    report = Files(on_conflict).probed(undo, key="path", failed=None)
    assert report.failed == [OLDER], report
    assert "the undo of call C" in report.findings[0].problem


@pytest.mark.parametrize("options", [{}, {"key": "path"}])
@pytest.mark.parametrize(
    ("on_conflict", "undo"),
    [
        *((on_conflict, "restore") for on_conflict in ("raises", "returns", "overwrites")),
        ("raises", "delete_own"),
        ("returns", "delete_own"),
        ("raises", "delete_own_or_escalate"),
    ],
)
def test_an_undo_that_restores_or_checks_the_uuid_passes(on_conflict, undo, options):
    files = Files(on_conflict)
    report = files.probed(undo, {"path": "notes.md"}, failed=is_error_result, **options)
    assert report.ok, report
    assert {OLDER, ProbeCheck.UNDO_SPARES_NEWER_RECORD} <= set(report.passed), report
    assert files.owners == {"README": "someone"}


def test_other_keys_are_not_checked_without_other():
    report = Files("raises").probed("delete_own", key="path")
    assert report.ok, report
    assert "other=" in report.skipped[OLDER]


# ---- a newer record that has reused the id --------------------------------------------------------------------------

BY_ID = "id = :id OR call = :call"
BY_CHECKED_ID = "call = :call AND id = coalesce(:id, id)"


def probe_notes(condition, columns="id INTEGER PRIMARY KEY, title, call", other=None, **options):
    with closing(sqlite3.connect(":memory:", check_same_thread=False, isolation_level=None)) as database:
        database.execute(f"CREATE TABLE notes ({columns})")
        database.execute("INSERT INTO notes (title) VALUES ('older')")

        def delete(undo):
            database.execute(f"DELETE FROM notes WHERE {condition}", {"id": undo.result, "call": undo.uuid})

        @fenced_with_defaults(undo=delete, no_effect=is_refusal, **TIMES, **options)
        def add(title: str) -> int:
            values = [title, this_call().uuid]
            return database.execute("INSERT INTO notes (title, call) VALUES (?, ?)", values).lastrowid

        return probe_in_virtual_time(
            add, {"title": "a"}, observe=lambda: database.execute("SELECT * FROM notes"), other=other
        )


@pytest.mark.parametrize(
    "options", [{}, {"key": "title"}, {"resource": lambda args: args["title"], "other": {"title": "b"}}]
)
@pytest.mark.parametrize(("condition", "is_right"), [(BY_ID, False), (BY_CHECKED_ID, True)])
def test_an_undo_by_id_must_check_the_uuid(condition, is_right, options):
    report = probe_notes(condition, **options)
    assert report.failed == ([] if is_right else [ProbeCheck.UNDO_SPARES_NEWER_RECORD]), report
    assert (ProbeCheck.UNDO_SPARES_NEWER_RECORD in report.passed) is is_right
    assert all("undo.uuid" in finding.fix for finding in report.findings)
    assert report.left_behind.startswith("nothing")


def test_an_undo_by_id_passes_if_ids_are_never_reused():
    report = probe_notes(BY_ID, "id INTEGER PRIMARY KEY AUTOINCREMENT, title, call")
    assert report.ok, report


@pytest.mark.parametrize("other", [None, {"title": "b"}])
def test_a_call_that_would_wait_for_the_resource_proves_nothing(other):
    report = probe_notes(BY_ID, other=other, resource=lambda args: ["notes", args["title"]])
    assert report.ok, report
    assert "another resource" in report.skipped[ProbeCheck.UNDO_SPARES_NEWER_RECORD]


@pytest.mark.parametrize(("other", "is_checked"), [(None, False), ({"text": "b"}, False), ({"path": "b"}, True)])
def test_the_resource_of_an_inner_call_protects_a_newer_record_too(other, is_checked):
    files = Files("overwrites")
    write = fenced(undo=files.restore, resource=by_path, before=lambda args: files.owners.get(args["path"]))(
        files.create
    )

    @fenced_with_defaults(undo=lambda undo: None, **TIMES)
    def publish(path: str, text: str) -> str:
        return write(path)

    report = probe_in_virtual_time(publish, {"path": "a", "text": "a"}, observe=files.owners.copy, other=other)
    assert report.ok, report
    assert (ProbeCheck.UNDO_SPARES_NEWER_RECORD in report.passed) is is_checked
    assert files.owners == {"README": "someone"}


def test_an_effect_of_other_that_observe_does_not_show_is_still_undone():
    files = Files("overwrites")
    tool = fenced_with_defaults(
        undo=files.restore, resource=by_path, before=lambda args: files.owners.get(args["path"]), **TIMES
    )
    report = probe_in_virtual_time(
        tool(files.create), {"path": "a"}, observe=lambda: files.owners.get("a"), other={"path": "README"}
    )
    assert report.ok, report
    assert files.owners == {"README": "someone"}


@pytest.mark.parametrize("on_repeat", ["raises", "ignores"])
def test_a_backend_that_takes_a_name_once_between_resets_is_not_checked(on_repeat):
    states = {}

    @fenced_with_defaults(
        undo=lambda undo: states.update({"A-1": "void"} if states.get("A-1") == undo.uuid else {}), **TIMES
    )
    def bill(number: str) -> None:
        if number in states and on_repeat == "raises":
            raise FileExistsError(number)
        states.setdefault(number, this_call().uuid)

    def observe():
        return [number for number, state in states.items() if state != "void"]

    report = probe_in_virtual_time(bill, {"number": "A-1"}, observe=observe, reset=states.clear)
    assert report.ok, report
    assert "other=" in report.skipped[ProbeCheck.UNDO_SPARES_NEWER_RECORD]


# ---- a `before` that raises -----------------------------------------------------------------------------------------


def fence_deletion(rows, recreates_as=None, **options):
    def read(args):
        if args["path"] not in rows:
            raise RejectedError("no such file")
        return rows[args["path"]]

    def restore(undo):
        rows[recreates_as or undo.args["path"]] = undo.before

    @fenced_with_defaults(undo=restore, resource=by_path, before=read, **TIMES, **options)
    def delete(path: str) -> None:
        del rows[path]

    return delete


@pytest.mark.parametrize("options", [{}, {"no_effect": RejectedError}, {"key": "path"}])
def test_a_before_that_raises_for_a_missing_record_is_no_fault(options):
    rows = {"a": "text"}
    tool = fence_deletion(rows, **options)
    report = probe_in_virtual_time(tool, {"path": "a"}, observe=rows.copy, refused={"path": "b"}, other={"path": "b"})
    assert report.ok, report
    assert rows == {"a": "text"}
    for check in (ProbeCheck.REFUSAL, ProbeCheck.UNDO_SPARES_NEWER_RECORD):
        assert "before raised RejectedError" in report.skipped[check]


@pytest.mark.parametrize(("no_effect", "error"), [(RejectedError, RejectedError), ((), NotDone)])
def test_the_fence_neither_starts_nor_undoes_a_call_whose_before_raises(no_effect, error):
    rows = {}
    tool = fence_deletion(rows, no_effect=no_effect)
    with (
        MemoryFence.start([tool], tenant=None) as fence,
        fence.step("chat", step=1, tool_call_id="a"),
        pytest.raises(error),
    ):
        tool("b")
    assert (rows, list(fence.alerts)) == ({}, [])


def test_a_before_that_raises_for_the_main_arguments_gets_its_own_advice():
    report = probe_in_virtual_time(fence_deletion({}, no_effect=RejectedError), {"path": "a"}, observe=dict)
    assert report.failed == [ProbeCheck.EFFECT], report
    assert "the tool has not started" in report.findings[0].problem
    assert "let before return None" in report.findings[0].fix
    assert report.calls == 0


def test_a_before_that_raises_after_the_first_undo_asks_for_reset():
    rows = {"a": "text"}
    report = probe_in_virtual_time(fence_deletion(rows, recreates_as="a2"), {"path": "a"}, observe=rows.values)
    assert not report.failed, report
    assert "reset=" in report.incomplete


def test_a_broken_resource_is_still_a_finding():
    @fenced(undo=lambda undo: None, resource=lambda args: args["typo"], before=lambda args: None)
    def write(path: str) -> None:
        pass

    assert "preparing the call" in probe_in_virtual_time(write, {"path": "a"}, observe=dict).findings[0].problem
