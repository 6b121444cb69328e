"""Find the final outcomes of calls for which the model has only an interim result.

A booking times out, and the model is told "in progress". An `InterimReported` entry records that in the conversation's
ledger, an append-only list in the log. Each later scan of the ledger checks the call:

- If it has ended, its end is reported, in `updates.ends`.
- If it was escalated to an operator, that is reported there too, once. Its end follows later.
- Otherwise it is left for the next scan.

Nothing is reported if the model already knows, for example because it repeated the request and got the result.
"""

import math
from collections.abc import Container

from epochfence.calls.call_states import CallState, has_no_effect
from epochfence.calls.conversation_calls import load_call
from epochfence.calls.conversation_scan import ConversationRecord, ConversationScan, IsMissing, RequestRecord
from epochfence.calls.conversations import LoggedCall
from epochfence.calls.repetition_rules import is_final
from epochfence.calls.rollback.holding import record_reuse
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Escalated,
    Failed,
    Running,
)
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.json_mapping import Fields
from epochfence.protocol.conventions.ledgers import ConversationEntry, InterimReported, OutcomeReported
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL, KEY_LABEL
from epochfence.protocol.conventions.request_metadata import RequestView

_InterimRecord = LedgerRecord[InterimReported]


async def collect_outcomes(
    scan: ConversationScan, records: list[ConversationRecord], delivered_ids: set[str], lost_ids: Container[str]
) -> list[_InterimRecord]:
    """Add to `scan.updates.ends`. Return the calls left out because another conversation is undoing them.

    The chat history has the final result of `delivered_ids`, and no result of `lost_ids`.
    """
    rolled_back_elsewhere: list[_InterimRecord] = []
    escalated_ids = _find_reported_escalations(scan, records)
    for call_id, interim in _index_interim_results(records).items():
        if call_id in delivered_ids or _is_reported_as_lost(scan, interim, lost_ids):
            continue
        state = await scan.call_log.fetch_state(call_id)
        was_reported_as_not_done = interim.entry.says_not_done and call_id not in escalated_ids
        if was_reported_as_not_done and has_no_effect(state):
            continue
        if isinstance(state, Committed) and await _is_shared_by_other_conversation(scan, state):
            # That conversation may roll the call back. Register, so that this ledger then gets an entry too.
            reuse = await record_reuse(scan.call_log, state, scan.conversation, parent=None)
            has_rollback_started = reuse.is_withheld
            if has_rollback_started:
                rolled_back_elsewhere.append(LedgerRecord(interim.number, scan.head.now_ms, interim.entry))
                continue
        await _collect_outcome(scan, interim, state, is_escalation_reported=call_id in escalated_ids)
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
    # Either the interim result said so, or an earlier scan did: escalation is the only progress that it reports.
    return {
        record.entry.call_id
        for record in records
        if isinstance(record.entry, InterimReported)
        and (record.entry.expects_escalation or scan.was_progress_reported(record))
    }


def _is_reported_as_lost(scan: ConversationScan, interim: _InterimRecord, lost_ids: Container[str]) -> bool:
    """Whether the separate report of lost calls makes a report of this outcome needless."""
    call_id = interim.entry.call_id
    has_model_seen_interim = interim.number <= scan.old_bookmark.seen_count
    if not has_model_seen_interim:
        return call_id in lost_ids
    # That report omits calls without an effect. But a model that saw "in progress" must hear of a failure too.
    return any(lost.call.call_id == call_id for lost in scan.updates.lost)


async def _is_shared_by_other_conversation(scan: ConversationScan, state: Committed) -> bool:
    """Whether another conversation opened the call, and this one used the same deduplication key."""
    labels = (await scan.call_log.fetch_tool_call(state.call_id, state.incarnation)).labels
    return KEY_LABEL in labels and labels.get(CONVERSATION_LABEL) != ledgers.fit_into_label(scan.conversation)


async def _collect_outcome(
    scan: ConversationScan, interim: _InterimRecord, state: CallState | None, *, is_escalation_reported: bool
) -> None:
    state, undo = await scan.call_log.fetch_with_undo(state)
    if state is None or isinstance(state, Cancelled) or undo is not None:
        return  # expired, never opened, or rolled back (which is reported separately)
    if isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.DUPLICATE:
        # Not a real failure: the call was redirected to an earlier duplicate, which may have an effect.
        return
    has_ended = not isinstance(state, Running) and is_final(state)
    is_new_escalation = isinstance(state, Escalated) and not is_escalation_reported
    if has_ended or is_new_escalation:
        call = await scan.call_log.fetch_tool_call(state.call_id, state.incarnation)
        scan.updates.ends.append(LoggedCall(interim.entry.to_fields(), call, state, undo, interim.number))
    if has_ended:
        return
    if is_escalation_reported or is_new_escalation:
        scan.report_again_when_final(interim)
    else:
        scan.revisit_next_time(interim)  # either an escalation or the end is still news


async def mark_calls_made_again(scan: ConversationScan, requests: list[RequestRecord]) -> None:
    for ended in scan.updates.ends:
        may_have_effect = ended.may_stand
        if not may_have_effect and await _was_made_again(scan, ended, requests):
            scan.updates.made_again.add(ended.call.call_id)


async def _was_made_again(scan: ConversationScan, original: LoggedCall, requests: list[RequestRecord]) -> bool:
    """Return whether a later, equal request may have an effect. If so, the model must not be told to retry."""
    for request in requests:
        if request.number > original.number and request.entry.tool == original.call.tool:
            state = await scan.call_log.fetch_state(request.entry.call_id)
            retry = await load_call(scan.call_log, request, scan.conversation, state)
            if retry is not None and retry.may_stand and retry.call.arguments == original.call.arguments:
                return True
    return False


def find_delivered_ids(entries: list[ConversationEntry], is_missing: IsMissing) -> set[str]:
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
        # Without metadata, a later turn reported the outcome. With it, a repeated request received it.
        if not isinstance(entry, OutcomeReported) or entry.metadata is None or is_missing(entry.to_request_dict()):
            continue
        if _get_nesting_depth(entry.metadata) <= min_depth_by_id.get(entry.call_id, math.inf):
            delivered_ids.add(entry.call_id)
    return delivered_ids


def _get_nesting_depth(metadata: Fields) -> float:
    """Return how deep inside fenced tools a request was made. Without metadata, it counts as the deepest."""
    return float(RequestView(metadata).tool_depth) if metadata else math.inf
