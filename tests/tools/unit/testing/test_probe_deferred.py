"""The probe catches a tool that returns before its effect, unless the fence would undo it again after `settle`."""

import pytest

from epochfence.agents import fenced, fenced_create, fenced_irreversible, fenced_overwrite, this_call
from epochfence.testing import ProbeCheck, probe_blocking

TIMES = {"timeout": 1, "settle": 5}


class Machines:
    """A backend that answers 202, and runs its jobs after each reading, so that no verdict depends on timing."""

    def __init__(self):
        self.names = {"someone": "older"}
        self.jobs = {}
        self.has_lagged = False

    def create(self, name: str) -> str:
        self.jobs[this_call().uuid] = name
        return "accepted"

    def read(self):
        names = dict(self.names)
        self.names |= self.jobs
        self.jobs.clear()
        return names

    def observe(self):
        """Only the first call's effect is missed. That sets the lag, which the probe waits out from then on."""
        if self.has_lagged:
            self.read()
        self.has_lagged |= bool(self.jobs)
        return self.read()

    def delete(self, undo):
        self.names.pop(undo.uuid, None)

    def cancel(self, undo):
        self.jobs.pop(undo.uuid, None)
        self.delete(undo)


def probed(decorator, undo=None, *, has_before=False, **options):
    machines = Machines()
    if undo is not None:
        options["undo"] = getattr(machines, undo)
    if has_before:
        options |= {"resource": lambda args: args["name"], "before": lambda args: None}
    report = probe_blocking(decorator(**options)(machines.create), {"name": "web"}, observe=machines.observe)
    assert undo is None or machines.observe() == {"someone": "older"}
    return report


@pytest.mark.parametrize(
    ("decorator", "undo", "options"),
    [
        (fenced, "delete", {}),
        (fenced, "cancel", {}),
        (fenced, "delete", {"has_before": True, **TIMES}),
        (fenced_create, "delete", TIMES),
        (fenced_create, "cancel", TIMES),
    ],
)
def test_a_tool_that_returns_before_its_effect_must_be_deferred(decorator, undo, options):
    report = probed(decorator, undo, **options)
    assert report.failed == [ProbeCheck.UNDO_WITH_ANSWER], report
    assert "deferred=True" in report.findings[0].fix


@pytest.mark.parametrize(
    ("decorator", "undo", "options"),
    [
        (fenced, "delete", {"deferred": True, **TIMES}),
        (fenced_create, "cancel", {"deferred": True}),
        (fenced_create, "delete", {"deferred": True, "key": "name"}),
        (fenced_overwrite, "delete", {"deferred": True, "has_before": True}),
    ],
)
def test_a_deferred_tool_passes(decorator, undo, options):
    report = probed(decorator, undo, **options)
    assert report.ok, report
    assert ("runs the undo again" in str(report.notes)) is (undo == "delete")


def test_a_tool_without_an_undo_may_return_before_its_effect():
    report = probed(fenced_irreversible, key="name")
    assert (report.ok, report.notes) == (True, []), report


def test_a_deferred_tool_needs_a_settle_above_its_delay():
    report = probed(fenced_create, "delete", deferred=True, timeout=1, settle=0)
    assert ProbeCheck.UNDO_WITH_ANSWER in report.failed, report
    assert "settle above" in report.findings[report.failed.index(ProbeCheck.UNDO_WITH_ANSWER)].fix
