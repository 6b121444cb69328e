"""The probe judges the tools of the four decorators, and advises only what their authors can write."""

import inspect
import re

import pytest

from epochfence.agents import fenced_create, fenced_idempotent, fenced_irreversible, fenced_overwrite, this_call
from epochfence.testing import ProbeCheck, probe, run
from epochfence.testing.probing import advice

KINDS = [fenced_create, fenced_overwrite, fenced_idempotent, fenced_irreversible]
TIMES = {"timeout": 1, "settle": 0.02}  # in virtual time, so that it can be long enough for a busy machine


class Store:
    def __init__(self):
        self.records = {"older": "text"}

    def add(self, name: str) -> str:
        if name == "?":
            return "Error: bad name"
        self.records[this_call().uuid] = name
        return "added"

    def write(self, name: str) -> str:
        if name == "?":
            return "Error: bad name"
        self.records[name] = "new"
        return "written"

    def delete(self, undo):
        self.records.pop(undo.uuid, None)

    def delete_by_name(self, undo):
        self.records.pop(undo.args["name"], None)

    def restore(self, undo):
        self.delete_by_name(undo)
        if undo.before is not None:
            self.records[undo.args["name"]] = undo.before

    def probed(self, kind, function=None, name="plan", **changes):
        options = {
            fenced_create: {"undo": self.delete},
            fenced_overwrite: {
                "resource": lambda args: f"records/{args['name']}",
                "before": lambda args: self.records.get(args["name"]),
                "undo": self.restore,
            },
        }.get(kind, {"key": "name"})
        options |= {"refused": lambda result: result == "Error: bad name", **TIMES, **changes}
        tool = kind(**options)(function or (self.write if kind is fenced_overwrite else self.add))
        overrides = {"refused": {"name": "?"}, "other": {"name": "notes"}}
        return run(probe(tool, {"name": name}, observe=self.records.copy, **overrides))


@pytest.mark.parametrize("name", ["plan", "older"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_right_tool_of_each_kind_passes(kind, name):
    store = Store()
    report = store.probed(kind, name=name)
    assert report.ok, report
    assert ProbeCheck.REFUSAL in report.passed
    assert (ProbeCheck.ONE_EFFECT_PER_KEY in report.passed) is (kind is fenced_idempotent)
    if kind in (fenced_create, fenced_overwrite):
        assert {check for check in ProbeCheck if check.startswith("undo-")} <= set(report.passed)
        assert store.records == {"older": "text"}


@pytest.mark.parametrize("name", ["plan", "older"])
def test_an_overwrite_whose_undo_ignores_before_is_told_to_restore_it(name):
    store = Store()
    report = store.probed(fenced_overwrite, name=name, undo=store.delete_by_name)
    assert report.findings
    assert all("undo.before" in finding.fix and "undo.uuid" not in finding.fix for finding in report.findings), report


@pytest.mark.parametrize(
    ("options", "is_ok", "is_suggested"),
    [({}, True, True), ({"after": lambda undo: "new"}, True, False), ({"after": lambda undo: "wrong"}, False, False)],
    ids=["none", "right", "wrong"],
)
def test_an_overwrite_whose_arguments_do_not_explain_its_write_is_told_of_after(options, is_ok, is_suggested):
    report = Store().probed(fenced_overwrite, **options)
    assert (report.ok, advice.AFTER_NOTE in report.notes) == (is_ok, is_suggested), report


def test_an_overwrite_that_writes_its_argument_needs_no_after():
    store = Store()

    def write(name: str) -> str:
        if name == "?":
            return "Error: bad name"
        store.records[name] = name
        return "written"

    report = store.probed(fenced_overwrite, write)
    assert (report.ok, advice.AFTER_NOTE in report.notes) == (True, False), report


def test_refused_arguments_that_make_no_key_are_no_fault_of_the_tool():
    store = Store()
    tool = fenced_irreversible(key="name")(store.add)
    report = run(probe(tool, {"name": "plan"}, observe=store.records.copy, refused={"name": ""}))
    assert report.ok, report
    assert "only the write rejects" in report.skipped[ProbeCheck.REFUSAL]


def test_a_backend_that_ignores_keys_is_told_of_the_other_kinds():
    store = Store()

    def add(name: str) -> str:
        store.records[len(store.records)] = name
        return "added"

    assert "fenced_irreversible" in store.probed(fenced_idempotent, add).findings[0].fix


@pytest.mark.parametrize("result", [False, "Error report 7 is filed"])
def test_a_success_that_the_default_takes_for_an_error_is_told_of_failed(result):
    store = Store()

    def add(name: str) -> bool | str:
        store.add(name)
        return result

    assert "failed=None" in store.probed(fenced_create, add).findings[0].fix
    assert store.records == {"older": "text"}


def test_the_advice_names_only_options_that_each_kind_accepts():
    accepted = set.intersection(*(set(inspect.signature(kind).parameters) for kind in KINDS))
    accepted |= {*inspect.signature(probe).parameters, "retry_handlers", "retry", "total_max_attempts"}
    texts = [*advice.FIX_BY_CHECK.values(), *(value for name, value in vars(advice).items() if name.endswith("_FIX"))]
    for sentence in re.split(r"(?<=\.) ", " ".join(texts)):
        assert "@fenced" not in sentence or sentence.startswith("With @fenced")
        options = set(re.findall(r"(\w+)=", sentence)) - accepted
        assert not options or "fenced" in sentence, sentence
