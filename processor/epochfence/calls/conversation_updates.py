"""Find what a model has not yet been told about the tool calls of its conversation.

An agent books a flight, and crashes before it saves the result in its chat history. After a restart, the model would
book again. But the log keeps its own list of the conversation's requests, the *ledger*. `fetch_updates` compares the
two, starting at a *bookmark* that is saved with the history, and reports:

1. Each *lost* call, whose result is missing from the history, like that booking. If it is still running, it is waited
   for until a deadline, and then left for the next scan.
2. The outcome of each call for which the model only got an interim result, such as "in progress". An escalation to an
   operator is reported too, once.
3. Each success that is being rolled back: when its undo starts, and when it completes.
"""

import asyncio
from collections.abc import Container

from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import is_settled
from epochfence.calls.conversation_scan import ConversationRecord, ConversationScan, IsMissing
from epochfence.calls.conversations import ConversationUpdates, LoggedCall
from epochfence.calls.exclusive_runs import ExclusiveRun, read_unsuperseded_records
from epochfence.calls.interim_results import collect_outcomes, find_delivered_ids, mark_calls_made_again
from epochfence.calls.lost_calls import LostCallCollector, LostCalls
from epochfence.calls.rollback import find_first_requests
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import (
    Committed,
)
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import (
    CallRequested,
    CallRolledBack,
    InterimReported,
)

_RollbackRecord = LedgerRecord[CallRolledBack] | LedgerRecord[InterimReported]


async def fetch_updates(
    call_log: CallLog,
    agent: str,
    conversation: str,
    bookmark: str | None,
    is_missing: IsMissing,
    parent_ids: Container[str],
    wait_timeout_ms: int,
    head: LedgerHead | None = None,
    exclusive_run: ExclusiveRun | None = None,
) -> ConversationUpdates:
    """Return the changes since `bookmark`, waiting for lost calls and their parents if still in progress.

    `parent_ids` are the calls that enclose the caller, and are not waited for. Pass the ledger's `head` if it was just
    fetched, and `exclusive_run` if only the conversation's newest agent run may start calls.
    """
    head = head or await call_log.ledger(ledgers.conversation(conversation)).fetch_head()
    if head is None or head.incarnation is None:  # the conversation has no ledger
        return ConversationUpdates(bookmark)
    old_bookmark = Bookmark.parse(bookmark, head)
    records = await read_pending_records(call_log, agent, conversation, head, bookmark, exclusive_run)
    deadline_s = asyncio.get_running_loop().time() + wait_timeout_ms / 1000
    updates = ConversationUpdates(bookmark=None)
    scan = ConversationScan(call_log, conversation, head, old_bookmark, Bookmark(head.count), updates)
    delivered_ids = find_delivered_ids([record.entry for record in records], is_missing)
    requests = find_first_requests(records, agent)
    interim_ids = {record.entry.call_id for record in records if isinstance(record.entry, InterimReported)}

    def is_request_missing(request: CallRequested) -> bool | None:
        return is_missing(request.to_request_dict(has_interim_result=request.call_id in interim_ids))

    collector = LostCallCollector(scan, parent_ids, deadline_s, exclusive_run)
    lost_calls = await collector.collect(requests, delivered_ids, is_request_missing)
    rolled_back_elsewhere = await collect_outcomes(scan, records, delivered_ids, lost_ids=lost_calls.ids)
    await mark_calls_made_again(scan, requests)
    for rollback in _list_rollbacks(records, rolled_back_elsewhere):
        await _collect_rolled_back(scan, rollback, lost_calls)
    updates.bookmark = scan.new_bookmark.format(head)
    return updates


async def read_pending_records(
    call_log: CallLog,
    agent: str,
    conversation: str,
    head: LedgerHead,
    bookmark: str | None,
    exclusive_run: ExclusiveRun | None = None,
) -> list[ConversationRecord]:
    """Return the agent's records after the bookmark, plus the earlier ones that the bookmark lists as pending."""
    old_bookmark = Bookmark.parse(bookmark, head)
    pending = {*old_bookmark.unreported, *old_bookmark.awaiting_outcome}
    first_number = min([old_bookmark.seen_count + 1, *pending])
    ledger = call_log.ledger(ledgers.conversation(conversation))
    return [
        record
        for record in await read_unsuperseded_records(ledger, head, max(first_number - 1, 0), agent, exclusive_run)
        if record.entry.agent == agent and (record.number > old_bookmark.seen_count or record.number in pending)
    ]


def _list_rollbacks(
    records: list[ConversationRecord], rolled_back_elsewhere: list[LedgerRecord[InterimReported]]
) -> list[_RollbackRecord]:
    """Return each call's newest record. That includes shared calls that another conversation is rolling back."""
    rollback_by_id: dict[str, _RollbackRecord] = {}
    for record in records:
        if isinstance(record.entry, CallRolledBack):
            rollback_by_id[record.entry.call_id] = LedgerRecord(record.number, record.at_ms, record.entry)
    for rollback in rolled_back_elsewhere:
        rollback_by_id.setdefault(rollback.entry.call_id, rollback)
    return list(rollback_by_id.values())


async def _collect_rolled_back(scan: ConversationScan, record: _RollbackRecord, lost_calls: LostCalls) -> None:
    """Report the start or the end of a rollback, and revisit it until its undo has settled."""
    call_id = record.entry.call_id
    if call_id in lost_calls.ids:  # already covered by the report of the lost call
        undo = lost_calls.undo_by_id.get(call_id)
    else:
        state, undo = await scan.call_log.fetch_with_undo(await scan.call_log.fetch_state(call_id))
        if not isinstance(state, Committed) or undo is None:
            # The entry is written before the undo opens, so the undo may be yet to come.
            if state is not None and scan.may_still_open(record.at_ms):
                scan.revisit_next_time(record)
            return
        if is_settled(undo) or not scan.was_progress_reported(record):
            call = await scan.call_log.fetch_tool_call(call_id, state.incarnation)
            scan.updates.taken_back.append(LoggedCall(record.entry.to_fields(), call, state, undo))
    if undo is not None and not is_settled(undo):
        scan.report_again_when_final(record)
