"""Tracks an agent's unhealthy calls, for its metrics and log messages.

The monitor passes each of the processor's decisions to `Backlog.apply` in log order, so all replicas agree. A call that
succeeds in time never enters the backlog. If `book` times out, it takes one of two paths, with these messages:

                                            enters with             leaves with
    it is undone (the default)              "a call is given up"    "a call is undone"
    forward recovery, such as a retry       "a call is in doubt"    "a call is finished"

If neither works, it stays, escalated to an operator. The `Status` in a single decision is the same on both paths. So a
`CallView` combines a call's decisions into the `State` that users see.
"""

from collections.abc import Iterable
from typing import NamedTuple

from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.conventions.endings import Closer
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import EventType, Status
from epochfence.stories.call_view import CallView
from epochfence.stories.states import State, state_after
from epochfence.wire.call_names import get_group_kind, is_undo
from epochfence.wire.event_ids import parse_result_source


class BacklogChange(NamedTuple):
    message: str
    is_problem: bool = False
    reason: str | None = None


class Backlog:
    """Must see each decision before `open_calls` does, because that drops a call as soon as it ends."""

    def __init__(self, open_calls: OpenCalls) -> None:
        self._open_calls = open_calls
        self._views: dict[str, CallView] = {}

    def in_state(self, state: State) -> list[CallView]:
        """Thread-safe."""
        return [view for view in self._views.copy().values() if view.state is state]

    def add(self, views: Iterable[CallView]) -> None:
        """Add calls whose decisions were not passed to `apply`."""
        self._views.update({view.call_id: view for view in views})

    def apply(self, decision: Decision) -> BacklogChange | None:
        """Apply the next decision and return the change to log, if any."""
        is_unknown_or_healthy = decision.status is None or decision.status is Status.INFLIGHT
        if is_unknown_or_healthy or decision.is_question:  # asking for a call's state does not change it
            return None
        view = self._views.get(decision.call_id)
        if view is None or not view.is_continued_by(decision):  # a new call may reuse the id
            view = self._create_view(decision)
        if view is None:
            return None
        has_state_changed = view.take(decision)
        if view.state.is_open:
            self._views[view.call_id] = view
        else:
            self._views.pop(view.call_id, None)
        if has_state_changed:
            return _describe_transition(view, decision)
        has_result_triggered_undo = decision.event is EventType.RESULT and decision.dispatch is not None
        if view.state is State.BEING_UNDONE and has_result_triggered_undo:
            return BacklogChange("an attempt of a given-up call has ended")
        return None

    def _create_view(self, decision: Decision) -> CallView | None:
        """Return a view if the call needs more work, or if forward recovery has just completed it."""
        state = state_after(decision)
        if state is None or (not state.is_open and parse_result_source(decision) is None):  # ended without recovery
            return None
        tool = decision.tool or ""
        # A rollback escalates a call whose tool this process lacks, and that must show up too.
        is_agent_tool = tool in self._open_calls.tools or tool in self._open_calls.missing_tools
        # A transaction or rollback is logged as a call too. Its member calls represent it until it is escalated.
        is_call_group = get_group_kind(decision.call_id, tool) is not None
        is_escalated = state is State.NEEDS_A_PERSON
        if not is_agent_tool or (is_call_group and not is_escalated):
            return None
        open_call = self._open_calls.calls.get(decision.call_id)
        return CallView(decision.call_id, is_finishing=open_call is not None and open_call.recovers_forward)


def _describe_transition(view: CallView, decision: Decision) -> BacklogChange | None:
    """Describe the state that a call has just entered. Escalations are logged by the alerting code instead."""
    if view.state is State.RUNNING:  # `apply` skips healthy calls
        return BacklogChange("a call is in doubt", is_problem=True, reason=view.given_up_why)
    if view.state is State.BEING_UNDONE:
        if view.has_needed_a_person:
            return BacklogChange("the undo of an escalated call is retried")
        if is_undo(view.call_id):
            return BacklogChange("a call is being rolled back")
        had_already_ended = decision.status is Status.COMMITTED
        if had_already_ended:
            return BacklogChange("a possible late effect is being undone")
        return BacklogChange("a call is given up", reason=view.given_up_why)
    if view.closed_by is Closer.PERSON:
        return BacklogChange("an operator has resolved a call", reason=view.state.value)
    if view.state is State.UNDONE:
        return BacklogChange("a call is undone")
    if view.is_success:
        return BacklogChange("a call is finished", reason=view.finished_by)
    return None
