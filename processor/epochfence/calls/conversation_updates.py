"""Find what a model has not yet been told about the calls of its conversation.

An agent books a flight, and crashes before it saves the result in its chat history. After a restart, the model would
book again. But the log keeps its own list of the conversation's requests, the *ledger*. The runtime calls
`fetch_updates` to compare the two, starting at a *bookmark* that is saved with the history:

1. `read_pending_records` reads the new entries, and the older ones that the bookmark says to revisit.
2. `_collect_lost_calls` reports each call whose result is missing from the history, like that booking.
3. `_follow_up_interim_results` reports the outcome of each call that the model last saw as, say, "in progress".
4. `_collect_rolled_back` reports each success that is being undone: when the undo starts, and when it completes.

A call's state is `Committed` after a success, and `Cancelled` if it never opened.
"""

import asyncio
import math
from collections.abc import Callable, Container
from contextlib import aclosing
from typing import Any

from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import (
    CallLog,
    CallState,
    LedgerRecord,
    OpenedState,
    has_no_effect,
    is_settled,
    to_call_ref,
)
from epochfence.calls.conversations import (
    ConversationUpdates,
    LoggedCall,
    find_unsettled_parent,
    load_call,
    wait_while_open,
)
from epochfence.calls.exclusive_runs import CALL_OPEN_TIMEOUT_S, ExclusiveRun, read_valid_records
from epochfence.calls.finishing.attempt_ledger import read_attempt_outcome
from epochfence.calls.repetition_rules import is_final
from epochfence.calls.rollback import find_first_requests
from epochfence.calls.rollback.holding import record_reuse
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

_IsRequestMissing = Callable[[CallRequested], bool | None]
_Record = LedgerRecord[ConversationEntry]
_RequestRecord = LedgerRecord[CallRequested]
_InterimRecord = LedgerRecord[InterimReported]  # written when a caller gets only an interim result
_RollbackRecord = LedgerRecord[CallRolledBack | InterimReported]

_OPEN_TIMEOUT_MS = 60_000
"""How long an entry whose call has not opened is revisited. The shorter CALL_OPEN_TIMEOUT_S limits blocking on one."""
_REQUERY_INTERVAL_S = 30
_IN_PROGRESS_OUTCOMES = (None, AttemptOutcome.KEPT)
"""The call is still being retried (None), or its late result is being accepted (KEPT)."""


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
    collector = _UpdateCollector(call_log, conversation, head, old_bookmark, parent_ids, deadline_s, exclusive_run)
    return await collector.collect(records, agent, is_missing)


async def read_pending_records(
    call_log: CallLog,
    agent: str,
    conversation: str,
    head: LedgerHead,
    bookmark: str | None,
    exclusive_run: ExclusiveRun | None = None,
) -> list[_Record]:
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


class _UpdateCollector:
    """Builds the updates and the new bookmark, so that each change is reported once."""

    def __init__(
        self,
        call_log: CallLog,
        conversation: str,
        head: LedgerHead,
        old_bookmark: Bookmark,
        parent_ids: Container[str],
        deadline_s: float,
        exclusive_run: ExclusiveRun | None,
    ) -> None:
        self._call_log = call_log
        self._conversation = conversation
        self._head = head
        self._old_bookmark = old_bookmark
        self._parent_ids = parent_ids
        self._deadline_s = deadline_s
        self._exclusive_run = exclusive_run
        self._new_bookmark = Bookmark(head.count)
        self._updates = ConversationUpdates(bookmark=None)
        self._handled_ids: set[str] = set()
        """The lost calls that step 2 has dealt with or deferred, which steps 3 and 4 must not report again.

        Step 2 adds every lost call, then removes those that it cannot load or the model knows from another request.
        """
        self._undo_by_handled_id: dict[str, OpenedState | None] = {}

    async def collect(self, records: list[_Record], agent: str, is_missing: IsMissing) -> ConversationUpdates:
        delivered_ids = _find_delivered_ids([record.entry for record in records], is_missing)
        requests = find_first_requests(records, agent)
        interim_ids = {record.entry.call_id for record in records if isinstance(record.entry, InterimReported)}

        def is_request_missing(request: CallRequested) -> bool | None:
            return is_missing(request.to_request_dict(is_awaited=request.call_id in interim_ids))

        await self._collect_lost_calls(requests, delivered_ids, is_request_missing)
        foreign_rollbacks = await self._follow_up_interim_results(records, delivered_ids)
        await self._mark_retried_calls(requests)
        for rollback in _list_rollbacks(records, foreign_rollbacks):
            await self._collect_rolled_back(rollback)
        self._updates.bookmark = self._new_bookmark.format(self._head)
        return self._updates

    def _revisit_next_time(self, record: LedgerRecord[Any]) -> None:
        self._new_bookmark.unreported.append(record.number)

    def _report_again_when_final(self, record: LedgerRecord[Any]) -> None:
        self._new_bookmark.awaiting_outcome.append(record.number)

    def _was_reported_unfinished(self, record: LedgerRecord[Any]) -> bool:
        return record.number in self._old_bookmark.awaiting_outcome

    async def _collect_lost_calls(
        self, requests: list[_RequestRecord], delivered_ids: set[str], is_request_missing: _IsRequestMissing
    ) -> None:
        lost_requests = []
        for request in requests:
            is_result_missing = is_request_missing(request.entry)
            if is_result_missing is None:
                self._revisit_next_time(request)
            elif is_result_missing and request.entry.call_id not in delivered_ids:
                await self._collect_lost(request)
                lost_requests.append(request)
        known_ids = await self._find_known_shared_calls(lost_requests, is_request_missing)
        self._handled_ids -= known_ids
        undone = self._updates.lost_and_undone
        self._updates.lost_and_undone = [lost for lost in undone if lost.call.call_id not in known_ids]

    async def _find_known_shared_calls(
        self, lost_requests: list[_RequestRecord], is_request_missing: _IsRequestMissing
    ) -> set[str]:
        """Return the calls that only seem lost, because the model knows them through another request.

        Requests with the same business key, such as an order id, share one call. If the model saw the first succeed
        and only the second is missing, it must still hear of an undo. Calls in `_updates.lost` are reported anyway.
        """
        restored_ids = {lost.call.call_id for lost in self._updates.lost}
        position_by_id = {record.entry.call_id: record.number for record in lost_requests}
        shared_ids = {call_id for call_id in position_by_id if call_id.startswith(ledgers.KEY_PREFIX)} - restored_ids
        if not shared_ids:
            return set()
        known_ids = set()
        bookmark = self._old_bookmark
        ledger = self._call_log.ledger(ledgers.conversation(self._conversation))
        for record in await ledger.read_records(self._head):
            entry = record.entry
            if isinstance(entry, CallRequested) and entry.call_id in shared_ids:
                is_other_request = record.number != position_by_id[entry.call_id]
                was_reported = record.number <= bookmark.seen_count and record.number not in bookmark.unreported
                if is_other_request and (was_reported or is_request_missing(entry) is False):
                    known_ids.add(entry.call_id)
        return known_ids

    async def _follow_up_interim_results(
        self, records: list[_Record], delivered_ids: set[str]
    ) -> list[_RollbackRecord]:
        """Report the calls' outcomes. Return those that another conversation is rolling back, for step 4."""
        foreign_rollbacks: list[_RollbackRecord] = []
        escalated_ids = self._find_reported_escalations(records)
        for call_id, interim in _index_interim_results(records).items():
            if call_id in delivered_ids or self._is_handled_as_lost(interim):
                continue
            state = await self._call_log.fetch_state(call_id)
            if interim.entry.expects_undo and call_id not in escalated_ids and has_no_effect(state):
                continue  # it was reported as not done, which is now true
            if isinstance(state, Committed) and await self._is_shared_by_other_conversation(state):
                # That conversation may roll the call back. Register, so that this ledger then gets an entry too.
                reuse = await record_reuse(self._call_log, state, self._conversation, parent=None)
                if reuse.is_withheld:  # too late: the rollback has started
                    foreign_rollbacks.append(LedgerRecord(interim.number, self._head.now_ms, interim.entry))
                    continue
            await self._collect_outcome(interim, state, is_escalation_reported=call_id in escalated_ids)
        return foreign_rollbacks

    def _find_reported_escalations(self, records: list[_Record]) -> set[str]:
        """Return the calls that, as the model was told, have gone or may go to an operator."""
        return {
            record.entry.call_id
            for record in records
            if isinstance(record.entry, InterimReported)
            and (record.entry.expects_escalation or self._was_reported_unfinished(record))
        }

    async def _is_shared_by_other_conversation(self, state: Committed) -> bool:
        labels = (await self._call_log.fetch_tool_call(state.call_id, state.incarnation)).labels
        return KEY_LABEL in labels and labels.get(CONVERSATION_LABEL) != ledgers.to_label(self._conversation)

    def _may_still_open(self, entry_ms: int) -> bool:
        """An entry can reach the log before its call opens. After this timeout, its writer is presumed dead."""
        return self._head.now_ms - entry_ms < _OPEN_TIMEOUT_MS

    async def _collect_lost(self, request: _RequestRecord) -> None:
        call_log = self._call_log
        call_id = request.entry.call_id
        self._handled_ids.add(call_id)
        if self._exclusive_run is not None and request.entry.run_id not in (None, self._exclusive_run.id):
            await self._wait_for_superseded_call(request)
        parent = await find_unsettled_parent(call_log, request.entry.parent_id, self._parent_ids, self._deadline_s)
        if isinstance(parent, Running):  # the enclosing call may still fail, which would undo this one
            self._revisit_next_time(request)
            return
        state: CallState | None = await wait_while_open(call_log, call_id, self._deadline_s)
        if isinstance(state, Compensating | Compensated | Escalated) and not has_no_effect(state):
            state = await self._resolve_aborted_state(state)
        if isinstance(state, Running) or (state is None and self._may_still_open(request.at_ms)):
            self._revisit_next_time(request)
            return
        lost = await load_call(call_log, request, self._conversation, state)
        if lost is None:
            # Another conversation may have opened it under the same key. Leave it to the later steps.
            self._handled_ids.remove(call_id)
            return
        self._undo_by_handled_id[call_id] = lost.undo
        self._updates.add_lost(lost, parent)

    async def _wait_for_superseded_call(self, request: _RequestRecord) -> None:
        """Wait for a superseded agent run's call to open and complete, so that the model does not repeat it.

        Only the call's own deadline bounds the wait. The periodic query detects a log outage.
        """
        call_log = self._call_log
        entry = request.entry
        now_s = asyncio.get_running_loop().time
        age_s = (self._head.now_ms - request.at_ms) / 1000
        async with aclosing(call_log.watch_states(entry.call_id, now_s() + CALL_OPEN_TIMEOUT_S - age_s)) as states:
            async for state in states:
                if state is not None:
                    break
        while True:
            deadline_s = now_s() + _REQUERY_INTERVAL_S
            state = await wait_while_open(call_log, entry.call_id, deadline_s)
            parent_state = await find_unsettled_parent(call_log, entry.parent_id, self._parent_ids, deadline_s)
            if not isinstance(state, Running) and not isinstance(parent_state, Running):
                return

    async def _resolve_aborted_state(self, aborted: Compensating | Compensated | Escalated) -> CallState | None:
        """Return the state with its abort reason.

        A *finishing* call (`in_doubt="finish"`) is retried or looked up after a timeout, so it may still succeed. Wait
        for that, and return `UnderWay` if time runs out.
        """
        call_log = self._call_log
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

    def _is_handled_as_lost(self, interim: _InterimRecord) -> bool:
        call_id = interim.entry.call_id
        if interim.number > self._old_bookmark.seen_count:
            # The interim result came after the bookmark was saved, so a history that lacks the call lacks it as well.
            return call_id in self._handled_ids
        # The history has the interim result, which needs an update unless the call is being reported anyway.
        return any(lost.call.call_id == call_id for lost in self._updates.lost)

    async def _collect_outcome(
        self, interim: _InterimRecord, state: CallState | None, *, is_escalation_reported: bool
    ) -> None:
        state, undo = await self._call_log.fetch_with_undo(state)
        if state is None or isinstance(state, Cancelled) or undo is not None:
            return  # a rollback has its own entry, for `_collect_rolled_back`
        if isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.DUPLICATE:
            # Not a real failure: the call was redirected to an earlier duplicate, which may have an effect.
            return
        # Unlike `is_settled`, `is_final` accepts a success or failure while another attempt's effect is being undone.
        has_ended = not isinstance(state, Running) and is_final(state)
        is_new_escalation = isinstance(state, Escalated) and not is_escalation_reported
        if has_ended or is_new_escalation:
            call = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
            self._updates.new_outcomes.append(
                LoggedCall(interim.entry.to_fields(), call, state, undo=None, number=interim.number)
            )
        if has_ended:
            return
        if is_escalation_reported or is_new_escalation:
            self._report_again_when_final(interim)
        else:
            self._revisit_next_time(interim)

    async def _mark_retried_calls(self, requests: list[_RequestRecord]) -> None:
        for ended in self._updates.new_outcomes:
            has_left_no_effect = not ended.may_have_effect
            if has_left_no_effect and await self._was_retried(ended, requests):
                self._updates.retried_ids.add(ended.call.call_id)

    async def _was_retried(self, original: LoggedCall, requests: list[_RequestRecord]) -> bool:
        """Return whether a later, equal request may have an effect. If so, the model must not be told to retry."""
        for request in requests:
            if request.number > original.position and request.entry.tool == original.call.tool:
                state = await self._call_log.fetch_state(request.entry.call_id)
                retry = await load_call(self._call_log, request, self._conversation, state)
                if retry is not None and retry.may_have_effect and retry.call.arguments == original.call.arguments:
                    return True
        return False

    async def _collect_rolled_back(self, record: _RollbackRecord) -> None:
        """Report the start or the end of a rollback, and revisit it until its undo is settled (has no work left)."""
        call_id = record.entry.call_id
        if call_id in self._handled_ids:
            undo = self._undo_by_handled_id.get(call_id)
        else:
            state, undo = await self._call_log.fetch_with_undo(await self._call_log.fetch_state(call_id))
            if not isinstance(state, Committed) or undo is None:
                # The entry is written before the undo opens, so the undo may be yet to come.
                if state is not None and self._may_still_open(record.at_ms):
                    self._revisit_next_time(record)
                return
            if is_settled(undo) or not self._was_reported_unfinished(record):
                call = await self._call_log.fetch_tool_call(call_id, state.incarnation)
                self._updates.rolled_back.append(LoggedCall(record.entry.to_fields(), call, state, undo))
        if undo is not None and not is_settled(undo):
            self._report_again_when_final(record)


def _list_rollbacks(records: list[_Record], foreign_rollbacks: list[_RollbackRecord]) -> list[_RollbackRecord]:
    """Return one record per call, preferring this conversation's newest."""
    rollback_by_id: dict[str, _RollbackRecord] = {}
    for record in records:
        if isinstance(record.entry, CallRolledBack):
            rollback_by_id[record.entry.call_id] = LedgerRecord(record.number, record.at_ms, record.entry)
    for rollback in foreign_rollbacks:
        rollback_by_id.setdefault(rollback.entry.call_id, rollback)
    return list(rollback_by_id.values())


def _index_interim_results(records: list[_Record]) -> dict[str, _InterimRecord]:
    """Return each call's first interim result, preferring one whose caller needs the final outcome."""
    interim_by_id: dict[str, _InterimRecord] = {}
    for record in records:
        if isinstance(entry := record.entry, InterimReported):
            first = interim_by_id.get(entry.call_id)
            # `expects_undo`: the caller was told "not done", so a successful undo is no news to it.
            if first is None or (first.entry.expects_undo and not entry.expects_undo):
                interim_by_id[entry.call_id] = LedgerRecord(record.number, record.at_ms, entry)
    return interim_by_id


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
