"""What the callers asked for and were told, and what the tools and the backend saw of each call."""

from dataclasses import dataclass, field
from itertools import dropwhile
from typing import NamedTuple

from tests.support.black_box.bystanders.plan import Step, Tool
from tests.support.black_box.bystanders.store import OUTSIDER, Request

DONE = "done"
NOT_DONE = "not done"
UNDER_WAY = "under way"
PROMPT_S = 2
"""An undo that runs "at once" has had its effect after this time."""


@dataclass(eq=False)
class Call:
    step: Step
    tool: Tool
    request: Request
    note_origin: str | None = None
    is_in_transaction: bool = False
    ids: list = field(default_factory=list)
    """The call_id of each run, oldest first. A step that is delivered again after a crash may run afresh."""
    told: str | None = None
    undo_requested_s: float | None = None
    undone_with: tuple = ()
    """The calls that the first request for its undo covers, oldest first."""
    is_beneath_later_call: bool = False
    """Whether its undo was requested while a later call on its resource stood or was escalated."""
    is_beneath_edit: bool = False
    """Whether its undo was requested after a writer without its resource had changed its record."""
    is_reported_undone: bool = False
    undo_runs: int = 0
    has_met_fault: bool = False
    is_undo_failing: bool = False
    last_read_s: float = 0
    started_s: float = 0
    """When the timeout of its latest attempt began."""
    last_active_s: float = 0
    late_result_s: float | None = None

    @property
    def is_standing(self):
        return self.told == DONE and (self.undo_requested_s is None or self.tool.undo is None)

    @property
    def must_stand(self):
        """Every transaction fails, if only by a crash."""
        return self.is_standing and not self.is_in_transaction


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
    def __init__(self, plan, store):
        self._plan = plan
        self._store = store
        self.calls = {}
        """By the text of their requests."""
        self.reports = []
        """For each call that was reported as undone: the call, its call_id, and the length of the store's journal."""
        self.abandoned_waits = []
        """The times at which a caller stopped waiting for a rollback, an undo or a failed transaction."""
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

    def note_undo_request(self, taken, at_s):
        self.workload.append(taken)
        for call in taken.undone:
            call.is_beneath_later_call |= call.is_standing and self._has_later_call(call, taken.undone)
            call.is_beneath_edit |= call.is_standing and self._has_later_edit(call)
        for call in taken.undone:
            if call.undo_requested_s is None:
                call.undo_requested_s = at_s
                call.undone_with = taken.undone

    def _list_on_resource(self, call):
        """The calls on its resource, oldest first, including itself."""
        resource = call.request.resource
        return [one for one in self.calls.values() if one is call or (resource and one.request.resource == resource)]

    def _has_later_call(self, call, undone):
        calls = self._list_on_resource(call)
        later = calls[calls.index(call) + 1 :]
        has_met_name = any(one.told == NOT_DONE and one.tool.undo == "delete_by_name" for one in later)
        return has_met_name or any(one.is_standing and one not in undone for one in later)

    def _has_later_edit(self, call):
        writes = [write for write in self._store.journal if write.cell in call.request.cells and not write.is_undo]
        later = dropwhile(lambda write: write.author not in call.ids, writes)
        return any(write.old != write.new and self._lacks_resource(write.author) for write in later)

    def _lacks_resource(self, author):
        return author == OUTSIDER or self.find_call(author).request.resource is None

    def note_report(self, call_ids, journal_length):
        for call_id in call_ids:
            if (call := self.find_call(call_id)) is not None:
                call.is_reported_undone |= call_id == call.ids[-1]
                self.reports.append((call, call_id, journal_length))

    def find_due_s(self, call):
        """When the first undo must have run, whether or not its caller waits. None if anything may hold it up."""
        if call.undo_requested_s is None or call.tool.undo is None or self._plan.has_faults:
            return None
        if any(self._may_hold_up(one, call.undone_with) for one in call.undone_with):
            return None
        return call.undo_requested_s + PROMPT_S

    def _may_hold_up(self, call, undone):
        """The manual's reasons: a call in doubt, an edit, a resource that is held, and a record that may be new."""
        if call.has_met_fault or call.told != DONE or call.is_beneath_edit:
            return True
        if call.request.resource is None:
            return False
        rivals = [one for one in self._list_on_resource(call) if one is not call]
        if any(one.tool.is_deferred or one not in undone for one in rivals):
            return True
        return call.tool.is_deferred and any(one.request.resource is None for one in undone)
