"""Find the calls whose results were lost from a chat history, so that the model does not repeat them.

An agent books a flight, and crashes before it saves the result. The request is still in the conversation's ledger, an
append-only list in the log. For each request whose result the history lacks, `LostCallCollector.collect` waits for the
call and its parents, and then decides:

    it or a parent is still running     defer it to the next scan
    its effect may exist                report it in `updates.lost`
    it succeeded, but was rolled back   report it in `updates.lost_and_undone`
    otherwise                           no report, since it left no effect

This is step 1 of `fetch_updates`, whose later steps use the returned `LostCalls` to skip the calls dealt with here.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container
from contextlib import aclosing
from typing import NamedTuple

from epochfence.calls import ledgers
from epochfence.calls.attempts.attempt_ledger import read_attempt_outcome
from epochfence.calls.call_log import LedgerRecord
from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, to_call_ref
from epochfence.calls.conversation.exclusive_runs import CALL_OPEN_TIMEOUT_S, ExclusiveRun
from epochfence.calls.conversation.listing import find_unfinished_ancestor, load_call, wait_while_running
from epochfence.calls.conversation.scan import ConversationScan, RequestRecord
from epochfence.calls.ledgers import CallRequested, InterimReported
from epochfence.calls.ledgers.attempts import AttemptOutcome
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.clients.outcomes import (
    Compensated,
    Compensating,
    Escalated,
    Permit,
    UnderWay,
)
from epochfence.conventions.endings import uses_forward_recovery
from epochfence.wire.call_names import KEY_PREFIX

_IsResultMissing = Callable[[CallRequested], bool | None]
"""Returns whether the history lacks the request's result, or None while a caller is still waiting for that result."""

LeaseWaiter = Callable[[str], Awaitable[UnderWay | None]]
"""Takes a call_id. See `finishing/expired_leases.py`."""

_REQUERY_INTERVAL_S = 30


class LostCalls(NamedTuple):
    handled_or_deferred_ids: set[str]
    """The scan skips these when it reports rollbacks."""
    undo_by_id: dict[str, OpenedState]
    """The state of each rolled-back call's undo, so that the scan can revisit the unfinished ones."""
    missing_ids: set[str]
    """All calls whose results the history lacks, whether or not the log still has them."""

    def covers_outcome(self, scan: ConversationScan, in_progress: LedgerRecord[InterimReported]) -> bool:
        """Whether the scan should skip this call when it reports outcomes."""
        call_id = in_progress.entry.call_id
        if in_progress.number > scan.old_bookmark.seen_count:  # the model has not seen "in progress"
            return call_id in self.handled_or_deferred_ids
        # `collect` omits calls without an effect. But a model that saw "in progress" must hear of a failure too.
        return any(lost.call.call_id == call_id for lost in scan.updates.lost)


class LostCallCollector:
    """Adds lost calls to `scan.updates`.

    `parent_ids` are the calls that this agent itself runs inside, so waiting for them would deadlock. `exclusive_run`
    is the current agent run, which may have superseded earlier ones.
    """

    def __init__(
        self,
        scan: ConversationScan,
        parent_ids: Container[str],
        deadline_s: float,
        exclusive_run: ExclusiveRun | None,
        wait_for_expired_lease: LeaseWaiter,
    ) -> None:
        self._wait_for_expired_lease = wait_for_expired_lease
        self._scan = scan
        self._parent_ids = parent_ids
        self._deadline_s = deadline_s
        self._exclusive_run = exclusive_run
        self._handled_or_deferred_ids: set[str] = set()
        self._undo_by_id: dict[str, OpenedState] = {}

    async def collect(
        self, requests: list[RequestRecord], delivered_ids: set[str], is_result_missing: _IsResultMissing
    ) -> LostCalls:
        """Calls in `delivered_ids` are not lost, because the model repeated the request and got the result."""
        scan = self._scan
        requests_without_result = []
        for request in requests:
            is_missing = is_result_missing(request.entry)
            if is_missing is None:
                scan.revisit_next_time(request)
            elif is_missing and request.entry.call_id not in delivered_ids:
                await self._report_or_defer(request)
                requests_without_result.append(request)
        # The model believes that these succeeded. Leave them out, so that the scan does report their rollback.
        known_ids = await _find_calls_known_by_key(scan, requests_without_result, is_result_missing)
        undone = scan.updates.lost_and_undone
        scan.updates.lost_and_undone = [lost for lost in undone if lost.call.call_id not in known_ids]
        if scan.updates.suspended:  # only a request's newest run tells whether it still waits
            newest_ids = {tuple(RequestView(one.entry.to_fields()).path): one.entry.call_id for one in requests}
            suspended = scan.updates.suspended
            scan.updates.suspended = [one for one in suspended if one.call.call_id in newest_ids.values()]
        missing_ids = {request.entry.call_id for request in requests_without_result}
        return LostCalls(self._handled_or_deferred_ids - known_ids, self._undo_by_id, missing_ids)

    def _defer(self, request: RequestRecord) -> None:
        self._handled_or_deferred_ids.add(request.entry.call_id)
        self._scan.revisit_next_time(request)

    async def _report_or_defer(self, request: RequestRecord) -> None:
        call_log = self._scan.call_log
        call_id = request.entry.call_id
        under_way = None
        if self._exclusive_run is not None and self._exclusive_run.has_superseded(request.entry):
            under_way = await self._wait_for_superseded_call(request)
        parent = await find_unfinished_ancestor(call_log, request.entry.parent_id, self._parent_ids, self._deadline_s)
        if isinstance(parent, Permit):  # the enclosing call may still fail, which would undo this one
            self._defer(request)
            return
        state = under_way or await self._wait_for_outcome(call_id)
        if isinstance(state, Permit) or (state is None and self._scan.may_still_appear(request.at_ms)):
            self._defer(request)
            return
        lost = await load_call(call_log, request, self._scan.conversation, state)
        if lost is None:  # it never opened, has expired, or was opened by another conversation with the same key
            return
        self._handled_or_deferred_ids.add(call_id)
        lost = await self._scan.pending_rollbacks.attach(lost)
        if lost.undo is not None:
            self._undo_by_id[call_id] = lost.undo
        if await call_log.awaits_only_last_undo(lost.undo):  # its rollback has returned, so it is not restored
            self._scan.updates.lost_and_undone.append(lost)
            return
        # Applies the table's last three rows. By now `parent` is None or is being undone. In that case a success is
        # reported as being undone too, since the parent's undo will reach it.
        self._scan.updates.add_lost(lost, parent)

    async def _wait_for_outcome(self, call_id: str) -> CallState | None:
        state = await wait_while_running(self._scan.call_log, call_id, self._deadline_s)
        # An aborted call may have an effect while its undo runs (Compensating) or needs an operator (Escalated), and
        # even after that undo (Compensated) while another attempt's effect is still being undone.
        if isinstance(state, Compensating | Compensated | Escalated) and not has_no_effect(state):
            return await self._resolve_aborted_state(state)
        return state

    async def _wait_for_superseded_call(self, request: RequestRecord) -> UnderWay | None:
        """Wait for a call of the agent run that this one has taken over from, so that the model does not repeat it.

        Only the call's own deadline bounds the wait. The periodic query detects a log outage. Return a state only if
        the wait has ended early, because the call needs the model to repeat it.
        """
        call_log = self._scan.call_log
        entry = request.entry
        now_s = asyncio.get_running_loop().time
        age_s = (self._scan.head.now_ms - request.at_ms) / 1000
        # The ledger entry can precede its call, so first wait for the call to appear.
        open_deadline_s = now_s() + CALL_OPEN_TIMEOUT_S - age_s
        await call_log.wait_for_state(entry.call_id, lambda state: state is not None, open_deadline_s)
        if entry.parent_id is None and (under_way := await self._wait_for_expired_lease(entry.call_id)):
            return under_way
        while True:
            deadline_s = now_s() + _REQUERY_INTERVAL_S
            state = await wait_while_running(call_log, entry.call_id, deadline_s)
            parent_state = await find_unfinished_ancestor(call_log, entry.parent_id, self._parent_ids, deadline_s)
            if not isinstance(state, Permit) and not isinstance(parent_state, Permit):
                return None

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
                if attempt_outcome not in (None, AttemptOutcome.KEPT):  # the retries have ended without a result
                    return state
        assert isinstance(state, Compensating), "the wait has ended"
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)


async def _find_calls_known_by_key(
    scan: ConversationScan, requests_without_result: list[RequestRecord], is_result_missing: _IsResultMissing
) -> set[str]:
    """Return the calls that only seem lost, because the model knows them through another request.

    Two requests with the deduplication key `order-42` share one call. If the history has the first one's success and
    lacks only the second, the model believes that the order exists.
    """
    # A lost call whose effect may exist is reported in any case.
    ids_with_effect = {lost.call.call_id for lost in scan.updates.lost}
    position_by_id = {record.entry.call_id: record.number for record in requests_without_result}
    shared_ids = {call_id for call_id in position_by_id if call_id.startswith(KEY_PREFIX)} - ids_with_effect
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
            if is_other_request and (was_handled_earlier or is_result_missing(entry) is False):
                known_ids.add(entry.call_id)
    return known_ids
