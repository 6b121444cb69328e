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

An aborted call is closed by a Compensation with the outcome OK. It comes from the undo function, from an operator
(`Closer.PERSON`) who removed the effect by hand or keeps it, or from the agent, which keeps a late success.

These senders can race. The processor accepts the first OK and rejects the second, but the second sender has still
acted, so its OK may count here:

    first OK         second OK        the call is shown as
    keep             undo function    undone, because the effect is gone after all
    undo function    undone by hand   undone, with the operator's name and note
    undone by hand   any              unchanged, which preserves the first operator's name and note
    keep             undone by hand   unchanged
    any              operator's keep  unchanged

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
from epochfence.stories.call_data import AbortCause, CallData
from epochfence.stories.states import State, state_after

NOT_STARTED = "it did not start"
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
    """The state of one call. Pass its decisions to `take` in order.

    Of the inherited public fields, `answer` is the tool's result payload, `given_up_*` describe the abort, and
    `is_finishing` means that forward recovery is on. `is_reported` marks a late effect that no undo covers yet.
    """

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
        if decision.reason is Reason.WRONG_INCARNATION or self._is_redundant_ok(decision):
            return False  # meant for another call with this id, or a repeated report that the call is undone
        if decision.verdict is Verdict.OPEN:
            self._apply_opening(decision, event)
        elif decision.event is EventType.RESULT:
            self._apply_result(decision, event)
        elif decision.event is EventType.COMPENSATION:
            self._apply_compensation(decision, event)
        elif decision.verdict is Verdict.FENCE and _is_request_to_recover_or_undo(decision):
            # The agent resumes forward recovery when a late result arrives. Any other sender wants the undo.
            reason = reason_codes.parse_event_reason(decision.input.event_id)
            self.is_finishing = reason.code == ReasonCode.LATE_RESULT
        if decision.dispatch is not None:
            self._apply_dispatch(decision, decision.dispatch)
        # `state` changes last, so the methods above see the state before this decision.
        return self._transition_to(self._next_state(decision), decision.input.timestamp_ms)

    def take_tool_call(self, call: ToolCall) -> None:
        """Apply the ToolCall event's metadata. `take` does this if given the event; otherwise call this first."""
        order = relations.parse_undo_order(call.labels)
        self.labels = call.labels
        self.holds_up_others = order is not None and bool(order.group)  # its undo is part of a sequence
        # Only calls from the agent library declare whether they have an undo. Assume that all others do.
        self.has_undo = not (failed_undos.is_from_agent_library(call) and failed_undos.has_no_undo(call))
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
            self.lost_arguments = self.has_arguments and _drops_arguments_on_commit(decision)

    def _apply_opening(self, decision: Decision, event: Event | None) -> None:
        self.opened_at_ms = decision.input.timestamp_ms
        self.is_finishing |= finishing.opens_with_forward_recovery(decision)
        if isinstance(event, ToolCall):
            self.take_tool_call(event)

    def _apply_result(self, decision: Decision, event: Event | None) -> None:
        if decision.reason is Reason.OVERSIZED:
            self.given_up_why = self.given_up_why or ReasonCode.RESULT_TOO_LARGE.value
        is_effect_after_commit = decision.orphaned_effect and decision.status is Status.COMMITTED
        if is_effect_after_commit and decision.dispatch is None:
            self._apply_unhandled_effect(decision)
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
            # If the agent recovered this success after a timeout, e.g. by retrying, the decision says how.
            self.answer_source = finishing.parse_result_source(decision)
            self.is_resent = finishing.is_resent(decision)
            self.is_finished |= self.answer_source is not None and decision.verdict is Verdict.COMMIT

    def _adds_information(self, result: Decision) -> bool:
        if result.outcome is Outcome.UNKNOWN and self.tool_outcome is Outcome.SUCCESS:
            return False
        if result.verdict is not Verdict.REJECT:
            return True
        if result.orphaned_effect:
            return True  # the result was rejected, but the tool may have changed something all the same
        # Any other late result, such as a failure, is still better than having no definite outcome.
        return result.reason is Reason.STALE_EPOCH and not self.is_answered

    def _apply_unhandled_effect(self, decision: Decision) -> None:
        """Record an effect that the tool reported after the call was closed, and for which no undo was dispatched.

        For example, a slow booking goes through after its undo has found nothing to cancel. Either the call has used up
        its undo attempts (epochs), or it was opened with `orphans = REPORT`, which leaves such effects to an operator.
        """
        self.is_reported = True
        is_out_of_epochs = decision.unsettled  # the effect awaits an undo, so only the epoch limit prevented a dispatch
        if is_out_of_epochs:
            return
        self.reported_in_epoch = decision.live_epoch
        self.is_only_flagged = self.lost_arguments or _drops_arguments_on_commit(decision)  # no undo is possible
        if decision.outcome is Outcome.SUCCESS and decision.committed_by is CommittedBy.COMPENSATION:
            self.was_not_final = True  # the undo should have prevented this later success

    def _is_redundant_ok(self, decision: Decision) -> bool:
        if decision.outcome is not Outcome.OK or decision.verdict is not Verdict.REJECT:
            return False
        if not resolutions.is_sent_by_operator(decision):
            return self.state is State.UNDONE and self.closed_by is Closer.PERSON
        is_undone_by_hand = parse_resolution(decision).closed_by is Closer.PERSON  # never true of a rejected keep
        confirms_undo = self.closed_by is Closer.UNDO and is_undone_by_hand
        return not confirms_undo

    def _apply_compensation(self, decision: Decision, event: Event | None) -> None:
        is_accepted = decision.verdict is not Verdict.REJECT
        if decision.outcome is Outcome.OK:
            if is_accepted or decision.reason is Reason.DOUBLE_COMPENSATION:  # the second OK of a race
                self._apply_ok(decision)
        elif is_accepted or decision.reason is Reason.STALE_EPOCH:  # an earlier attempt that failed late
            self._apply_undo_failure(decision, event.payload if isinstance(event, Compensation) else None)

    def _apply_ok(self, decision: Decision) -> None:
        resolution = parse_resolution(decision)
        self.resolved_by = resolution.operator_name or None
        self.note = resolution.note or None
        if self._should_credit_sender(decision, resolution.closed_by):
            self.closed_by = resolution.closed_by
        is_sent_by_agent = resolution.closed_by is Closer.FENCE
        self.is_finishing = self.is_finishing and is_sent_by_agent
        self.is_finished = is_sent_by_agent  # forward recovery obtained the result
        self.kept_answer_seq = finishing.parse_kept_result_seq(decision)
        if self._covers_unhandled_effect(decision):
            self.reported_in_epoch = None

    def _should_credit_sender(self, ok: Decision, sender: Closer) -> bool:
        """An OK that lost the race still counts if an operator confirms an undo, or an undo removes a kept effect."""
        if ok.verdict is not Verdict.REJECT:
            return True
        return ok.epoch == ok.live_epoch and (sender is Closer.PERSON or self.state is State.KEPT)

    def _covers_unhandled_effect(self, ok: Decision) -> bool:
        """Return whether the undo was dispatched after a late effect became known. An earlier one may miss it."""
        is_accepted_after_commit = ok.verdict is Verdict.SETTLE
        is_later_attempt = self.reported_in_epoch is not None and ok.live_epoch > self.reported_in_epoch
        return is_accepted_after_commit and is_later_attempt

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
        newest_result = dispatch.evidence  # the tool's result payload, which is passed on to the undo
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


def _drops_arguments_on_commit(decision: Decision) -> bool:
    """Rules version 1 drops a call's arguments on commit, so it cannot dispatch an undo for a later effect."""
    return decision.rules_version == 1


def _describe_error(decision: Decision) -> str | None:
    """Format the error that the sender encoded in the event id."""
    reason_code, detail = reason_codes.parse_event_reason(decision.input.event_id)
    if reason_code == ReasonCode.RESULT_TOO_LARGE:
        return "its answer is too large for the log"
    if reason_code == ReasonCode.NOT_UNDONE:  # the detail is the whole message
        return detail or None
    kind = reason_code.removeprefix(reason_codes.ERROR_PREFIX)
    if reason_code == ReasonCode.NESTED_NO_UNDO:  # a nested call has no undo, so the parent's undo cannot proceed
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
