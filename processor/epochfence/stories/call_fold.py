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

Every decision repeats the processor's own `status` of the call, so a fold may start anywhere or skip decisions. Its
state is correct again after the next change, and only the details from the skipped decisions are missing.
"""

from typing import Final

from epochfence.conventions import endings, relations
from epochfence.conventions.arguments import parse_tenant
from epochfence.conventions.endings import NoEffectKind, UndoFailure, parse_no_effect_reason, prepares_manual_resolution
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.vocabulary import Action, Cause, EventType, Outcome, Reason, Verdict
from epochfence.stories import late_effects, resolutions
from epochfence.stories.call_data import CallData, GiveUpCause
from epochfence.stories.progress import is_cancellation
from epochfence.stories.states import State, state_after
from epochfence.wire import event_ids
from epochfence.wire.event_ids import ReasonCode, ResultSource, is_resent, parse_result_source

NOT_STARTED: Final = "it did not start"
_GIVE_UP_CAUSES: Final = {
    None: GiveUpCause.ERROR,  # the event was no Timeout, but a Result with an unknown outcome
    Cause.DEADLINE: GiveUpCause.TIMEOUT,
    Cause.WATCHDOG: GiveUpCause.WATCHDOG,
    Cause.CANCELLED: GiveUpCause.CANCELLED,
    Cause.OPERATOR: GiveUpCause.OPERATOR,
}
_CAUSE_TEXTS_FOR_MODEL: Final = {
    Cause.DEADLINE: "deadline",
    Cause.WATCHDOG: "deadline: the watchdog asked",
    Cause.CANCELLED: "cancelled",
    Cause.OPERATOR: "operator",
}


def apply_decision(call: CallData, decision: Decision, event: Event | None) -> bool:
    """Apply the next decision, with its input event if available. Return whether `state` changed."""
    if decision.status is None:  # not about an existing call
        return False
    _copy_protocol_state(call, decision)
    if decision.reason is Reason.WRONG_INCARNATION or resolutions.is_redundant_resolution(call, decision):
        return False  # meant for another call with this id, or a repeated report that the call is undone
    if decision.opens_call:
        _apply_opening(call, decision, event)
    elif decision.event is EventType.RESULT:
        _apply_result(call, decision, event)
    elif decision.event is EventType.COMPENSATION:
        _apply_undo_outcome(call, decision, event)
    elif decision.verdict is Verdict.FENCE:
        _apply_timeout(call, decision)
    if decision.dispatch is not None:
        _apply_dispatch(call, decision, decision.dispatch)
    elif decision.starts_epoch_by_hand:
        _apply_epoch_by_hand(call, decision)
    if decision.is_lost_outcome:
        call.given_up_at_ms = decision.input.timestamp_ms
        call.given_up_by = call.given_up_why = GiveUpCause.RESTORE.value
    # `state` changes last, so the steps above see the state before this decision.
    return _transition_to(call, _next_state(call, decision), decision.input.timestamp_ms)


def apply_tool_call(call: CallData, event: ToolCall) -> None:
    rollback_position = relations.parse_undo_order(event.labels)
    call.labels = event.labels
    # Normally the dispatch repeats these. A call that was undecided at a recovery point has none.
    call.idempotency_key = call.idempotency_key or event.idempotency_key
    call.timeout_ms = event.timeout_ms
    if call.KEEPS_BODIES:
        call.arguments = call.arguments or event.arguments
    call.tenant = parse_tenant(event.arguments)
    # The undos of a group run one at a time, so the rest wait for this one.
    call.holds_up_others = rollback_position is not None and bool(rollback_position.group)
    # Only calls from the agent library declare whether they have an undo. Assume that all others do.
    call.has_undo = not (endings.is_from_agent_library(event) and endings.has_no_undo(event))
    call.is_finishing |= endings.uses_forward_recovery(event.labels)


def _copy_protocol_state(call: CallData, decision: Decision) -> None:
    if decision.live_epoch != call.live_epoch:
        call.closed_by = None  # a new attempt reopens the call
    call.seq = decision.seq
    call.incarnation = decision.incarnation
    call.tool = decision.tool or call.tool
    call.status = decision.status
    call.live_epoch = decision.live_epoch
    call.unsettled = decision.unsettled
    if decision.reported and decision.verdict is Verdict.COMMIT:  # the late result came while the undo was under way
        call.is_reported = True
        call.reported_in_epoch = decision.live_epoch
    if decision.verdict is Verdict.COMMIT:
        # Old processors discard the arguments at this point, which rules out a later undo.
        call.lost_arguments = call.has_arguments and late_effects.drops_arguments_on_commit(decision)


def _apply_opening(call: CallData, decision: Decision, event: Event | None) -> None:
    call.opened_at_ms = decision.input.timestamp_ms
    call.is_finishing |= endings.opens_with_forward_recovery(decision)
    if isinstance(event, ToolCall):
        apply_tool_call(call, event)
        call.idempotency_key = event.idempotency_key or f"{call.call_id}@{call.incarnation}"


def _apply_result(call: CallData, decision: Decision, event: Event | None) -> None:
    if decision.reason is Reason.OVERSIZED:
        call.given_up_why = call.given_up_why or ReasonCode.RESULT_TOO_LARGE.value
    if decision.orphaned_effect:
        late_effects.mark_reported_if_no_undo_follows(call, decision)
    if not _adds_information(call, decision):
        return
    payload = event.payload if isinstance(event, Result) else decision.payload
    call.tool_outcome = decision.outcome
    call.answered_at_ms = decision.input.timestamp_ms
    call.tool_error = None
    call.did_not_start = False
    if call.KEEPS_BODIES:
        call.answer = payload or call.answer
    if decision.outcome is Outcome.UNKNOWN:
        call.tool_error = _describe_error(decision)
    elif decision.outcome is Outcome.FAILURE:
        call.tool_error = _describe_definite_failure(payload)
        call.did_not_start = parse_no_effect_reason(payload).kind is NoEffectKind.NOT_STARTED
    else:
        call.answer_source = parse_result_source(decision)  # None if the tool answered in time
        reason_code, detail = event_ids.parse_event_reason(decision.input.event_id)
        if reason_code == ReasonCode.REPORTED:
            call.answer_source, call.resolved_by = ResultSource.REPORT, detail
        call.is_resent = is_resent(decision)
        call.is_finished |= call.answer_source is not None and decision.verdict is Verdict.COMMIT


def _adds_information(call: CallData, result: Decision) -> bool:
    if result.outcome is Outcome.UNKNOWN and call.tool_outcome is Outcome.SUCCESS:
        return False
    if result.verdict is not Verdict.REJECT or result.orphaned_effect:
        return True
    # Any other late answer, such as a failure, is still better than having no definite outcome.
    return result.reason is Reason.STALE_EPOCH and not call.is_answered


def _apply_timeout(call: CallData, decision: Decision) -> None:
    """Stop finishing if the call was cancelled, by its caller or an operator. A missed deadline changes nothing.

    Two kinds of Timeout, marked in their event ids, only serve to start a new epoch. An operator sends one before
    resolving the call by hand, and the agent sends one (LATE_RESULT) so that it can accept a late answer.
    """
    is_deliberate = decision.cause in (Cause.CANCELLED, Cause.OPERATOR)
    if is_deliberate and not prepares_manual_resolution(decision):
        call.is_finishing = event_ids.parse_event_reason(decision.input.event_id).code == ReasonCode.LATE_RESULT
    if call.is_outcome_lost and is_cancellation(decision):
        call.given_up_by = _GIVE_UP_CAUSES[decision.cause].value


def _apply_undo_outcome(call: CallData, decision: Decision, event: Event | None) -> None:
    is_accepted = decision.verdict is not Verdict.REJECT
    if decision.outcome is Outcome.OK:
        if is_accepted or decision.reason is Reason.DOUBLE_COMPENSATION:  # a second undo has run all the same
            resolutions.record_resolution(call, decision)  # sets `closed_by`: undo, operator or agent
    elif is_accepted or decision.reason is Reason.STALE_EPOCH:  # an earlier attempt that failed late
        _apply_undo_failure(call, decision, event.payload if isinstance(event, Compensation) else None)


def _apply_undo_failure(call: CallData, decision: Decision, payload: bytes | None) -> None:
    failure = endings.classify_undo_failure(event_ids.parse_event_reason(decision.input.event_id), payload)
    call.is_finishing = False
    call.has_undo = failure is not UndoFailure.NO_UNDO
    call.lands_until_ms = endings.parse_lands_until_ms(decision)
    if call.has_undo:
        call.undo_failure = failure
        call.undo_failures += 1
        call.undo_failed_at_ms = decision.input.timestamp_ms
        call.undo_error = _describe_error(decision) or _describe_definite_failure(payload) or call.undo_error


def _apply_dispatch(call: CallData, decision: Decision, dispatch: Dispatch) -> None:
    """Record the processor's command to run the tool or its undo. With the first undo, the call is given up."""
    call.tool = dispatch.tool
    call.timeout_ms = dispatch.timeout_ms
    call.idempotency_key = dispatch.call_idempotency_key or dispatch.idempotency_key
    call.has_arguments = dispatch.arguments is not None
    call.tenant = call.tenant or parse_tenant(dispatch.arguments)
    if call.KEEPS_BODIES:
        _store_arguments_and_answer(call, dispatch)
    if dispatch.action is not Action.COMPENSATE:
        return
    call.is_reported = False  # this undo covers every effect so far
    call.given_up_why = call.given_up_why or _describe_cause_for_model(decision)
    if dispatch.attempt == 1 and decision.verdict is Verdict.FENCE and not call.is_outcome_lost:
        call.given_up_at_ms = decision.input.timestamp_ms
        call.given_up_by = _GIVE_UP_CAUSES.get(decision.cause, GiveUpCause.OPERATOR).value


def _apply_epoch_by_hand(call: CallData, decision: Decision) -> None:
    call.is_reported = False  # the operator's word covers every effect so far
    call.given_up_why = call.given_up_why or _describe_cause_for_model(decision)
    if call.given_up_by is None:
        call.given_up_at_ms = decision.input.timestamp_ms
        call.given_up_by = GiveUpCause.OPERATOR.value


def _store_arguments_and_answer(call: CallData, dispatch: Dispatch) -> None:
    call.arguments = call.arguments or dispatch.arguments
    newest_answer = dispatch.evidence  # an undo is told what the tool answered
    if call.answer_source is not None:  # finishing got the answer
        call.answer = newest_answer or call.answer  # the stored one may be an earlier attempt's error
    else:
        call.answer = call.answer or newest_answer


def _next_state(call: CallData, decision: Decision) -> State | None:
    """Return the new state, or None to leave it unchanged.

    `state_after` sees only one decision. The three cases below also depend on the earlier ones.
    """
    state = state_after(decision)
    if state is None and call.state is State.KEPT and decision.reason is Reason.DOUBLE_COMPENSATION:
        state = State.UNDONE  # an undo was already running when the call was kept
    if state in (State.UNDONE, State.KEPT) and call.is_reported:
        return State.NEEDS_A_PERSON  # the tool answered after this undo was dispatched, so its effect may remain
    if call.is_finishing and state is State.BEING_UNDONE:
        return State.RUNNING
    return state


def _transition_to(call: CallData, state: State | None, at_ms: int) -> bool:
    if state is None or (state is call.state and call.has_state):  # the first RUNNING counts as a change
        return False
    if state is State.NEEDS_A_PERSON:
        call.has_needed_a_person = True
    elif state.is_open and not call.state.is_open:
        call.has_needed_a_person = False  # an orphaned effect has reopened the call
    call.state = state
    call.changed_at_ms = at_ms
    call.has_state = True
    return True


def _describe_cause_for_model(decision: Decision) -> str:
    if decision.cause is not None:
        return _CAUSE_TEXTS_FOR_MODEL.get(decision.cause, "unknown")
    return event_ids.parse_safe_reason_code(decision.input.event_id) or "unknown"


def _describe_error(decision: Decision) -> str | None:
    """Format the error that the sender encoded in the event id."""
    reason_code, detail = event_ids.parse_event_reason(decision.input.event_id)
    if reason_code == ReasonCode.RESULT_TOO_LARGE:
        return "its answer is too large for the log"
    if reason_code == ReasonCode.NOT_UNDONE:  # the detail is the whole message
        return detail or None
    kind = reason_code.removeprefix(event_ids.ERROR_PREFIX)
    if reason_code in (ReasonCode.NESTED_NO_UNDO, ReasonCode.STATE_CHANGED):
        kind = ReasonCode.REFUSED
    return ": ".join(filter(None, (event_ids.sanitize_detail(kind), detail))) or None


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
        return event_ids.sanitize_detail(f"it got the answer of {reason.text}")
    return event_ids.sanitize_detail(reason.text)
