"""Folds the processor's decisions about one call into its `CallView`. This implements `CallView.take`.

For example, a booking opens (RUNNING), times out (BEING_UNDONE), and its undo sends an OK (UNDONE). An OK is the
Compensation event that closes a call. An operator can send one too, as can a fence that "finishes" the call with its
late result. Both may keep the effect (KEPT). In field names, "answer" is the tool's result and "given up" is aborted.

Every decision repeats the call's status and live epoch, so a view may start anywhere or skip decisions. Its state is
correct again after the next change, and only the details from the skipped decisions are missing.
"""

from typing import TYPE_CHECKING

from epochfence.protocol.conventions import failed_undos, finishing, reason_codes, relations, resolutions
from epochfence.protocol.conventions.failed_undos import UndoFailure
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.conventions.resolutions import Closer, parse_resolution
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.vocabulary import Action, Cause, CommittedBy, EventType, Outcome, Reason, Status, Verdict
from epochfence.stories.states import State, state_after

if TYPE_CHECKING:
    from epochfence.stories.call_view import CallView

_ABORT_SOURCE_BY_CAUSE = {
    None: "error",
    Cause.DEADLINE: "timeout",
    Cause.WATCHDOG: "watchdog",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}
_ABORT_REASON_BY_CAUSE = {
    Cause.DEADLINE: "deadline",
    Cause.WATCHDOG: "deadline: the watchdog asked",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}


def apply_decision(view: "CallView", decision: Decision, event: Event | None) -> bool:
    """Apply the next decision, with its input event if available. Return whether `state` changed."""
    if decision.status is None:
        return False
    _copy_protocol_state(view, decision)
    if decision.reason is Reason.WRONG_INCARNATION or _is_redundant_ok(view, decision):
        return False
    if decision.verdict is Verdict.OPEN:
        _apply_opening(view, decision, event)
    elif decision.event is EventType.RESULT:
        _apply_result(view, decision, event)
    elif decision.event is EventType.COMPENSATION:
        _apply_compensation(view, decision, event)
    elif decision.verdict is Verdict.FENCE:
        _apply_timeout(view, decision)
    if decision.dispatch is not None:
        _apply_dispatch(view, decision, decision.dispatch)
    return _transition_to(view, _next_state(view, decision), decision.input.timestamp_ms)


def apply_tool_call(view: "CallView", call: ToolCall) -> None:
    order = relations.parse_undo_order(call.labels)
    view.labels = call.labels
    view.holds_up_others = order is not None and bool(order.group)
    view.has_undo = not (failed_undos.is_opened_by_fence(call) and failed_undos.has_no_undo(call))
    view.is_finishing |= finishing.is_finishing(call.labels)


def _copy_protocol_state(view: "CallView", decision: Decision) -> None:
    if decision.live_epoch != view.live_epoch:
        view.closed_by = None
    view.seq = decision.seq
    view.incarnation = decision.incarnation
    view.tool = decision.tool or view.tool
    view.status = decision.status
    view.live_epoch = decision.live_epoch
    view.unsettled = decision.unsettled
    if decision.verdict is Verdict.COMMIT:
        view.lost_arguments = view.has_arguments and decision.rules_version == 1


def _apply_opening(view: "CallView", decision: Decision, event: Event | None) -> None:
    view.opened_at_ms = decision.input.timestamp_ms
    view.is_finishing |= finishing.opens_finishing_call(decision)
    if isinstance(event, ToolCall):
        view.take_tool_call(event)


def _apply_timeout(view: "CallView", decision: Decision) -> None:
    if decision.cause not in (Cause.CANCELLED, Cause.OPERATOR) or resolutions.opens_operator_epoch(decision):
        return
    view.is_finishing = reason_codes.parse_event_reason(decision.input.event_id).code == ReasonCode.LATE_RESULT


def _apply_dispatch(view: "CallView", decision: Decision, dispatch: Dispatch) -> None:
    view.tool = dispatch.tool
    view.timeout_ms = dispatch.timeout_ms
    view.idempotency_key = dispatch.call_idempotency_key or dispatch.idempotency_key
    view.has_arguments = dispatch.arguments is not None
    if view.KEEPS_BODIES:
        _store_bodies(view, dispatch)
    if dispatch.action is not Action.COMPENSATE:
        return
    view.is_reported = False
    view.given_up_why = view.given_up_why or _describe_abort(decision)
    if dispatch.attempt == 1 and decision.verdict is Verdict.FENCE:
        view.given_up_at_ms = decision.input.timestamp_ms
        view.given_up_by = _ABORT_SOURCE_BY_CAUSE.get(decision.cause, "operator")


def _store_bodies(view: "CallView", dispatch: Dispatch) -> None:
    view.arguments = view.arguments or dispatch.arguments
    if view.answer_source is None:
        view.answer = view.answer or dispatch.evidence
    else:  # prefer the newer payload: the stored one may be an earlier attempt's error
        view.answer = dispatch.evidence or view.answer


# ---- tool results ----------------------------------------------------------------------------------------------------


def _apply_result(view: "CallView", decision: Decision, event: Event | None) -> None:
    if decision.reason is Reason.OVERSIZED:
        view.given_up_why = view.given_up_why or ReasonCode.RESULT_TOO_LARGE.value
    if decision.orphaned_effect and decision.status is Status.COMMITTED and decision.dispatch is None:
        _apply_reported_effect(view, decision)
    if not _adds_information(view, decision):
        return
    payload = event.payload if isinstance(event, Result) else decision.payload
    view.tool_outcome = decision.outcome
    view.answered_at_ms = decision.input.timestamp_ms
    view.tool_error = None
    view.did_not_start = False
    if view.KEEPS_BODIES:
        view.answer = payload or view.answer
    if decision.outcome is Outcome.UNKNOWN:
        view.tool_error = _describe_error(decision)
    elif decision.outcome is Outcome.FAILURE:
        view.tool_error = _describe_refusal(payload)
        view.did_not_start = parse_no_effect_reason(payload).kind is NoEffectKind.NOT_STARTED
    else:
        view.answer_source = finishing.parse_finished_by(decision)
        view.is_resent = finishing.is_resent(decision)
        view.is_finished |= view.answer_source is not None and decision.verdict is Verdict.COMMIT


def _adds_information(view: "CallView", result: Decision) -> bool:
    """Return whether this result should replace what is known about the tool's outcome."""
    if result.outcome is Outcome.UNKNOWN and view.tool_outcome is Outcome.SUCCESS:
        return False
    if result.verdict is not Verdict.REJECT or result.orphaned_effect:
        return True
    return result.reason is Reason.STALE_EPOCH and not view.is_answered


def _apply_reported_effect(view: "CallView", decision: Decision) -> None:
    """Record an effect that was reported after the commit and got no undo."""
    view.is_reported = True
    if decision.unsettled:  # the call has run out of epochs for further undos
        return
    view.reported_in_epoch = decision.live_epoch
    view.is_only_flagged = view.lost_arguments or decision.rules_version == 1
    if decision.outcome is Outcome.SUCCESS and decision.committed_by is CommittedBy.COMPENSATION:
        view.was_not_final = True


# ---- undo results ----------------------------------------------------------------------------------------------------


def _is_redundant_ok(view: "CallView", decision: Decision) -> bool:
    """Return whether this is a rejected OK that should be ignored, so that the first of two operators wins.

    A rejected OK still counts if an undo ran for a kept call, or if an operator confirms an undo.
    """
    if decision.outcome is not Outcome.OK or decision.verdict is not Verdict.REJECT:
        return False
    if not resolutions.is_sent_by_operator(decision):
        return view.state is State.UNDONE and view.closed_by is Closer.PERSON
    confirms_undo = view.closed_by is Closer.UNDO and parse_resolution(decision).closed_by is Closer.PERSON
    return not confirms_undo


def _apply_compensation(view: "CallView", decision: Decision, event: Event | None) -> None:
    is_accepted = decision.verdict is not Verdict.REJECT
    if decision.outcome is Outcome.OK:
        if is_accepted or decision.reason is Reason.DOUBLE_COMPENSATION:
            _apply_ok(view, decision)
    elif is_accepted or decision.reason is Reason.STALE_EPOCH:
        _apply_undo_failure(view, decision, event.payload if isinstance(event, Compensation) else None)


def _apply_ok(view: "CallView", decision: Decision) -> None:
    resolution = parse_resolution(decision)
    view.resolved_by = resolution.operator_name or None
    view.note = resolution.note or None
    may_override = resolution.closed_by is Closer.PERSON or view.state is State.KEPT
    if decision.verdict is not Verdict.REJECT or (may_override and decision.epoch == decision.live_epoch):
        view.closed_by = resolution.closed_by
    view.is_finishing = view.is_finishing and resolution.closed_by is Closer.FENCE
    view.is_finished = resolution.closed_by is Closer.FENCE
    view.kept_answer_seq = finishing.parse_kept_result_seq(decision)
    is_after_report = view.reported_in_epoch is not None and decision.live_epoch > view.reported_in_epoch
    if decision.verdict is Verdict.SETTLE and is_after_report:
        view.reported_in_epoch = None


def _apply_undo_failure(view: "CallView", decision: Decision, payload: bytes | None) -> None:
    failure = failed_undos.classify_undo_failure(reason_codes.parse_event_reason(decision.input.event_id), payload)
    view.is_finishing = False
    view.has_undo = failure is not UndoFailure.NO_UNDO
    if view.has_undo:
        view.undo_failure = failure
        view.undo_failures += 1
        view.undo_failed_at_ms = decision.input.timestamp_ms
        view.undo_error = _describe_error(decision) or _describe_refusal(payload) or view.undo_error


# ---- state transitions -----------------------------------------------------------------------------------------------


def _next_state(view: "CallView", decision: Decision) -> State | None:
    """Return `state_after(decision)`, corrected in the three cases that depend on earlier decisions."""
    state = state_after(decision)
    if state is None and view.state is State.KEPT and decision.reason is Reason.DOUBLE_COMPENSATION:
        state = State.UNDONE  # an undo was already running when the call was kept
    if view.is_reported and state in (State.UNDONE, State.KEPT):
        return State.NEEDS_A_PERSON  # this undo was dispatched before the effect was reported
    if view.is_finishing and state is State.BEING_UNDONE:
        return State.RUNNING  # the fence defers the undo during forward recovery
    return state


def _transition_to(view: "CallView", state: State | None, at_ms: int) -> bool:
    if state is None or (state is view.state and view.has_state):
        return False
    if state is State.NEEDS_A_PERSON:
        view.has_needed_a_person = True
    elif state.is_open and not view.state.is_open:
        view.has_needed_a_person = False
    view.state = state
    view.changed_at_ms = at_ms
    view.has_state = True
    return True


def _describe_abort(decision: Decision) -> str:
    if decision.cause is not None:
        return _ABORT_REASON_BY_CAUSE.get(decision.cause, "unknown")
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
    """Explain from a failure's payload why it had no effect."""
    if not payload:
        return None
    reason = parse_no_effect_reason(payload)
    if reason.kind is NoEffectKind.NOT_STARTED:
        return "it did not start"
    if reason.kind is NoEffectKind.INPUT_REQUIRED:
        return "it asked a question first"
    if reason.kind is NoEffectKind.DUPLICATE:
        return reason_codes.sanitize_detail(f"it got the answer of {reason.text}")
    return reason_codes.sanitize_detail(reason.text)
