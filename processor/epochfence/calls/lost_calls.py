"""Find the calls whose results were lost from a chat history, so that the model does not repeat them.

An agent books a flight, and crashes before it saves the result. The request is still in the conversation's ledger, an
append-only list in the log. For each request whose result the history lacks:

1. Wait for the call and its parents. If one is still running at the deadline, leave the call for the next scan.
2. If its effect may exist, add it to `updates.lost`. If it succeeded but was rolled back, add it to
   `updates.lost_and_undone`. Any other call left no effect, and needs no report.
"""

import asyncio
from collections.abc import Callable, Container
from contextlib import aclosing
from typing import NamedTuple

from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, to_call_ref
from epochfence.calls.conversation_calls import find_unfinished_ancestor, load_call, wait_while_running
from epochfence.calls.conversation_scan import ConversationScan, RequestRecord
from epochfence.calls.exclusive_runs import CALL_OPEN_TIMEOUT_S, ExclusiveRun
from epochfence.calls.finishing.attempt_ledger import read_attempt_outcome
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.outcomes import (
    Compensated,
    Compensating,
    Escalated,
    Running,
    UnderWay,
)
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.ledgers import CallRequested, InterimReported

_IsRequestMissing = Callable[[CallRequested], bool | None]
"""Returns whether the history lacks the request's result, or None if that is not known yet."""

_REQUERY_INTERVAL_S = 30


class LostCalls(NamedTuple):
    ids: set[str]
    """Includes the calls left for the next scan. None of them needs a separate report of its rollback."""
    undo_by_id: dict[str, OpenedState]

    def covers_outcome(self, scan: ConversationScan, interim: LedgerRecord[InterimReported]) -> bool:
        """Whether a call that returned "in progress" is handled as lost, so its outcome needs no separate report."""
        call_id = interim.entry.call_id
        has_model_seen_interim = interim.number <= scan.old_bookmark.seen_count
        if not has_model_seen_interim:
            return call_id in self.ids
        # Step 2 omits calls without an effect. But a model that saw "in progress" must hear of a failure too.
        return any(lost.call.call_id == call_id for lost in scan.updates.lost)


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
        self._lost_ids: set[str] = set()
        self._undo_by_id: dict[str, OpenedState] = {}

    async def collect(
        self, requests: list[RequestRecord], delivered_ids: set[str], is_request_missing: _IsRequestMissing
    ) -> LostCalls:
        """Calls in `delivered_ids` are not lost, because the model repeated the request and got the result."""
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
        return LostCalls(self._lost_ids - known_ids, self._undo_by_id)

    def _defer(self, request: RequestRecord) -> None:
        self._lost_ids.add(request.entry.call_id)
        self._scan.revisit_next_time(request)

    async def _collect_lost(self, request: RequestRecord) -> None:
        call_log = self._scan.call_log
        call_id = request.entry.call_id
        if self._exclusive_run is not None and request.entry.run_id not in (None, self._exclusive_run.id):
            await self._wait_for_superseded_call(request)
        parent = await find_unfinished_ancestor(call_log, request.entry.parent_id, self._parent_ids, self._deadline_s)
        if isinstance(parent, Running):  # the enclosing call may still fail, which would undo this one
            self._defer(request)
            return
        state: CallState | None = await wait_while_running(call_log, call_id, self._deadline_s)
        if isinstance(state, Compensating | Compensated | Escalated) and not has_no_effect(state):
            state = await self._resolve_aborted_state(state)
        if isinstance(state, Running) or (state is None and self._scan.may_still_appear(request.at_ms)):
            self._defer(request)
            return
        lost = await load_call(call_log, request, self._scan.conversation, state)
        if lost is None:
            # It never opened, has expired, or was opened by another conversation that used the same key.
            return
        self._lost_ids.add(call_id)
        if lost.undo is not None:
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
            parent_state = await find_unfinished_ancestor(call_log, entry.parent_id, self._parent_ids, deadline_s)
            if not isinstance(state, Running) and not isinstance(parent_state, Running):
                return

    async def _resolve_aborted_state(self, aborted: Compensating | Compensated | Escalated) -> CallState | None:
        """Return the state with its abort reason.

        With forward recovery, a timed-out call is retried or looked up instead of undone, so it may still succeed. Wait
        for that, and if time runs out, return `UnderWay`: the model is told that recovery is under way.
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
                attempt_outcome = await read_attempt_outcome(call_log, to_call_ref(state))
                is_retrying_or_accepting_late_result = attempt_outcome in (None, AttemptOutcome.KEPT)
                if not is_retrying_or_accepting_late_result:
                    return state
        assert isinstance(state, Compensating), "the wait has ended"
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)


async def _find_calls_known_by_key(
    scan: ConversationScan, lost_requests: list[RequestRecord], is_request_missing: _IsRequestMissing
) -> set[str]:
    """Return the calls that only seem lost, because the model knows them through another request.

    Two requests with the deduplication key `order-42` share one call. If the history has the first one's success and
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
