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
import math
from collections.abc import Callable, Container
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, is_settled, to_call_ref
from epochfence.calls.conversation_calls import find_unsettled_parent, load_call, wait_while_running
from epochfence.calls.conversations import ConversationUpdates, LoggedCall
from epochfence.calls.exclusive_runs import CALL_OPEN_TIMEOUT_S, ExclusiveRun, read_valid_records
from epochfence.calls.finishing.attempt_ledger import read_attempt_outcome
from epochfence.calls.repetition_rules import is_final
from epochfence.calls.rollback import find_first_requests
from epochfence.calls.rollback.holding import record_reuse
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Running,
    UnderWay,
)
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.json_mapping import Fields
from epochfence.protocol.conventions.ledgers import (
    CallRequested,
    CallRolledBack,
    ConversationEntry,
    InterimReported,
    OutcomeReported,
)
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL, KEY_LABEL
from epochfence.protocol.conventions.request_metadata import RequestView

IsMissing = Callable[[dict[str, Any]], bool | None]
"""Given a request's ledger fields, return whether its result is missing from the history. None: check next time."""

_ConversationRecord = LedgerRecord[ConversationEntry]
RequestRecord = LedgerRecord[CallRequested]

_OPEN_TIMEOUT_MS = 60_000
_RollbackRecord = LedgerRecord[CallRolledBack] | LedgerRecord[InterimReported]
_IsRequestMissing = Callable[[CallRequested], bool | None]
"""Returns whether the history lacks the request's result, or None if that is not known yet."""

_REQUERY_INTERVAL_S = 30
_IN_PROGRESS_OUTCOMES = (None, AttemptOutcome.KEPT)
"""The call is still being retried (None), or its late result is being accepted (KEPT)."""
_InterimRecord = LedgerRecord[InterimReported]


@dataclass
class _ConversationScan:
    """One pass over the ledger. It builds the next bookmark, so that each change is reported once."""

    call_log: CallLog
    conversation: str
    head: LedgerHead
    old_bookmark: Bookmark
    new_bookmark: Bookmark
    updates: ConversationUpdates

    def revisit_next_time(self, record: LedgerRecord[Any]) -> None:
        """Defer an entry about which there is nothing to report yet."""
        self.new_bookmark.unreported.append(record.number)

    def report_again_when_final(self, record: LedgerRecord[Any]) -> None:
        """Revisit an entry whose progress, such as "is being undone", has been reported."""
        self.new_bookmark.awaiting_outcome.append(record.number)

    def was_progress_reported(self, record: LedgerRecord[Any]) -> bool:
        return record.number in self.old_bookmark.awaiting_outcome

    def may_still_open(self, entry_ms: int) -> bool:
        """An entry can reach the log before its call opens. After this timeout, its writer is presumed dead."""
        return self.head.now_ms - entry_ms < _OPEN_TIMEOUT_MS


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
    scan = _ConversationScan(call_log, conversation, head, old_bookmark, Bookmark(head.count), updates)
    delivered_ids = _find_delivered_ids([record.entry for record in records], is_missing)
    requests = find_first_requests(records, agent)
    interim_ids = {record.entry.call_id for record in records if isinstance(record.entry, InterimReported)}

    def is_request_missing(request: CallRequested) -> bool | None:
        return is_missing(request.to_request_dict(has_interim_result=request.call_id in interim_ids))

    collector = _LostCallCollector(scan, parent_ids, deadline_s, exclusive_run)
    undo_by_lost_id = await collector.collect(requests, delivered_ids, is_request_missing)
    foreign_rollbacks = await _collect_outcomes(scan, records, delivered_ids, lost_ids=undo_by_lost_id.keys())
    await _mark_retried_calls(scan, requests)
    for rollback in _list_rollbacks(records, foreign_rollbacks):
        await _collect_rolled_back(scan, rollback, undo_by_lost_id)
    updates.bookmark = scan.new_bookmark.format(head)
    return updates


async def read_pending_records(
    call_log: CallLog,
    agent: str,
    conversation: str,
    head: LedgerHead,
    bookmark: str | None,
    exclusive_run: ExclusiveRun | None = None,
) -> list[_ConversationRecord]:
    """Return the agent's records after the bookmark, plus the earlier ones that the bookmark lists as pending."""
    old_bookmark = Bookmark.parse(bookmark, head)
    pending = {*old_bookmark.unreported, *old_bookmark.awaiting_outcome}
    first_number = min([old_bookmark.seen_count + 1, *pending])
    ledger = call_log.ledger(ledgers.conversation(conversation))
    return [
        record
        for record in await read_valid_records(ledger, head, max(first_number - 1, 0), agent, exclusive_run)
        if record.entry.agent == agent and (record.number > old_bookmark.seen_count or record.number in pending)
    ]


# ---- 1. lost calls ---------------------------------------------------------------------------------------------------


class _LostCallCollector:
    """Adds lost calls to `scan.updates`.

    `parent_ids` are the calls that this agent itself runs inside, so waiting for them would deadlock. `exclusive_run`
    is the current agent run, if it has taken the conversation over from all earlier ones.
    """

    def __init__(
        self, scan: _ConversationScan, parent_ids: Container[str], deadline_s: float, exclusive_run: ExclusiveRun | None
    ) -> None:
        self._scan = scan
        self._parent_ids = parent_ids
        self._deadline_s = deadline_s
        self._exclusive_run = exclusive_run
        self._undo_by_id: dict[str, OpenedState | None] = {}

    async def collect(
        self, requests: list[RequestRecord], delivered_ids: set[str], is_request_missing: _IsRequestMissing
    ) -> dict[str, OpenedState | None]:
        """Update the scan, and return the lost calls' ids, which the caller leaves out of its report of rollbacks.

        Each id maps to the state of its undo, or to None if it has none or was left for the next scan.
        Calls in `delivered_ids` are not lost, because the model repeated the request and got the result.
        """
        scan = self._scan
        lost_requests = []
        for request in requests:
            is_result_missing = is_request_missing(request.entry)
            if is_result_missing is None:
                scan.revisit_next_time(request)
            elif is_result_missing and request.entry.call_id not in delivered_ids:
                await self._collect_lost(request)
                lost_requests.append(request)
        # Treat these as not lost after all, so that the caller does report their rollback.
        known_ids = await _find_calls_known_by_key(scan, lost_requests, is_request_missing)
        undone = scan.updates.lost_and_undone
        scan.updates.lost_and_undone = [lost for lost in undone if lost.call.call_id not in known_ids]
        return {call_id: undo for call_id, undo in self._undo_by_id.items() if call_id not in known_ids}

    def _defer(self, request: RequestRecord) -> None:
        self._undo_by_id[request.entry.call_id] = None
        self._scan.revisit_next_time(request)

    async def _collect_lost(self, request: RequestRecord) -> None:
        call_log = self._scan.call_log
        call_id = request.entry.call_id
        if self._exclusive_run is not None and request.entry.run_id not in (None, self._exclusive_run.id):
            await self._wait_for_superseded_call(request)
        parent = await find_unsettled_parent(call_log, request.entry.parent_id, self._parent_ids, self._deadline_s)
        if isinstance(parent, Running):  # the enclosing call may still fail, which would undo this one
            self._defer(request)
            return
        state: CallState | None = await wait_while_running(call_log, call_id, self._deadline_s)
        if isinstance(state, Compensating | Compensated | Escalated) and not has_no_effect(state):
            state = await self._resolve_aborted_state(state)
        if isinstance(state, Running) or (state is None and self._scan.may_still_open(request.at_ms)):
            self._defer(request)
            return
        lost = await load_call(call_log, request, self._scan.conversation, state)
        if lost is None:
            # It never opened, has expired, or was opened by another conversation that used the same business key.
            return
        self._undo_by_id[call_id] = lost.undo
        self._scan.updates.add_lost(lost, parent)

    async def _wait_for_superseded_call(self, request: RequestRecord) -> None:
        """Wait for a call of the agent run that this one has taken over from, so that the model does not repeat it.

        Only the call's own deadline bounds the wait. The periodic query detects a log outage.
        """
        call_log = self._scan.call_log
        entry = request.entry
        now_s = asyncio.get_running_loop().time
        age_s = (self._scan.head.now_ms - request.at_ms) / 1000
        # The ledger entry can precede its call, so first wait for the call to appear.
        async with aclosing(call_log.watch_states(entry.call_id, now_s() + CALL_OPEN_TIMEOUT_S - age_s)) as states:
            async for state in states:
                if state is not None:
                    break
        while True:
            deadline_s = now_s() + _REQUERY_INTERVAL_S
            state = await wait_while_running(call_log, entry.call_id, deadline_s)
            parent_state = await find_unsettled_parent(call_log, entry.parent_id, self._parent_ids, deadline_s)
            if not isinstance(state, Running) and not isinstance(parent_state, Running):
                return

    async def _resolve_aborted_state(self, aborted: Compensating | Compensated | Escalated) -> CallState | None:
        """Return the state with its abort reason.

        With forward recovery, a timed-out call is retried or looked up instead of undone, so it may still succeed. Wait
        for that, and return `UnderWay` (still in progress) if time runs out.
        """
        call_log = self._scan.call_log
        tool_call = await call_log.fetch_tool_call(aborted.call_id, aborted.incarnation)
        if not uses_forward_recovery(tool_call.labels):
            return await call_log.fetch_state(aborted.call_id, with_reason=True)
        state = None
        async with aclosing(call_log.watch_states(aborted.call_id, self._deadline_s, with_reason=True)) as states:
            async for state in states:
                if not isinstance(state, Compensating):
                    return state
                if await read_attempt_outcome(call_log, to_call_ref(state)) not in _IN_PROGRESS_OUTCOMES:
                    return state
        assert isinstance(state, Compensating), "the wait has ended"
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)


async def _find_calls_known_by_key(
    scan: _ConversationScan, lost_requests: list[RequestRecord], is_request_missing: _IsRequestMissing
) -> set[str]:
    """Return the calls that only seem lost, because the model knows them through another request.

    Two requests with the business key `order-42` share one call. If the history has the first one's success and
    lacks only the second, the model believes that the order exists.
    """
    # A lost call whose effect may exist is reported in any case.
    ids_with_effect = {lost.call.call_id for lost in scan.updates.lost}
    position_by_id = {record.entry.call_id: record.number for record in lost_requests}
    shared_ids = {call_id for call_id in position_by_id if call_id.startswith(ledgers.KEY_PREFIX)} - ids_with_effect
    if not shared_ids:
        return set()
    known_ids = set()
    bookmark = scan.old_bookmark
    ledger = scan.call_log.ledger(ledgers.conversation(scan.conversation))
    for record in await ledger.read_records(scan.head):
        entry = record.entry
        if isinstance(entry, CallRequested) and entry.call_id in shared_ids:
            is_other_request = record.number != position_by_id[entry.call_id]
            was_handled_earlier = record.number <= bookmark.seen_count and record.number not in bookmark.unreported
            if is_other_request and (was_handled_earlier or is_request_missing(entry) is False):
                known_ids.add(entry.call_id)
    return known_ids


# ---- 2. interim results ----------------------------------------------------------------------------------------------


async def _collect_outcomes(
    scan: _ConversationScan, records: list[_ConversationRecord], delivered_ids: set[str], lost_ids: Container[str]
) -> list[_InterimRecord]:
    """Add to `scan.updates.ends`. Return the calls left out because another conversation is undoing them.

    The chat history has the final result of `delivered_ids`, and no result of `lost_ids`.
    """
    foreign_rollbacks: list[_InterimRecord] = []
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
            if reuse.is_withheld:  # too late: the rollback has started
                foreign_rollbacks.append(LedgerRecord(interim.number, scan.head.now_ms, interim.entry))
                continue
        await _collect_outcome(scan, interim, state, is_escalation_reported=call_id in escalated_ids)
    return foreign_rollbacks


def _index_interim_results(records: list[_ConversationRecord]) -> dict[str, _InterimRecord]:
    """Return each call's first interim result, preferring one whose caller needs the final outcome."""
    interim_by_id: dict[str, _InterimRecord] = {}
    for record in records:
        if isinstance(entry := record.entry, InterimReported):
            first = interim_by_id.get(entry.call_id)
            # A caller that was told "not done" needs no report of a successful undo.
            if first is None or (first.entry.says_not_done and not entry.says_not_done):
                interim_by_id[entry.call_id] = LedgerRecord(record.number, record.at_ms, entry)
    return interim_by_id


def _find_reported_escalations(scan: _ConversationScan, records: list[_ConversationRecord]) -> set[str]:
    """Return the calls that, as the model was told, have gone or may go to an operator."""
    # Either the interim result said so, or an earlier scan did: escalation is the only progress that it reports.
    return {
        record.entry.call_id
        for record in records
        if isinstance(record.entry, InterimReported)
        and (record.entry.expects_escalation or scan.was_progress_reported(record))
    }


def _is_reported_as_lost(scan: _ConversationScan, interim: _InterimRecord, lost_ids: Container[str]) -> bool:
    """Whether the separate report of lost calls makes a report of this outcome needless."""
    call_id = interim.entry.call_id
    has_model_seen_interim = interim.number <= scan.old_bookmark.seen_count
    if not has_model_seen_interim:
        return call_id in lost_ids
    # That report omits calls without an effect. But a model that saw "in progress" must hear of a failure too.
    return any(lost.call.call_id == call_id for lost in scan.updates.lost)


async def _is_shared_by_other_conversation(scan: _ConversationScan, state: Committed) -> bool:
    """Whether another conversation opened the call, and this one used the same business key (say, an order id)."""
    labels = (await scan.call_log.fetch_tool_call(state.call_id, state.incarnation)).labels
    return KEY_LABEL in labels and labels.get(CONVERSATION_LABEL) != ledgers.fit_into_label(scan.conversation)


async def _collect_outcome(
    scan: _ConversationScan, interim: _InterimRecord, state: CallState | None, *, is_escalation_reported: bool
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


async def _mark_retried_calls(scan: _ConversationScan, requests: list[RequestRecord]) -> None:
    for ended in scan.updates.ends:
        if not ended.may_stand and await _was_retried(scan, ended, requests):
            scan.updates.made_again.add(ended.call.call_id)


async def _was_retried(scan: _ConversationScan, original: LoggedCall, requests: list[RequestRecord]) -> bool:
    """Return whether a later, equal request may have an effect. If so, the model must not be told to retry."""
    for request in requests:
        if request.number > original.number and request.entry.tool == original.call.tool:
            state = await scan.call_log.fetch_state(request.entry.call_id)
            retry = await load_call(scan.call_log, request, scan.conversation, state)
            if retry is not None and retry.may_stand and retry.call.arguments == original.call.arguments:
                return True
    return False


def _find_delivered_ids(entries: list[ConversationEntry], is_missing: IsMissing) -> set[str]:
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


# ---- 3. rollbacks ----------------------------------------------------------------------------------------------------


def _list_rollbacks(
    records: list[_ConversationRecord], foreign_rollbacks: list[LedgerRecord[InterimReported]]
) -> list[_RollbackRecord]:
    """Return each call's newest record. `foreign_rollbacks` are shared calls that another conversation is undoing."""
    rollback_by_id: dict[str, _RollbackRecord] = {}
    for record in records:
        if isinstance(record.entry, CallRolledBack):
            rollback_by_id[record.entry.call_id] = LedgerRecord(record.number, record.at_ms, record.entry)
    for rollback in foreign_rollbacks:
        rollback_by_id.setdefault(rollback.entry.call_id, rollback)
    return list(rollback_by_id.values())


async def _collect_rolled_back(
    scan: _ConversationScan, record: _RollbackRecord, undo_by_lost_id: dict[str, OpenedState | None]
) -> None:
    """Report the start or the end of a rollback, and revisit it until its undo is settled (has no work left)."""
    call_id = record.entry.call_id
    if call_id in undo_by_lost_id:  # already covered by the report of the lost call
        undo = undo_by_lost_id[call_id]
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
