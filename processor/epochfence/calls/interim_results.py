"""Tell a model how a tool call ended, if all that it has seen is an interim result.

When a booking times out, the model gets one of three interim results, and an `InterimReported` record is logged:

    "in progress"             the booking may yet succeed or fail
    "not done"                it is being undone, but that undo may fail (`says_not_done`)
    "may need an operator"    it is, or may be, escalated (`expects_escalation`)

In a later turn, a *scan* reads the conversation's new records, and gathers updates for the model. If the booking has
ended by then, that is reported. If not, the next scan is asked to revisit the record. The only progress that is
reported before the end is an escalation, and only once.
"""

from collections.abc import Callable

from epochfence.calls.call_states import CallState, has_no_effect
from epochfence.calls.conversation_calls import load_call
from epochfence.calls.conversation_scan import ConversationRecord, ConversationScan, RequestRecord
from epochfence.calls.conversations import LoggedCall
from epochfence.calls.repetition_rules import is_final
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.outcomes import Cancelled, Committed, Escalated, Failed, Running
from epochfence.protocol.conventions.ledgers import InterimReported
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason

_InterimRecord = LedgerRecord[InterimReported]


async def report_outcomes(
    scan: ConversationScan,
    records: list[ConversationRecord],
    requests: list[RequestRecord],
    should_skip: Callable[[_InterimRecord], bool],
) -> list[_InterimRecord]:
    """Add the calls that have ended or been escalated to `scan.updates`. `requests` are the tool calls among `records`.

    Return the successes that another conversation is rolling back. The caller must report those as rollbacks.
    """
    outcomes = scan.updates.ends
    rolled_back_elsewhere: list[_InterimRecord] = []
    escalated_ids = _find_reported_escalations(scan, records)
    for call_id, interim in _index_interim_results(records).items():
        if should_skip(interim):
            continue
        state = await scan.call_log.fetch_state(call_id)
        is_escalation_reported = call_id in escalated_ids
        model_assumes_no_effect = interim.entry.says_not_done and not is_escalation_reported
        if model_assumes_no_effect and has_no_effect(state):
            continue
        if isinstance(state, Committed) and await scan.subscribe_and_check_rollback_elsewhere(state):
            rolled_back_elsewhere.append(interim)
        elif outcome := await _load_outcome_or_defer(
            scan, interim, state, is_escalation_reported=is_escalation_reported
        ):
            outcomes.append(outcome)
    # A model that has already made a failed call again must not be advised to retry it.
    for outcome in outcomes:
        if await _has_failed_and_been_made_again(scan, outcome, requests):
            scan.updates.made_again.add(outcome.call.call_id)
    return rolled_back_elsewhere


def _index_interim_results(records: list[ConversationRecord]) -> dict[str, _InterimRecord]:
    """Return each call's first interim result, preferring one whose caller needs the final outcome."""
    interim_by_id: dict[str, _InterimRecord] = {}
    for record in records:
        if isinstance(entry := record.entry, InterimReported):
            first = interim_by_id.get(entry.call_id)
            # A caller that was told "not done" needs no report of a successful undo.
            if first is None or (first.entry.says_not_done and not entry.says_not_done):
                interim_by_id[entry.call_id] = LedgerRecord(record.number, record.at_ms, entry)
    return interim_by_id


def _find_reported_escalations(scan: ConversationScan, records: list[ConversationRecord]) -> set[str]:
    """Return the calls that, as the model was told, have gone or may go to an operator."""
    # Either the interim result said so, or an earlier scan did.
    return {
        record.entry.call_id
        for record in records
        if isinstance(record.entry, InterimReported)
        and (record.entry.expects_escalation or scan.was_progress_reported(record))
    }


async def _load_outcome_or_defer(
    scan: ConversationScan, interim: _InterimRecord, state: CallState | None, *, is_escalation_reported: bool
) -> LoggedCall | None:
    """Return the call if it has ended or is newly escalated. Until it ends, have the next scan revisit it."""
    state, undo = await scan.call_log.fetch_with_undo(state)
    if state is None or isinstance(state, Cancelled) or undo is not None:
        return None  # expired, never opened, or rolled back (which is reported separately)
    if isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.DUPLICATE:
        # Not a real failure: the call was redirected to an earlier duplicate, which may have an effect.
        return None
    has_ended = not isinstance(state, Running) and is_final(state)
    is_new_escalation = isinstance(state, Escalated) and not is_escalation_reported
    outcome = None
    if has_ended or is_new_escalation:
        call = await scan.call_log.fetch_tool_call(state.call_id, state.incarnation)
        outcome = LoggedCall(interim.entry.to_fields(), call, state, undo, interim.number)
    if not has_ended:
        scan.revisit_next_time(interim, is_progress_reported=is_escalation_reported or is_new_escalation)
    return outcome


async def _has_failed_and_been_made_again(
    scan: ConversationScan, original: LoggedCall, requests: list[RequestRecord]
) -> bool:
    """Whether `original` left no effect, but the effect of a later, equal request may stand."""
    if original.may_stand:
        return False
    for request in requests:
        if request.number > original.number and request.entry.tool == original.call.tool:
            state = await scan.call_log.fetch_state(request.entry.call_id)
            later = await load_call(scan.call_log, request, scan.conversation, state)
            if later is not None and later.may_stand and later.call.arguments == original.call.arguments:
                return True
    return False
