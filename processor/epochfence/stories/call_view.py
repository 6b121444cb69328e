"""Work out a tool call's user-facing state from the log, for commands, reports and alerts.

The log holds the processor's decision on each event about a call. For a booking that is given up after a timeout:

    event                     the decision's verdict                          state afterwards
    ToolCall                  OPEN: dispatch the tool                         RUNNING
    Timeout                   FENCE: give up the attempt, dispatch the undo   BEING_UNDONE
    Result SUCCESS            REJECT: the answer is too late                  BEING_UNDONE
    Compensation (undo) OK    COMMIT: the outcome is final                    UNDONE

Attempts are numbered by *epoch*. The late answer is from a stale epoch, and leaves an *orphaned effect*: a booking that
nobody waits for. So rejected events matter to users too.

A tool with `in_doubt="finish"` is not undone after a timeout. While `is_finishing` is set, the call stays RUNNING and
the agent tries to get an answer. If the agent or an operator resolves to keep the effect, the call ends as KEPT.

Every decision repeats the processor's own `status` of the call, so a view may start anywhere or skip decisions. Its
state is correct again after the next change, and only the details from the skipped decisions are missing.
"""

from collections.abc import Iterable
from typing import Self

from epochfence.protocol.conventions import failed_undos, finishing, reason_codes, relations
from epochfence.protocol.conventions.failed_undos import UndoFailure
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.resolutions import prepares_manual_resolution
from epochfence.protocol.conventions.tenants import parse_tenant
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.vocabulary import Action, Cause, EventType, Outcome, Reason, Verdict
from epochfence.stories import late_effects, resolutions
from epochfence.stories.call_data import CallData, GiveUpCause
from epochfence.stories.progress import is_cancellation
from epochfence.stories.states import State, state_after

NOT_STARTED = "it did not start"
_GIVE_UP_CAUSES = {
    None: GiveUpCause.ERROR,  # the event was no Timeout, but a Result with an unknown outcome
    Cause.DEADLINE: GiveUpCause.TIMEOUT,
    Cause.WATCHDOG: GiveUpCause.WATCHDOG,
    Cause.CANCELLED: GiveUpCause.CANCELLED,
    Cause.OPERATOR: GiveUpCause.OPERATOR,
}
_CAUSE_TEXTS_FOR_MODEL = {
    Cause.DEADLINE: "deadline",
    Cause.WATCHDOG: "deadline: the watchdog asked",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}


class CallView(CallData):
    """Fills in the fields of `CallData`. Pass the call's decisions to `take` in order."""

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
        if decision.reason is Reason.WRONG_INCARNATION or resolutions.is_redundant_resolution(self, decision):
            return False  # meant for another call with this id, or a repeated report that the call is undone
        if decision.opens_call:
            self._apply_opening(decision, event)
        elif decision.event is EventType.RESULT:
            self._apply_result(decision, event)
        elif decision.event is EventType.COMPENSATION:
            self._apply_undo_outcome(decision, event)
        elif decision.verdict is Verdict.FENCE:
            self._apply_timeout(decision)
        if decision.dispatch is not None:
            self._apply_dispatch(decision, decision.dispatch)
        if decision.is_lost_outcome:
            self.given_up_at_ms = decision.input.timestamp_ms
            self.given_up_by = self.given_up_why = GiveUpCause.RESTORE.value
        # `state` changes last, so the methods above see the state before this decision.
        return self._transition_to(self._next_state(decision), decision.input.timestamp_ms)

    def take_tool_call(self, call: ToolCall) -> None:
        """Apply the ToolCall event's metadata. `take` does this if given the event; otherwise call this first."""
        rollback_position = relations.parse_undo_order(call.labels)
        self.labels = call.labels
        # Normally the dispatch repeats these. A call that was undecided at a recovery point has none.
        self.idempotency_key = self.idempotency_key or call.idempotency_key
        self.timeout_ms = call.timeout_ms
        if self.KEEPS_BODIES:
            self.arguments = self.arguments or call.arguments
        self.tenant = parse_tenant(call.arguments)
        # The undos of a group run one at a time, so the rest wait for this one.
        self.holds_up_others = rollback_position is not None and bool(rollback_position.group)
        # Only calls from the agent library declare whether they have an undo. Assume that all others do.
        self.has_undo = not (failed_undos.is_from_agent_library(call) and failed_undos.has_no_undo(call))
        self.is_finishing |= finishing.uses_forward_recovery(call.labels)

    def _copy_protocol_state(self, decision: Decision) -> None:
        if decision.live_epoch != self.live_epoch:
            self.closed_by = None  # a new attempt reopens the call
        self.seq = decision.seq
        self.incarnation = decision.incarnation
        self.tool = decision.tool or self.tool
        self.status = decision.status
        self.live_epoch = decision.live_epoch
        self.unsettled = decision.unsettled
        if decision.verdict is Verdict.COMMIT:
            # Old processors discard the arguments at this point, which rules out a later undo.
            self.lost_arguments = self.has_arguments and late_effects.drops_arguments_on_commit(decision)

    def _apply_opening(self, decision: Decision, event: Event | None) -> None:
        self.opened_at_ms = decision.input.timestamp_ms
        self.is_finishing |= finishing.opens_with_forward_recovery(decision)
        if isinstance(event, ToolCall):
            self.take_tool_call(event)
            self.idempotency_key = event.idempotency_key or f"{self.call_id}@{self.incarnation}"

    def _apply_result(self, decision: Decision, event: Event | None) -> None:
        if decision.reason is Reason.OVERSIZED:
            self.given_up_why = self.given_up_why or ReasonCode.RESULT_TOO_LARGE.value
        if decision.orphaned_effect:
            late_effects.mark_reported_if_no_undo_follows(self, decision)
        if not self._adds_information(decision):
            return
        payload = event.payload if isinstance(event, Result) else decision.payload
        self.tool_outcome = decision.outcome
        self.answered_at_ms = decision.input.timestamp_ms
        self.tool_error = None
        self.did_not_start = False
        if self.KEEPS_BODIES:
            self.answer = payload or self.answer
        if decision.outcome is Outcome.UNKNOWN:
            self.tool_error = _describe_error(decision)
        elif decision.outcome is Outcome.FAILURE:
            self.tool_error = _describe_definite_failure(payload)
            self.did_not_start = parse_no_effect_reason(payload).kind is NoEffectKind.NOT_STARTED
        else:
            self.answer_source = finishing.parse_result_source(decision)  # None if the tool answered in time
            self.is_resent = finishing.is_resent(decision)
            self.is_finished |= self.answer_source is not None and decision.verdict is Verdict.COMMIT

    def _adds_information(self, result: Decision) -> bool:
        if result.outcome is Outcome.UNKNOWN and self.tool_outcome is Outcome.SUCCESS:
            return False
        if result.verdict is not Verdict.REJECT or result.orphaned_effect:
            return True
        # Any other late answer, such as a failure, is still better than having no definite outcome.
        return result.reason is Reason.STALE_EPOCH and not self.is_answered

    def _apply_timeout(self, decision: Decision) -> None:
        """Stop finishing if the call was cancelled, by its caller or an operator. A missed deadline changes nothing.

        Two kinds of Timeout, marked in their event ids, only serve to start a new epoch. An operator sends one before
        resolving the call by hand, and the agent sends one (LATE_RESULT) so that it can accept a late answer.
        """
        is_deliberate = decision.cause in (Cause.CANCELLED, Cause.OPERATOR)
        if is_deliberate and not prepares_manual_resolution(decision):
            self.is_finishing = reason_codes.parse_event_reason(decision.input.event_id).code == ReasonCode.LATE_RESULT
        if self.is_outcome_lost and is_cancellation(decision):
            self.given_up_by = _GIVE_UP_CAUSES[decision.cause].value

    def _apply_undo_outcome(self, decision: Decision, event: Event | None) -> None:
        is_accepted = decision.verdict is not Verdict.REJECT
        if decision.outcome is Outcome.OK:
            if is_accepted or decision.reason is Reason.DOUBLE_COMPENSATION:  # a second undo has run all the same
                resolutions.record_resolution(self, decision)  # sets `closed_by`: undo, operator or agent
        elif is_accepted or decision.reason is Reason.STALE_EPOCH:  # an earlier attempt that failed late
            self._apply_undo_failure(decision, event.payload if isinstance(event, Compensation) else None)

    def _apply_undo_failure(self, decision: Decision, payload: bytes | None) -> None:
        failure = failed_undos.classify_undo_failure(reason_codes.parse_event_reason(decision.input.event_id), payload)
        self.is_finishing = False
        self.has_undo = failure is not UndoFailure.NO_UNDO
        if self.has_undo:
            self.undo_failure = failure
            self.undo_failures += 1
            self.undo_failed_at_ms = decision.input.timestamp_ms
            self.undo_error = _describe_error(decision) or _describe_definite_failure(payload) or self.undo_error

    def _apply_dispatch(self, decision: Decision, dispatch: Dispatch) -> None:
        """Record the processor's command to run the tool or its undo. With the first undo, the call is given up."""
        self.tool = dispatch.tool
        self.timeout_ms = dispatch.timeout_ms
        self.idempotency_key = dispatch.call_idempotency_key or dispatch.idempotency_key
        self.has_arguments = dispatch.arguments is not None
        self.tenant = self.tenant or parse_tenant(dispatch.arguments)
        if self.KEEPS_BODIES:
            self._store_arguments_and_answer(dispatch)
        if dispatch.action is not Action.COMPENSATE:
            return
        self.is_reported = False  # this undo covers every effect so far
        self.given_up_why = self.given_up_why or _describe_cause_for_model(decision)
        if dispatch.attempt == 1 and decision.verdict is Verdict.FENCE and not self.is_outcome_lost:
            self.given_up_at_ms = decision.input.timestamp_ms
            self.given_up_by = _GIVE_UP_CAUSES.get(decision.cause, GiveUpCause.OPERATOR).value

    def _store_arguments_and_answer(self, dispatch: Dispatch) -> None:
        self.arguments = self.arguments or dispatch.arguments
        newest_answer = dispatch.evidence  # an undo is told what the tool answered
        if self.answer_source is not None:  # finishing got the answer
            self.answer = newest_answer or self.answer  # the stored one may be an earlier attempt's error
        else:
            self.answer = self.answer or newest_answer

    def _next_state(self, decision: Decision) -> State | None:
        """Return the new state, or None to leave it unchanged.

        `state_after` sees only one decision. The three cases below also depend on the earlier ones.
        """
        state = state_after(decision)
        if state is None and self.state is State.KEPT and decision.reason is Reason.DOUBLE_COMPENSATION:
            state = State.UNDONE  # an undo was already running when the call was kept
        if state in (State.UNDONE, State.KEPT) and self.is_reported:
            return State.NEEDS_A_PERSON  # the tool answered after this undo was dispatched, so its effect may remain
        if self.is_finishing and state is State.BEING_UNDONE:
            return State.RUNNING
        return state

    def _transition_to(self, state: State | None, at_ms: int) -> bool:
        if state is None or (state is self.state and self.has_state):  # the first RUNNING counts as a change
            return False
        if state is State.NEEDS_A_PERSON:
            self.has_needed_a_person = True
        elif state.is_open and not self.state.is_open:
            self.has_needed_a_person = False  # an orphaned effect has reopened the call
        self.state = state
        self.changed_at_ms = at_ms
        self.has_state = True
        return True


def _describe_cause_for_model(decision: Decision) -> str:
    if decision.cause is not None:
        return _CAUSE_TEXTS_FOR_MODEL.get(decision.cause, "unknown")
    return reason_codes.parse_safe_reason_code(decision.input.event_id) or "unknown"


def _describe_error(decision: Decision) -> str | None:
    """Format the error that the sender encoded in the event id."""
    reason_code, detail = reason_codes.parse_event_reason(decision.input.event_id)
    if reason_code == ReasonCode.RESULT_TOO_LARGE:
        return "its answer is too large for the log"
    if reason_code == ReasonCode.NOT_UNDONE:  # the detail is the whole message
        return detail or None
    kind = reason_code.removeprefix(reason_codes.ERROR_PREFIX)
    if reason_code in (ReasonCode.NESTED_NO_UNDO, ReasonCode.STATE_CHANGED):
        kind = ReasonCode.REFUSED
    return ": ".join(filter(None, (reason_codes.sanitize_detail(kind), detail))) or None


def _describe_definite_failure(payload: bytes | None) -> str | None:
    """Format the payload in which a sender explains why its attempt had no effect."""
    if not payload:
        return None
    reason = parse_no_effect_reason(payload)
    if reason.kind is NoEffectKind.NOT_STARTED:
        return NOT_STARTED
    if reason.kind is NoEffectKind.INPUT_REQUIRED:
        return "it asked a question first"
    if reason.kind is NoEffectKind.DUPLICATE:
        return reason_codes.sanitize_detail(f"it got the answer of {reason.text}")
    return reason_codes.sanitize_detail(reason.text)
