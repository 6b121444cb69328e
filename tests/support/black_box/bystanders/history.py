"""What the callers asked for and were told, and what the tools and the backend saw of each call."""

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.support.black_box.bystanders.plan import Step, Tool
from tests.support.black_box.bystanders.store import Request

DONE = "done"
NOT_DONE = "not done"
UNDER_WAY = "under way"


@dataclass(eq=False)
class Call:
    step: Step
    tool: Tool
    request: Request
    ids: list = field(default_factory=list)
    """The call_id of each run, oldest first. A step that is delivered again after a crash may run afresh."""
    told: str | None = None
    undo_requested_s: float | None = None
    is_reported_undone: bool = False
    undo_runs: int = 0
    has_met_fault: bool = False
    is_undo_failing: bool = False
    last_active_s: float = 0
    late_result_s: float | None = None

    @property
    def must_stand(self):
        return self.told == DONE and (self.undo_requested_s is None or self.tool.undo is None)


class TakenStep(NamedTuple):
    step: Step
    request: Request | None = None
    note_origin: str | None = None
    """The text with which the request's note was created, if in this run. Another run may give it another id."""
    undone: tuple = ()
    """The calls that a rollback or an undo covers, oldest first."""
    meets_queue: bool = False
    """Whether an undo follows its call at once, so that an accepted write is still queued."""


class History:
    def __init__(self):
        self.calls = {}
        """By the text of their requests."""
        self.reports = []
        """For each call in a report's `undone`: the call, its call_id, and the length of the store's journal."""
        self.abandoned_waits = []
        """The times at which a caller stopped waiting for a rollback or an undo."""
        self.workload = []
        """A TakenStep for each step that no limit has ruled out."""

    def list_calls(self, conversation):
        return [call for call in self.calls.values() if call.step.conversation == conversation]

    def find_call(self, call_id):
        return next((call for call in self.calls.values() if call_id in call.ids), None)

    def note_run(self, text, call_id):
        call = self.calls[text]
        if call_id not in call.ids:
            call.ids.append(call_id)
        return call
