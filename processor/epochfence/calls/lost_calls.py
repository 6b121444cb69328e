"""Find the *lost* calls of a conversation: those that the log lists, but whose result the chat history lacks.

An agent books a flight, and crashes before it saves the result. Unless the model is told, it will book again. If the
booking is still running, it is waited for until a deadline, and then left for the next scan of the conversation.
A scan reads the log's list of requests (the *ledger*), starting at the *bookmark* that the previous scan left.
"""

import asyncio
from collections.abc import Callable, Container
from contextlib import aclosing

from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, to_call_ref
from epochfence.calls.conversation_calls import find_unsettled_parent, load_call, wait_while_open
from epochfence.calls.conversation_scan import ConversationScan, RequestRecord
from epochfence.calls.exclusive_runs import CALL_OPEN_TIMEOUT_S, ExclusiveRun
from epochfence.calls.finishing.attempt_ledger import read_attempt_outcome
from epochfence.clients.outcomes import Compensated, Compensating, Escalated, Running, UnderWay
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.ledgers import CallRequested

_IsRequestMissing = Callable[[CallRequested], bool | None]
"""Returns whether the history lacks the request's result, or None if that is not known yet."""

_REQUERY_INTERVAL_S = 30
_IN_PROGRESS_OUTCOMES = (None, AttemptOutcome.KEPT)
"""The call is still being retried (None), or its late result is being accepted (KEPT)."""


class LostCallCollector:
    """Adds lost calls to `scan.updates`.

    `parent_ids` are the calls that this agent itself runs inside, so waiting for them would deadlock. `exclusive_run`
    is the current agent run, if it has taken the conversation over from all earlier ones.
    """

    def __init__(
        self, scan: ConversationScan, parent_ids: Container[str], deadline_s: float, exclusive_run: ExclusiveRun | None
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
        state: CallState | None = await wait_while_open(call_log, call_id, self._deadline_s)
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
            state = await wait_while_open(call_log, entry.call_id, deadline_s)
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
    scan: ConversationScan, lost_requests: list[RequestRecord], is_request_missing: _IsRequestMissing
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
