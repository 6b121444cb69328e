"""Work out a tool call's user-facing state from the log, for commands, reports and alerts.

The log holds the processor's *decision* on each event about a call. A timeout starts a new *epoch*, after which the
results of older epochs are rejected. A rejected result can still matter to a user, as this booking shows:

    event                     verdict                  applied by            state afterwards
    ToolCall                  OPEN                     _apply_opening        RUNNING
    Timeout                   FENCE, dispatches undo   _apply_dispatch       BEING_UNDONE
    Result SUCCESS, too late  REJECT                   _apply_result         BEING_UNDONE
    Compensation OK           COMMIT                   _apply_compensation   UNDONE

For each decision, `apply` first updates the detail fields, which `CallData` declares, and then `state`. So the
`_apply_*` methods still see the previous state.

A tool can opt for *finishing*: after a timeout, the agent tries to obtain the result instead of running the undo. Such
a call stays RUNNING while `is_finishing`. If that succeeds, it `is_finished` and ends as KEPT.

An effect that appears after the call was closed, and gets no undo, is only *reported*: the call NEEDS_A_PERSON.

Every decision repeats the call's status and current epoch, so a view may start anywhere or skip decisions. Its state is
correct again after the next change, and only the details from the skipped decisions are missing.
"""

from collections.abc import Iterable
from typing import Self

from epochfence.protocol.conventions import failed_undos, finishing, reason_codes, relations, resolutions
from epochfence.protocol.conventions.failed_undos import UndoFailure
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.resolutions import Closer, parse_resolution
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.vocabulary import Action, Cause, CommittedBy, EventType, Outcome, Reason, Status, Verdict
from epochfence.stories.call_data import CallData
from epochfence.stories.states import State, state_after

NOT_STARTED = "it did not start"
_GIVE_UP_SOURCE_BY_CAUSE = {
    None: "error",
    Cause.DEADLINE: "timeout",
    Cause.WATCHDOG: "watchdog",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}
_GIVE_UP_REASON_BY_CAUSE = {
    Cause.DEADLINE: "deadline",
    Cause.WATCHDOG: "deadline: the watchdog asked",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}


class CallView(CallData):
    """The state of one call. Pass its decisions to `apply` in order."""

    __slots__ = ()

    @classmethod
    def from_decisions(cls, call_id: str, decisions: Iterable[Decision]) -> Self:
        """Build a view from the decisions about one incarnation (one use of the call id)."""
        view = cls(call_id)
        for decision in decisions:
            view.apply(decision)
        return view

    def apply(self, decision: Decision, event: Event | None = None) -> bool:
        """Apply the next decision, with its input event if available. Return whether `state` changed."""
        if decision.status is None:  # not about an existing call
            return False
        self._copy_protocol_state(decision)
        if decision.reason is Reason.WRONG_INCARNATION or self._is_redundant_ok(decision):
            return False
        if decision.verdict is Verdict.OPEN:
            self._apply_opening(decision, event)
        elif decision.event is EventType.RESULT:
            self._apply_result(decision, event)
        elif decision.event is EventType.COMPENSATION:
            self._apply_compensation(decision, event)
        elif decision.verdict is Verdict.FENCE:
            self._apply_timeout(decision)
        if decision.dispatch is not None:
            self._apply_dispatch(decision, decision.dispatch)
        return self._transition_to(self._next_state(decision), decision.input.timestamp_ms)

    def apply_tool_call(self, call: ToolCall) -> None:
        """Apply the ToolCall event's metadata. `apply` does this if given the event; otherwise call this first."""
        order = relations.parse_undo_order(call.labels)
        self.labels = call.labels
        self.blocks_other_undos = order is not None and bool(order.group)  # its undo is part of a sequence
        self.has_undo = not (failed_undos.is_opened_by_fence(call) and failed_undos.has_no_undo(call))
        self.uses_forward_recovery |= finishing.uses_forward_recovery(call.labels)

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
            self.lost_arguments = self.has_arguments and _legacy_drops_arguments(decision)

    def _apply_opening(self, decision: Decision, event: Event | None) -> None:
        self.opened_at_ms = decision.input.timestamp_ms
        self.uses_forward_recovery |= finishing.opens_with_forward_recovery(decision)
        if isinstance(event, ToolCall):
            self.apply_tool_call(event)

    def _apply_timeout(self, decision: Decision) -> None:
        """Update `is_finishing`. Clients also send Timeouts to cancel a call or to request a new epoch."""
        if decision.cause not in (Cause.CANCELLED, Cause.OPERATOR):
            return  # finishing continues past a deadline
        if resolutions.opens_operator_epoch(decision):
            return  # it only prepares for an operator's OK, which follows
        # The agent requests an epoch to resume finishing when a late result arrives. Anyone else wants the undo.
        self.uses_forward_recovery = (
            reason_codes.parse_event_reason(decision.input.event_id).code == ReasonCode.LATE_RESULT
        )

    def _apply_dispatch(self, decision: Decision, dispatch: Dispatch) -> None:
        """Record the processor's command to run the tool or its undo. With the first undo, the call is given up."""
        self.tool = dispatch.tool
        self.timeout_ms = dispatch.timeout_ms
        self.idempotency_key = dispatch.call_idempotency_key or dispatch.idempotency_key
        self.has_arguments = dispatch.arguments is not None
        if self.KEEPS_BODIES:
            self._store_bodies(dispatch)
        if dispatch.action is not Action.COMPENSATE:
            return
        self.has_unhandled_effect = False  # this undo covers any effect from `_apply_reported_effect`
        self.abort_reason = self.abort_reason or _describe_give_up(decision)
        if dispatch.attempt == 1 and decision.verdict is Verdict.FENCE:
            self.aborted_at_ms = decision.input.timestamp_ms
            self.abort_cause = _GIVE_UP_SOURCE_BY_CAUSE.get(decision.cause, "operator")

    def _store_bodies(self, dispatch: Dispatch) -> None:
        self.arguments = self.arguments or dispatch.arguments
        newest_result = dispatch.evidence
        was_recovered_by_finishing = self.recovery_source is not None
        if was_recovered_by_finishing:
            self.answer = newest_result or self.answer  # the stored one may be an earlier attempt's error
        else:
            self.answer = self.answer or newest_result

    # ---- tool results ------------------------------------------------------------------------------------------------

    def _apply_result(self, decision: Decision, event: Event | None) -> None:
        if decision.reason is Reason.OVERSIZED:
            self.abort_reason = self.abort_reason or ReasonCode.RESULT_TOO_LARGE.value
        is_effect_after_commit = decision.orphaned_effect and decision.status is Status.COMMITTED
        if is_effect_after_commit and decision.dispatch is None:
            self._apply_reported_effect(decision)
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
            self.tool_error = _describe_refusal(payload)
            self.did_not_start = parse_no_effect_reason(payload).kind is NoEffectKind.NOT_STARTED
        else:
            self.recovery_source = finishing.parse_finished_by(decision)
            self.is_resent = finishing.is_resent(decision)
            self.is_recovered |= self.recovery_source is not None and decision.verdict is Verdict.COMMIT

    def _adds_information(self, result: Decision) -> bool:
        if result.outcome is Outcome.UNKNOWN and self.tool_outcome is Outcome.SUCCESS:
            return False
        if result.verdict is not Verdict.REJECT:
            return True
        if result.orphaned_effect:
            return True  # the result was rejected, but the tool may have changed something all the same
        # Any other late result, such as a failure, is still better than having no definite outcome.
        return result.reason is Reason.STALE_EPOCH and not self.has_definite_outcome

    def _apply_reported_effect(self, decision: Decision) -> None:
        """Record an effect that the tool reported after the call was closed, and for which no undo was dispatched.

        For example, a slow booking goes through after its undo has found nothing to cancel. Either the call has used up
        its epochs, or it was opened with `orphans = REPORT`, which leaves such effects to an operator.
        """
        self.has_unhandled_effect = True
        is_out_of_epochs = decision.unsettled  # the effect awaits an undo, so only the epoch limit prevented a dispatch
        if is_out_of_epochs:
            return
        self.unhandled_effect_epoch = decision.live_epoch
        self.needs_manual_undo = self.lost_arguments or _legacy_drops_arguments(decision)  # must be undone by hand
        if decision.outcome is Outcome.SUCCESS and decision.committed_by is CommittedBy.COMPENSATION:
            self.succeeded_after_undo = True  # the tool succeeded after its undo

    # ---- undo results ------------------------------------------------------------------------------------------------
    # A given-up call is closed by a Compensation event with the outcome OK, which has three possible senders:
    #
    #     Closer.UNDO    the undo function, which has removed the effect
    #     Closer.PERSON  an operator, who has removed the effect by hand or chosen to keep it
    #     Closer.AGENT   the agent, which has finished the call and keeps the effect
    #
    # They can race. The processor accepts the first OK and rejects the second, but the second sender has still acted.
    # So `_is_redundant_ok` says whether to ignore a rejected OK, and `_closes_call` whether it also sets `closed_by`.

    def _is_redundant_ok(self, decision: Decision) -> bool:
        """Return whether this is a rejected OK that should not change the view.

        - An undo's OK matters if the call was kept, because the effect is now gone after all. It is ignored only if an
          operator has already undone the call, whose name and note it would erase.
        - An operator's OK is ignored, so that the first of two operators wins, unless it confirms the undo function's.
        """
        if decision.outcome is not Outcome.OK or decision.verdict is not Verdict.REJECT:
            return False
        if not resolutions.is_sent_by_operator(decision):
            return self.state is State.UNDONE and self.closed_by is Closer.PERSON
        # An operator's rejected OK parses as PERSON only if it says "undone by hand". A rejected "keep" parses as UNDO.
        confirms_undo = self.closed_by is Closer.UNDO and parse_resolution(decision).closed_by is Closer.PERSON
        return not confirms_undo

    def _apply_compensation(self, decision: Decision, event: Event | None) -> None:
        is_accepted = decision.verdict is not Verdict.REJECT
        if decision.outcome is Outcome.OK:
            if is_accepted or decision.reason is Reason.DOUBLE_COMPENSATION:
                self._apply_ok(decision)
        elif is_accepted or decision.reason is Reason.STALE_EPOCH:
            self._apply_undo_failure(decision, event.payload if isinstance(event, Compensation) else None)

    def _apply_ok(self, decision: Decision) -> None:
        resolution = parse_resolution(decision)
        self.operator_name = resolution.operator_name or None
        self.note = resolution.note or None
        if self._closes_call(decision, resolution.closed_by):
            self.closed_by = resolution.closed_by
        is_sent_by_agent = resolution.closed_by is Closer.AGENT
        self.uses_forward_recovery = self.uses_forward_recovery and is_sent_by_agent
        self.is_recovered = is_sent_by_agent
        self.kept_answer_seq = finishing.parse_kept_result_seq(decision)
        if self._covers_reported_effect(decision):
            self.unhandled_effect_epoch = None

    def _closes_call(self, ok: Decision, sender: Closer) -> bool:
        """An OK that lost the race still counts if an operator confirms an undo, or an undo removes a kept effect."""
        if ok.verdict is not Verdict.REJECT:
            return True
        return ok.epoch == ok.live_epoch and (sender is Closer.PERSON or self.state is State.KEPT)

    def _covers_reported_effect(self, ok: Decision) -> bool:
        """An undo from before the report does not count, since it may have run before the effect existed."""
        is_accepted_after_commit = ok.verdict is Verdict.SETTLE
        is_after_report = self.unhandled_effect_epoch is not None and ok.live_epoch > self.unhandled_effect_epoch
        return is_accepted_after_commit and is_after_report

    def _apply_undo_failure(self, decision: Decision, payload: bytes | None) -> None:
        failure = failed_undos.classify_undo_failure(reason_codes.parse_event_reason(decision.input.event_id), payload)
        self.uses_forward_recovery = False
        self.has_undo = failure is not UndoFailure.NO_UNDO
        if self.has_undo:
            self.undo_failure = failure
            self.undo_failures += 1
            self.undo_failed_at_ms = decision.input.timestamp_ms
            self.undo_error = _describe_error(decision) or _describe_refusal(payload) or self.undo_error

    # ---- state transitions -------------------------------------------------------------------------------------------

    def _next_state(self, decision: Decision) -> State | None:
        """Return `state_after(decision)`, corrected in the three cases that depend on earlier decisions."""
        state = state_after(decision)
        if state is None and self.state is State.KEPT and decision.reason is Reason.DOUBLE_COMPENSATION:
            state = State.UNDONE  # an undo was already running when the call was kept
        if self.has_unhandled_effect and state in (State.UNDONE, State.KEPT):
            return State.NEEDS_A_PERSON  # this undo was dispatched before the effect was reported
        if self.uses_forward_recovery and state is State.BEING_UNDONE:
            return State.RUNNING  # the agent defers the undo while it is finishing the call
        return state

    def _transition_to(self, state: State | None, at_ms: int) -> bool:
        if state is None or (state is self.state and self.has_state):
            return False
        if state is State.NEEDS_A_PERSON:
            self.was_escalated = True
        elif state.is_open and not self.state.is_open:
            self.was_escalated = False
        self.state = state
        self.changed_at_ms = at_ms
        self.has_state = True
        return True

    # Released names.
    of = from_decisions
    take = apply
    take_tool_call = apply_tool_call


def _describe_give_up(decision: Decision) -> str:
    if decision.cause is not None:
        return _GIVE_UP_REASON_BY_CAUSE.get(decision.cause, "unknown")
    return reason_codes.parse_safe_reason_code(decision.input.event_id) or "unknown"


def _describe_error(decision: Decision) -> str | None:
    """Format the error that the sender encoded in the event id."""
    reason_code, detail = reason_codes.parse_event_reason(decision.input.event_id)
    if reason_code == ReasonCode.RESULT_TOO_LARGE:
        return "its answer is too large for the log"
    if reason_code == ReasonCode.NOT_UNDONE:
        return detail or None
    kind = reason_code.removeprefix(reason_codes.ERROR_PREFIX)
    if reason_code == ReasonCode.NESTED_NO_UNDO:
        kind = ReasonCode.REFUSED
    return ": ".join(filter(None, (reason_codes.sanitize_detail(kind), detail))) or None


def _describe_refusal(payload: bytes | None) -> str | None:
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


def _legacy_drops_arguments(decision: Decision) -> bool:
    """Rules version 1 drops a call's arguments on commit, so it cannot dispatch an undo for a later effect."""
    return decision.rules_version == 1
