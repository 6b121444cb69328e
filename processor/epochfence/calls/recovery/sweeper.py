"""Periodically look for open tool calls that nobody else will move forward.

Replicas send events to a central processor, which answers each with a decision. On a Timeout event, it raises the
call's *epoch*, a counter: it then rejects the tool's result and orders an undo. A sweep handles three cases:

1. Never started. The call opened after its caller had stopped waiting, so it is closed without an undo.
2. Overdue. Replica A dies during a booking with a 30 s timeout. At 32 s, replica B finds no heartbeat and sends the
   Timeout. The processor's own watchdog would do so too, but too late for a short-lived program.
3. Out of epochs. A late success arrives after the call has reached `max_epochs`, so the processor cannot order its
   undo. The sweep requests an extra epoch if the tool has an undo function, or if the call uses forward recovery,
   which accepts the result instead. With neither, the call is left to an operator. A restored call gets an epoch only
   for forward recovery: see `restored_calls.py`.
"""

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import Any

from epochfence.calls import ledgers
from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.attempts.attempt_state import deadline_ms, lease_end_ms, settled_at_ms
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts
from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.run_state import HEARTBEAT_INTERVAL_MS
from epochfence.clients.call_state import may_be_kept_by_operator
from epochfence.clients.compensator import Compensator
from epochfence.clients.outcomes import Permit
from epochfence.clients.planner_call import claim_unused_start_right, may_have_unused_start_right
from epochfence.clients.round_trip import new_id, submit_event
from epochfence.conventions.endings import NOT_STARTED_PAYLOAD
from epochfence.errors import EpochfenceError
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause
from epochfence.system.tasks import cancel_and_wait
from epochfence.wire.call_names import NO_RUNNER
from epochfence.wire.event_ids import ReasonCode

OVERDUE_GRACE_MS = 2_000
"""How long after a deadline the call's own process has to act before other replicas do."""
_SWEEP_INTERVAL_S = 0.5
_ALREADY_PASSED_MS = 0


class CallSweeper:
    """Acts only while `compensator`, which reads the decisions into `open_calls`, is caught up with the log."""

    def __init__(self, call_log: CallLog, open_calls: OpenCalls, compensator: Compensator) -> None:
        self._call_log = call_log
        self._connection = call_log.connection
        self._open_calls = open_calls
        self._compensator = compensator
        self._task: asyncio.Task[None] | None = None

    def ensure_running(self) -> None:
        """Sweep in the background until no call is open. Called after each batch of decisions, once caught up.

        Shutdown does not wait for this loop. It calls `sweep` one last time, and then `close`.
        """
        if self._open_calls.calls and self._task is None:
            self._task = self._compensator.spawn(self._sweep_loop(), delays_end=False)

    async def close(self) -> None:
        await cancel_and_wait([] if self._task is None else [self._task])

    async def _sweep_loop(self) -> None:
        try:
            while self._open_calls.calls:
                await self.sweep()
                await asyncio.sleep(_SWEEP_INTERVAL_S)
        finally:
            self._task = None

    async def sweep(self) -> None:
        if self._compensator.is_caught_up:
            await self._close_never_started_calls()
        if self._compensator.is_caught_up:
            stuck_calls = filter(self._needs_new_epoch, self._open_calls)
            await _gather_best_effort([self._request_new_epoch(call) for call in stuck_calls])

    async def _close_never_started_calls(self) -> None:
        candidates = [call for call in self._open_calls if self._may_never_have_started(call)]
        for call in candidates:
            call.unchecked_open_decision = None
        await _gather_best_effort([close_if_never_started(self._call_log, call) for call in candidates])

    def _may_never_have_started(self, call: UnfinishedCall) -> bool:
        """A filter that needs no request. The proof is left to `close_if_never_started`."""
        open_decision = call.unchecked_open_decision
        if open_decision is None or call.aborted_at_ms is not None or not self._is_assigned_to_this_program(call):
            return False
        if self._open_calls.is_local(call.call_id):
            return False  # this process is running it, waiting for it, or has already timed it out
        if not may_have_unused_start_right(open_decision):
            return False  # the decision came within the caller's limit, and no caller in this process gave up
        # Leave the first half of the timeout for a repeated request to start the tool.
        return self._call_log.now_ms() >= (call.opened_at_ms or 0) + call.timeout_ms // 2

    def _is_assigned_to_this_program(self, call: UnfinishedCall) -> bool:
        return call.runner == self._call_log.source  # all replicas of a program share this name

    def _needs_new_epoch(self, call: UnfinishedCall) -> bool:
        if call.lacks_epoch:  # case 3
            return call.can_undo_or_accept_late_result
        return self._is_overdue(call)

    def _is_overdue(self, call: UnfinishedCall) -> bool:
        has_local_task = call.call_id in self._open_calls.local_task_counts  # that task enforces the timeout itself
        if call.aborted_at_ms is not None or has_local_task:
            return False
        runs_tool = call.runner != NO_RUNNER  # false for bookkeeping calls, such as a rollback
        if runs_tool and not self._is_assigned_to_this_program(call):
            return False
        timeout_ms = call.timeout_ms if runs_tool else 0
        overdue_at_ms = (call.opened_at_ms or 0) + timeout_ms + OVERDUE_GRACE_MS
        check_ms, now_ms = max(overdue_at_ms, call.next_check_ms), self._call_log.now_ms()
        max_wait_ms = call.timeout_limits_ms[1] + OVERDUE_GRACE_MS
        return now_ms >= check_ms - call.compute_setback_ms(check_ms, now_ms, max_wait_ms)

    async def _request_new_epoch(self, call: UnfinishedCall) -> None:
        if call.lacks_epoch:
            await self._request_extra_epoch(call)
        else:
            await self._time_out_unless_alive(call)

    async def _time_out_unless_alive(self, call: UnfinishedCall) -> None:
        # Fetching also syncs the log's clock, so local clock skew cannot abort another process's call.
        asked_s = asyncio.get_running_loop().time()
        alive_until_ms = await _fetch_alive_until_ms(self._call_log, call)
        if asyncio.get_running_loop().time() - asked_s > _SWEEP_INTERVAL_S and not call.had_grace_for_stall:
            # The call's own process may have waited for the same ledger, so its grace period starts only now.
            call.had_grace_for_stall = True
            alive_until_ms = max(alive_until_ms, self._call_log.now_ms())
        call.next_check_ms = alive_until_ms + OVERDUE_GRACE_MS
        # Check again: the deadline may have moved, and decisions may have arrived during the fetch.
        if not call.lacks_epoch and self._is_overdue(call):
            await self._send_timeout(call, Cause.WATCHDOG)

    async def _request_extra_epoch(self, call: UnfinishedCall) -> None:
        """Send a Timeout with cause OPERATOR, the only event that can raise the epoch beyond `max_epochs`."""
        must_not_undo = await self._may_be_kept_by_operator(call)
        if not call.lacks_epoch or self._open_calls.calls.get(call.call_id) is not call:
            return  # another replica or an operator was first
        if must_not_undo:
            self._open_calls.drop(call)
            return
        token_before_request = call.token
        # Forward recovery accepts a late result instead of undoing it. Without the reason code, the
        # Timeout would look like a cancellation.
        reason_code = ReasonCode.LATE_RESULT.value if call.recovers_forward else ""
        await self._send_timeout(call, Cause.OPERATOR, reason_code)
        if call.token == token_before_request:  # the new epoch has not been read yet, so the next sweep would ask again
            call.has_late_result_but_no_epoch = False  # only now, so that an outage merely delays the request
            call.is_reconciliation_due = False

    async def _may_be_kept_by_operator(self, call: UnfinishedCall) -> bool:
        """Whether an operator may have closed the call to keep the effect that its late result now reports."""
        late_result = call.late_result_after_close
        # An undo that was ordered after the late result supersedes the way in which the call was closed before.
        if late_result is None or call.undo_decision is not None:
            return False
        return await may_be_kept_by_operator(self._connection, late_result)

    async def _send_timeout(self, call: UnfinishedCall, cause: Cause, reason_code: str = "") -> None:
        # Replicas delay the undo of a call that is not theirs. Adopting it lets this one start without that delay.
        self._open_calls.adopted_ids.add(call.call_id)
        incarnation, epoch = call.token
        source = self._call_log.source
        event = Timeout(new_id(reason_code), call.call_id, epoch, incarnation, cause, source, self._connection.now_ms())
        with self._connection.watch(call.call_id) as watch:
            await submit_event(self._connection, watch, event, self._call_log.answer_timeout_ms)


async def _gather_best_effort(coroutines: list[Coroutine[Any, Any, None]]) -> None:
    """Run the coroutines concurrently, ignoring log errors: the watchdog eventually times out every call."""
    for result in await asyncio.gather(*coroutines, return_exceptions=True):
        if isinstance(result, BaseException) and not isinstance(result, EpochfenceError):
            raise result


async def close_if_never_started(log: CallLog, call: UnfinishedCall) -> None:
    """Close a call that opened after its caller stopped waiting, for example during a processor outage.

    Its tool never started, so undoing or escalating it at the deadline would be pointless. The log grants the right to
    start a call's tool only once. After half the timeout, recovery acquires that right without using it, which proves
    that the tool has not started and never will. The call then fails as "not started", and a repeated request runs the
    tool.

    Report the open call as not started, if this process can prove it. Raises ClusterError.
    """
    if call.tool.idempotent and not call.recovers_forward:
        # No proof is possible: version 0.4.0 restarts such tools without the start right and without a record.
        return
    permit = await claim_unused_start_right(log.connection, call.call_id, log.source, log.answer_timeout_ms)
    if permit is None:
        return
    if call.recovers_forward and not await _block_further_attempts(log, call, permit):
        return
    await log.planner.fail(permit, NOT_STARTED_PAYLOAD)


async def _block_further_attempts(log: CallLog, call: UnfinishedCall, permit: Permit) -> bool:
    """Mark the first attempt of an `in_doubt="finish"` call as refused, since retries need no start right.

    Return False if a caller has already started a retry.
    """
    ledger = AttemptLedger(log, to_call_ref(permit), initial_attempts(call.opened_at_ms or 0, call.timeout_ms))
    attempts = await ledger.update(partial(attempt_state.mark_no_effect, attempt_number=1))
    return attempts.started_count == 1 and attempts.outcome is AttemptOutcome.NO_EFFECT


async def _fetch_alive_until_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    """Return the time on the log's clock before which a call that looks overdue must not be aborted.

    Each way to outlast the first timeout is recorded in a ledger. With forward recovery, the caller keeps retrying the
    call or searching the backend. Any other tool can send heartbeats, or be started again if it is idempotent.
    """
    if call.recovers_forward:
        return await _fetch_forward_recovery_deadline_ms(call_log, call)
    alive_until_ms = await _fetch_heartbeat_deadline_ms(call_log, call)
    if call.tool.idempotent:
        return max(alive_until_ms, await _fetch_retry_deadline_ms(call_log, call))
    return alive_until_ms


async def _fetch_forward_recovery_deadline_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    """Return until when an attempt is running or its request can still take effect, up to the maximum timeout."""
    timeout_ms, max_timeout_ms = call.timeout_limits_ms
    opened_ms = call.opened_at_ms or 0
    attempts, _ = await AttemptLedger(call_log, call.ref, initial_attempts(opened_ms, timeout_ms)).read()
    if attempts.outcome is not None:
        return _ALREADY_PASSED_MS  # forward recovery has ended
    active_until_ms = max(lease_end_ms(attempts), settled_at_ms(attempts, call.tool.settle_ms))
    return min(active_until_ms, opened_ms + max_timeout_ms)


async def _fetch_heartbeat_deadline_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    timeout_ms, _ = call.timeout_limits_ms
    heartbeats = call_log.ledger(ledgers.heartbeats(call.ref))
    head = await heartbeats.fetch_head()
    heartbeat = await heartbeats.read_newest_record(head)
    return _ALREADY_PASSED_MS if heartbeat is None else heartbeat.at_ms + HEARTBEAT_INTERVAL_MS + timeout_ms


async def _fetch_retry_deadline_ms(call_log: CallLog, call: UnfinishedCall) -> int:
    """Return the deadline of an idempotent tool that a repeated request has started again, else a past time."""
    ledger = AttemptLedger(call_log, call.ref, Attempts(), uses_forward_recovery=False)
    return deadline_ms((await ledger.read()).attempts, call.tool.settle_ms)
