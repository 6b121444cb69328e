"""Work out a tool call's user-facing state from the log, for commands, reports and alerts.

The log holds the processor's *decision* on each event about a call. The verdict FENCE starts a new *epoch*, after which
the results of older epochs are rejected. A rejected result can still matter to a user, as this booking shows:

    event                     verdict                  state afterwards
    ToolCall                  OPEN                     RUNNING
    Timeout                   FENCE, dispatches undo   BEING_UNDONE
    Result SUCCESS, too late  REJECT                   BEING_UNDONE
    Compensation OK           COMMIT                   UNDONE

With *forward recovery*, the agent tries to obtain the result after a timeout instead of running the undo. Such a call
stays RUNNING, and ends as KEPT if the agent accepts its late success. Clients switch between recovery and undo by
sending a Timeout event, since that starts a new epoch, with a reason code in its event id.

Every decision repeats the call's status and current epoch, so a view may start anywhere or skip decisions. Its state is
correct again after the next change, and only the details from the skipped decisions are missing.
"""

from collections.abc import Iterable
from typing import Self

from epochfence.protocol.conventions import failed_undos, finishing, reason_codes, relations, resolutions
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Event, ToolCall
from epochfence.protocol.vocabulary import Action, Cause, EventType, Reason, Verdict
from epochfence.stories.call_data import AbortCause, CallData
from epochfence.stories.states import State, state_after
from epochfence.stories.tool_results import apply_result, drops_arguments_on_commit
from epochfence.stories.undo_results import apply_compensation, is_redundant_ok

_ABORT_CAUSE_BY_TIMEOUT_CAUSE = {
    None: AbortCause.ERROR,  # the event was no Timeout, but a Result with an unknown outcome
    Cause.DEADLINE: AbortCause.TIMEOUT,
    Cause.WATCHDOG: AbortCause.WATCHDOG,
    Cause.CANCELLED: AbortCause.CANCELLED,
    Cause.OPERATOR: AbortCause.OPERATOR,
}
_ABORT_REASON_BY_TIMEOUT_CAUSE = {
    Cause.DEADLINE: "deadline",
    Cause.WATCHDOG: "deadline: the watchdog asked",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}


class CallView(CallData):
    """The state of one call. Pass its decisions to `take` in order."""

    __slots__ = ()

    @classmethod
    def of(cls, call_id: str, decisions: Iterable[Decision]) -> Self:
        """Build a view from the decisions about one incarnation (one use of the call id)."""
        view = cls(call_id)
        for decision in decisions:
            view.take(decision)
        return view

    def take(self, decision: Decision, event: Event | None = None) -> bool:
        """Apply the next decision, with its input event if available. Return whether `state` changed."""
        if decision.status is None:  # not about an existing call
            return False
        self._copy_protocol_state(decision)
        if decision.reason is Reason.WRONG_INCARNATION or is_redundant_ok(self, decision):
            return False  # meant for another call with this id, or a repeated report that the call is undone
        if decision.verdict is Verdict.OPEN:
            self._apply_opening(decision, event)
        elif decision.event is EventType.RESULT:
            apply_result(self, decision, event)  # sets `is_reported` for a late effect that no undo covers
        elif decision.event is EventType.COMPENSATION:
            apply_compensation(self, decision, event)
        elif decision.verdict is Verdict.FENCE and _is_request_to_recover_or_undo(decision):
            # The agent resumes forward recovery when a late result arrives. Any other sender wants the undo.
            reason = reason_codes.parse_event_reason(decision.input.event_id)
            self.is_finishing = reason.code == ReasonCode.LATE_RESULT
        if decision.dispatch is not None:
            self._apply_dispatch(decision, decision.dispatch)
        return self._transition_to(self._next_state(decision), decision.input.timestamp_ms)

    def take_tool_call(self, call: ToolCall) -> None:
        """Apply the ToolCall event's metadata. `take` does this if given the event; otherwise call this first."""
        order = relations.parse_undo_order(call.labels)
        self.labels = call.labels
        self.holds_up_others = order is not None and bool(order.group)  # its undo is part of a sequence
        # Only calls from the agent library declare whether they have an undo. Assume that all others do.
        is_from_agent_library = failed_undos.is_opened_by_fence(call)
        self.has_undo = not (is_from_agent_library and failed_undos.has_no_undo(call))
        self.is_finishing |= finishing.uses_forward_recovery(call.labels)

    def _copy_protocol_state(self, decision: Decision) -> None:
        if decision.live_epoch != self.live_epoch:
            self.closed_by = None
        self.seq = decision.seq
        self.incarnation = decision.incarnation
        self.tool = decision.tool or self.tool
        self.status = decision.status
        self.live_epoch = decision.live_epoch
        self.unsettled = decision.unsettled  # the effect of a rejected result still awaits its undo
        if decision.verdict is Verdict.COMMIT:
            self.lost_arguments = self.has_arguments and drops_arguments_on_commit(decision)

    def _apply_opening(self, decision: Decision, event: Event | None) -> None:
        self.opened_at_ms = decision.input.timestamp_ms
        self.is_finishing |= finishing.opens_with_forward_recovery(decision)
        if isinstance(event, ToolCall):
            self.take_tool_call(event)

    def _apply_dispatch(self, decision: Decision, dispatch: Dispatch) -> None:
        """Record the processor's command to run the tool or its undo. With the first undo, the call is aborted."""
        self.tool = dispatch.tool
        self.timeout_ms = dispatch.timeout_ms
        self.idempotency_key = dispatch.call_idempotency_key or dispatch.idempotency_key
        self.has_arguments = dispatch.arguments is not None
        if self.KEEPS_BODIES:
            self._store_bodies(dispatch)
        if dispatch.action is not Action.COMPENSATE:
            return
        self.is_reported = False  # this undo covers any unhandled late effect
        self.given_up_why = self.given_up_why or _describe_abort(decision)
        if dispatch.attempt == 1 and decision.verdict is Verdict.FENCE:
            self.given_up_at_ms = decision.input.timestamp_ms
            self.given_up_by = _ABORT_CAUSE_BY_TIMEOUT_CAUSE.get(decision.cause, AbortCause.OPERATOR).value

    def _store_bodies(self, dispatch: Dispatch) -> None:
        self.arguments = self.arguments or dispatch.arguments
        newest_result = dispatch.evidence
        has_recovered_result = self.answer_source is not None
        if has_recovered_result:
            self.answer = newest_result or self.answer  # the stored one may be an earlier attempt's error
        else:
            self.answer = self.answer or newest_result

    def _next_state(self, decision: Decision) -> State | None:
        """Return `state_after(decision)`, corrected in the three cases that depend on earlier decisions."""
        state = state_after(decision)
        if state is None and self.state is State.KEPT and decision.reason is Reason.DOUBLE_COMPENSATION:
            state = State.UNDONE  # an undo was already running when the call was kept
        if self.is_reported and state in (State.UNDONE, State.KEPT):  # a late effect is still unhandled
            return State.NEEDS_A_PERSON  # this undo was dispatched before the effect became known
        if self.is_finishing and state is State.BEING_UNDONE:
            return State.RUNNING  # the agent defers the undo during forward recovery
        return state

    def _transition_to(self, state: State | None, at_ms: int) -> bool:
        if state is None or (state is self.state and self.has_state):
            return False
        if state is State.NEEDS_A_PERSON:
            self.has_needed_a_person = True
        elif state.is_open and not self.state.is_open:
            self.has_needed_a_person = False  # a late effect has reopened the call
        self.state = state
        self.changed_at_ms = at_ms
        self.has_state = True
        return True


def _is_request_to_recover_or_undo(timeout: Decision) -> bool:
    """Return whether a client sent this Timeout event to choose what happens next, and not because time ran out."""
    if timeout.cause not in (Cause.CANCELLED, Cause.OPERATOR):
        return False
    # `epochfence resolve` also sends one, but only to get a fresh epoch in which to close the call.
    return not resolutions.opens_operator_epoch(timeout)


def _describe_abort(decision: Decision) -> str:
    if decision.cause is not None:
        return _ABORT_REASON_BY_TIMEOUT_CAUSE.get(decision.cause, "unknown")
    return reason_codes.parse_safe_reason_code(decision.input.event_id) or "unknown"
