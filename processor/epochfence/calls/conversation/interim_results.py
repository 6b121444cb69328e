"""Tell a model how a tool call ended, if all that it has seen is an interim result.

When a booking times out, the model gets one of three interim results, and an `InterimReported` record is logged:

    "in progress"             the booking may yet succeed or fail
    "not done"                it is being undone, but that undo may fail (`says_not_done`)
    "may need an operator"    it is, or may be, escalated (`expects_escalation`)

In a later turn, a *scan* of the conversation reports how the booking ended. Until then, each scan revisits the record,
and the only progress that it reports is an escalation, once.
"""

import math
from collections.abc import Callable

from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.call_states import CallState, get_failure_kind, has_no_effect
from epochfence.calls.conversation.listing import load_call
from epochfence.calls.conversation.logged_calls import LoggedCall
from epochfence.calls.conversation.scan import ConversationRecord, ConversationScan, IsMissing, RequestRecord
from epochfence.calls.ledgers import ConversationEntry, InterimReported, OutcomeReported
from epochfence.calls.ledgers.json_mapping import Fields
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.calls.reruns.repetition_rules import is_final
from epochfence.calls.rollback.holding import record_reuse
from epochfence.clients.outcomes import Cancelled, Committed, Escalated, Permit
from epochfence.conventions.arguments import are_equal_logged_calls
from epochfence.conventions.endings import NoEffectKind, has_no_undo
from epochfence.conventions.relations import CONVERSATION_LABEL, KEY_LABEL
from epochfence.wire.call_names import fit_into_label

_InterimRecord = LedgerRecord[InterimReported]


async def report_outcomes(
    scan: ConversationScan,
    records: list[ConversationRecord],
    requests: list[RequestRecord],
    is_already_reported: Callable[[_InterimRecord], bool],
) -> list[_InterimRecord]:
    """Add the calls that have ended or been escalated to `scan.updates`. `requests` are the tool calls among `records`.

    A call `is_already_reported` if, for example, the model repeated its request and got the result.

    Return the successes that another conversation is rolling back. The caller must report those as rollbacks.
    """
    outcomes = scan.updates.ends
    rolled_back_elsewhere: list[_InterimRecord] = []
    escalated_ids = _find_reported_escalations(scan, records)
    for call_id, interim in _index_interim_results(records).items():
        if is_already_reported(interim):
            continue
        state = await scan.call_log.fetch_state(call_id)
        is_escalation_reported = call_id in escalated_ids
        model_assumes_no_effect = interim.entry.says_not_done and not is_escalation_reported
        if model_assumes_no_effect and has_no_effect(state):
            continue
        if isinstance(state, Committed) and await _check_and_subscribe_to_rollback(scan, state):
            rolled_back_elsewhere.append(interim)
        elif outcome := await _load_or_defer(scan, interim, state, is_escalation_reported=is_escalation_reported):
            outcomes.append(outcome)
    # A model that has already made a failed call again must not be advised to retry it.
    for outcome in outcomes:
        if await has_been_made_again(scan, outcome, requests):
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
    """Return the calls that have gone or may go to an operator, as the interim result or an earlier scan has said."""
    return {
        record.entry.call_id
        for record in records
        if isinstance(record.entry, InterimReported)
        and (record.entry.expects_escalation or scan.was_progress_reported(record))
    }


async def _load_or_defer(
    scan: ConversationScan, interim: _InterimRecord, state: CallState | None, *, is_escalation_reported: bool
) -> LoggedCall | None:
    """Return the call if it has ended or is newly escalated. Until it ends, have the next scan revisit it."""
    state, undo = await scan.call_log.fetch_with_undo(state)
    if state is None or isinstance(state, Cancelled) or undo is not None:
        return None  # expired, never opened, or rolled back (which is reported separately)
    if get_failure_kind(state) is NoEffectKind.DUPLICATE:
        # Not a real failure: the call was redirected to an earlier duplicate, which may have an effect.
        return None
    has_ended = not isinstance(state, Permit) and is_final(state)
    is_new_escalation = isinstance(state, Escalated) and not is_escalation_reported
    outcome = None
    if has_ended or is_new_escalation:
        call = await scan.call_log.fetch_tool_call(state.call_id, state.incarnation)
        outcome = LoggedCall(interim.entry.to_fields(), call, state, undo, interim.number)
    if not has_ended:
        scan.revisit_next_time(interim, is_progress_reported=is_escalation_reported or is_new_escalation)
    return outcome


async def has_been_made_again(scan: ConversationScan, original: LoggedCall, requests: list[RequestRecord]) -> bool:
    """Whether `original` left no effect, but the effect of a later, equal request may stand."""
    if original.may_stand:
        return False
    for request in requests:
        if request.number > original.number and request.entry.tool == original.call.tool:
            state = await scan.call_log.fetch_state(request.entry.call_id)
            later = await load_call(scan.call_log, request, scan.conversation, state)
            if later and later.may_stand and are_equal_logged_calls(later.call.arguments, original.call.arguments):
                return True
    return False


def find_results_delivered_on_repeat(entries: list[ConversationEntry], is_missing: IsMissing) -> set[str]:
    """Return the calls whose final outcome is in the history as a tool result.

    A model that was told "in progress" may repeat its request and get the result, so it needs no follow-up. But if the
    repeat was nested deeper, inside another tool, only that tool got the result, and the model is still waiting.
    """
    min_depth_by_id: dict[str, float] = {}
    for interim in entries:
        if isinstance(interim, InterimReported):
            depth = _get_nesting_depth(interim.metadata)
            min_depth_by_id[interim.call_id] = min(depth, min_depth_by_id.get(interim.call_id, math.inf))
    delivered_ids = set()
    for entry in entries:
        if not isinstance(entry, OutcomeReported) or entry.metadata is None:  # only a repeated request has metadata
            continue
        if is_missing(entry.to_request_dict()):  # a caller that is still waiting (None) is about to get the result
            continue
        if _get_nesting_depth(entry.metadata) <= min_depth_by_id.get(entry.call_id, math.inf):
            delivered_ids.add(entry.call_id)
    return delivered_ids


def _get_nesting_depth(metadata: Fields) -> float:
    """Return how deep inside fenced tools a request was made. An unknown depth counts as the deepest."""
    return float(RequestView(metadata).tool_depth) if metadata else math.inf


async def _check_and_subscribe_to_rollback(scan: ConversationScan, success: Committed) -> bool:
    """Return whether another conversation is rolling the call back. If it does so later, this one gets a record.

    Conversations that use the same deduplication key share one call, and the one that opened it may roll it back.
    """
    call = await scan.call_log.fetch_tool_call(success.call_id, success.incarnation)
    is_shared = KEY_LABEL in call.labels and call.labels.get(CONVERSATION_LABEL) != fit_into_label(scan.conversation)
    # A rollback also withholds a call that was still running. If that succeeds and has no undo, no undo will follow.
    if not is_shared or has_no_undo(call):
        return False
    # A rollback notifies every conversation that is recorded here. Only a `parent` call could keep it from happening.
    reuse = await record_reuse(scan.call_log, success, scan.conversation, parent=None)
    return reuse.is_withheld  # a result is withheld once its rollback starts
