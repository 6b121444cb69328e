"""Records a tool's result in the `CallData` that is shown to operators.

The input is the processor's decision on a Result event. The processor rejects a result that arrives after the call has
timed out (STALE_EPOCH), but such a result is still recorded if it reveals what the tool did.
"""

from epochfence.protocol.conventions import finishing
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.reason_codes import ReasonCode
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Result
from epochfence.protocol.vocabulary import CommittedBy, Outcome, Reason, Status, Verdict
from epochfence.stories.call_data import CallData
from epochfence.stories.error_texts import describe_definite_failure, describe_error


def apply_result(call: CallData, decision: Decision, event: Event | None) -> None:
    if decision.reason is Reason.OVERSIZED:
        call.given_up_why = call.given_up_why or ReasonCode.RESULT_TOO_LARGE.value
    is_effect_after_commit = decision.orphaned_effect and decision.status is Status.COMMITTED
    if is_effect_after_commit and decision.dispatch is None:
        _apply_unhandled_effect(call, decision)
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
        call.tool_error = describe_error(decision)
    elif decision.outcome is Outcome.FAILURE:
        call.tool_error = describe_definite_failure(payload)
        call.did_not_start = parse_no_effect_reason(payload).kind is NoEffectKind.NOT_STARTED
    else:
        # If the agent recovered this success after a timeout, e.g. by retrying, the decision says how.
        call.answer_source = finishing.parse_finished_by(decision)
        call.is_resent = finishing.is_resent(decision)
        call.is_finished |= call.answer_source is not None and decision.verdict is Verdict.COMMIT


def _adds_information(call: CallData, result: Decision) -> bool:
    if result.outcome is Outcome.UNKNOWN and call.tool_outcome is Outcome.SUCCESS:
        return False
    if result.verdict is not Verdict.REJECT:
        return True
    if result.orphaned_effect:
        return True  # the result was rejected, but the tool may have changed something all the same
    # Any other late result, such as a failure, is still better than having no definite outcome.
    return result.reason is Reason.STALE_EPOCH and not call.is_answered


def _apply_unhandled_effect(call: CallData, decision: Decision) -> None:
    """Record an effect that the tool reported after the call was closed, and for which no undo was dispatched.

    For example, a slow booking goes through after its undo has found nothing to cancel. Either the call has used up
    its undo attempts (epochs), or it was opened with `orphans = REPORT`, which leaves such effects to an operator.
    """
    call.is_reported = True  # no undo covers this effect yet
    is_out_of_epochs = decision.unsettled  # the effect awaits an undo, so only the epoch limit prevented a dispatch
    if is_out_of_epochs:
        return
    call.reported_in_epoch = decision.live_epoch
    call.is_only_flagged = call.lost_arguments or drops_arguments_on_commit(decision)
    if decision.outcome is Outcome.SUCCESS and decision.committed_by is CommittedBy.COMPENSATION:
        call.was_not_final = True


def drops_arguments_on_commit(decision: Decision) -> bool:
    """Rules version 1 drops a call's arguments on commit, so it cannot dispatch an undo for a later effect."""
    return decision.rules_version == 1
