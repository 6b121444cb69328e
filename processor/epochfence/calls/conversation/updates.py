"""Find what a model has not yet been told about the tool calls of its conversation.

An agent books a flight, and crashes before it saves the result in its chat history. After a restart, the model would
book again. But the log keeps its own numbered records of the conversation, the *ledger*. A scan of them finds:

1. lost calls, whose result is missing from the history, like that booking;
2. the outcomes of calls for which the model only got an interim result, such as "in progress";
3. rollbacks of successful calls;
4. repeats, which got an earlier call's result and did nothing new.

A *bookmark*, saved with the history, tells the next scan where to resume and which records to revisit.
"""

import asyncio
from collections.abc import Container
from typing import NamedTuple

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.call_states import is_settled, parse_call_kind
from epochfence.calls.conversation.bookmarks import Bookmark
from epochfence.calls.conversation.deleted_history import drop_deleted, drop_news_of_deleted_calls
from epochfence.calls.conversation.exclusive_runs import ExclusiveRun, read_unsuperseded_records
from epochfence.calls.conversation.forgotten_calls import ForgottenCalls
from epochfence.calls.conversation.interim_results import (
    find_results_delivered_on_repeat,
    has_been_made_again,
    report_outcomes,
)
from epochfence.calls.conversation.logged_calls import ConversationUpdates, LoggedCall
from epochfence.calls.conversation.lost_calls import LeaseWaiter, LostCallCollector, LostCalls
from epochfence.calls.conversation.pending_rollbacks import PendingRollbacks
from epochfence.calls.conversation.scan import ConversationRecord, ConversationScan, IsMissing, RequestRecord
from epochfence.calls.keys.repeats import find_lost_repeat
from epochfence.calls.ledgers import CallRequested, CallRolledBack, InterimReported, OutcomeReported
from epochfence.calls.rollback.ranges import find_first_requests
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed
from epochfence.conventions.relations import CONVERSATION_LABEL, KEY_LABEL
from epochfence.wire.call_names import fit_into_label


class _Rollback(NamedTuple):
    record: LedgerRecord[CallRolledBack] | LedgerRecord[InterimReported]  # names the call, and can be revisited
    announced_ms: int


async def fetch_updates(
    call_log: CallLog,
    agent: str,
    conversation: str,
    bookmark: str | None,
    is_missing_from_history: IsMissing,
    parent_ids: Container[str],
    wait_timeout_ms: int,
    wait_for_expired_lease: LeaseWaiter,
    forgotten_calls: ForgottenCalls,
    head: LedgerHead | None = None,
    exclusive_run: ExclusiveRun | None = None,
) -> ConversationUpdates:
    """Return the updates since `bookmark`, with the next bookmark.

    Args:
        is_missing_from_history: Given a request's fields, whether the history lacks its result. None: ask next time.
        parent_ids: The calls that this agent runs inside. Waiting for them would deadlock.
        wait_timeout_ms: How long to wait for lost calls that are still running, before leaving them to the next scan.
        wait_for_expired_lease: Ends the wait for a call that the model can finish by repeating it.
        head: The ledger's length and clock, if just fetched.
        exclusive_run: The current agent run, which may have superseded earlier ones.
    """
    head = head or await call_log.ledger(ledgers.conversation(conversation)).fetch_head()
    if head.incarnation is None:  # the conversation has no ledger
        return ConversationUpdates(bookmark)
    old_bookmark = Bookmark.parse(bookmark, head)
    records = await read_pending_records(call_log, agent, conversation, head, bookmark, exclusive_run)
    deadline_s = asyncio.get_running_loop().time() + wait_timeout_ms / 1000
    # Each step adds its reports to `updates`, and the records to revisit to `new_bookmark`.
    updates = ConversationUpdates(bookmark=None)
    new_bookmark = Bookmark(seen_count=head.count)
    pending_rollbacks = PendingRollbacks(call_log, agent, conversation, head)
    scan = ConversationScan(call_log, conversation, head, old_bookmark, new_bookmark, updates, pending_rollbacks)
    # A model that repeated a request and got the result that way needs no report from step 1 or 2.
    delivered_ids = find_results_delivered_on_repeat([record.entry for record in records], is_missing_from_history)
    requests = find_first_requests(records, agent)
    interim_ids = {record.entry.call_id for record in records if isinstance(record.entry, InterimReported)}
    failed_site_ids = {record.entry.site_id for record in records if isinstance(record.entry, ledgers.ModelCallFailed)}

    # 1. Lost calls. Their reports include any outcome or rollback, which steps 2 and 3 must not report again.
    def is_result_missing(request: CallRequested) -> bool | None:
        fields = request.to_request_dict(
            has_interim_result=request.call_id in interim_ids, failed_site_ids=failed_site_ids
        )
        return is_missing_from_history(fields)

    collector = LostCallCollector(scan, parent_ids, deadline_s, exclusive_run, wait_for_expired_lease)
    lost_calls = await collector.collect(requests, delivered_ids, is_result_missing)
    updates.forgotten = await forgotten_calls.find_among(conversation, head, lost_calls.missing_ids)

    # 2. Outcomes. Conversations with the same deduplication key share a call, so this step can find a success that
    # another conversation is rolling back. It leaves those to step 3.
    def is_already_reported(interim: LedgerRecord[InterimReported]) -> bool:
        return interim.entry.call_id in delivered_ids or lost_calls.covers_outcome(scan, interim)

    rolled_back_elsewhere = await report_outcomes(scan, records, requests, is_already_reported)

    # 3. Rollbacks.
    for rollback in _list_rollbacks(records, rolled_back_elsewhere, head.now_ms):
        await _report_rollback(scan, rollback, lost_calls, requests)

    # 4. Repeats. One matters only if the history has its result, or is about to get it as a lost call's.
    lost_ids = {lost.call.call_id for lost in updates.lost}
    deliveries = [record.entry for record in records if isinstance(record.entry, OutcomeReported)]
    for entry in filter(lambda delivery: delivery.repeat is not None, deliveries):
        if entry.call_id in lost_ids or not is_missing_from_history(entry.to_request_dict()):
            updates.repeats.append(entry)
    updates.repeats += await _find_unrecorded_repeats(call_log, conversation, updates, requests)
    updates.bookmark = new_bookmark.format(head)
    return updates


async def _find_unrecorded_repeats(
    call_log: CallLog, conversation: str, updates: ConversationUpdates, requests: list[RequestRecord]
) -> list[OutcomeReported]:
    """Find the repeats that never got their result: their process died, or they left another conversation's call."""
    label = fit_into_label(conversation)
    joined = [ended for ended in updates.ends if ended.call.labels.get(CONVERSATION_LABEL) != label]
    recorded_ids = {entry.call_id for entry in updates.repeats}
    request_by_id = {record.entry.call_id: record.entry for record in requests}
    found = []
    for logged in (*updates.lost, *joined):
        call_id = logged.call.call_id
        request = request_by_id.get(call_id)
        may_be_repeat = parse_call_kind(call_id) == "key" and call_id not in recorded_ids
        if may_be_repeat and request is not None and isinstance(logged.state, Committed):
            found.append(await find_lost_repeat(call_log, request, logged.state))
    return [entry for entry in found if entry is not None]


async def read_pending_records(
    call_log: CallLog,
    agent: str,
    conversation: str,
    head: LedgerHead,
    bookmark: str | None,
    exclusive_run: ExclusiveRun | None = None,
) -> list[ConversationRecord]:
    """Return the agent's records after the bookmark, plus the earlier ones to revisit.

    Requests that an agent run made after a newer run had superseded it are left out, because they never ran.
    """
    old_bookmark = Bookmark.parse(bookmark, head)
    to_revisit = {*old_bookmark.unreported, *old_bookmark.awaiting_outcome}
    first_number = min([old_bookmark.seen_count + 1, *to_revisit])
    ledger = call_log.ledger(ledgers.conversation(conversation))
    records = await read_unsuperseded_records(ledger, head, max(first_number - 1, 0), agent, exclusive_run)
    pending = [
        record
        for record in drop_deleted(records, agent)
        if record.entry.agent == agent and (record.number > old_bookmark.seen_count or record.number in to_revisit)
    ]
    return await drop_news_of_deleted_calls(call_log, agent, conversation, head, pending)


def _list_rollbacks(
    records: list[ConversationRecord], rolled_back_elsewhere: list[LedgerRecord[InterimReported]], now_ms: int
) -> list[_Rollback]:
    """Return the newest rollback of each call."""
    rollback_by_id = {
        record.entry.call_id: _Rollback(LedgerRecord(record.number, record.at_ms, record.entry), record.at_ms)
        for record in records
        if isinstance(record.entry, CallRolledBack)
    }
    # This ledger may have no record of another conversation's rollback, so use that of the call's interim result.
    for interim in rolled_back_elsewhere:
        rollback_by_id.setdefault(interim.entry.call_id, _Rollback(interim, announced_ms=now_ms))
    return list(rollback_by_id.values())


async def _report_rollback(
    scan: ConversationScan, rollback: _Rollback, lost_calls: LostCalls, requests: list[RequestRecord]
) -> None:
    """Report a rollback once while its undo is in progress, and again when that has settled."""
    record = rollback.record
    call_id = record.entry.call_id
    if call_id in lost_calls.handled_or_deferred_ids:  # covered by step 1
        undo = lost_calls.undo_by_id.get(call_id)
    else:
        state, undo = await scan.call_log.fetch_with_undo(await scan.call_log.fetch_state(call_id))
        if not isinstance(state, Committed) or undo is None:
            # A rollback is announced first, so its undo may still appear in the log.
            if state is not None and scan.may_still_appear(rollback.announced_ms):
                scan.revisit_next_time(record)
            return
        if is_settled(undo) or not scan.was_progress_reported(record):
            call = await scan.call_log.fetch_tool_call(call_id, state.incarnation)
            undone = LoggedCall(record.entry.to_fields(), call, state, undo)
            scan.updates.taken_back.append(undone)
            # An equal call waits for the undo, so this news can arrive together with that call's result.
            # Unless the undo was reported before, only a new run of the call's key is sure to have followed it.
            is_follow_up = scan.was_progress_reported(record)
            first_run_id = call.labels.get(KEY_LABEL, call_id)
            later = [request for request in requests if is_follow_up or request.entry.rerun_of == first_run_id]
            if await has_been_made_again(scan, undone, later):
                scan.updates.made_again.add(call_id)
    if undo is not None and not is_settled(undo):
        scan.revisit_next_time(record, is_progress_reported=True)
