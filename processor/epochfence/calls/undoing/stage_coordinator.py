"""Let one replica run each stage of an undo, and choose the one that reports its success.

A timed-out booking may still arrive after its cancellation. So the undo is repeated in *stages*: IMMEDIATE, perhaps
INTERMEDIATE, and FINAL once the booking can no longer arrive. Every replica calls `complete_stage` for each:

1. Read the call's lease from the log. It also tells which stages are complete.
2. If this one is, return. If another replica holds the lease, wait and read again.
3. Take the lease, run the undo, and release the lease with the stage marked as complete.

The `guard` raises NoAnswer, which means "stop without a report", if the call was closed, if its undo was requested
anew, or if the undo is not due yet because an earlier failure is still backing off.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from functools import partial

from epochfence.calls.ledgers import UndoLeaseEntry
from epochfence.calls.recovery.unfinished_call import UnfinishedCall
from epochfence.calls.tools import PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.calls.undoing.rules import LeaseState, UndoStage, evaluate_lease, is_failure_report_pending
from epochfence.calls.undoing.undo_lease import LeaseUnconfirmedError, UndoLease
from epochfence.clients.compensator import NoAnswer
from epochfence.clients.round_trip import retry_delays_s
from epochfence.system.tasks import timeout

AsyncCallback = Callable[[], Awaitable[None]]
_StageFunction = Callable[[AsyncCallback], Awaitable[None]]
"""`async def run(confirm_lease)`. It may prepare slowly, but must await `confirm_lease()` just before it undoes."""

_MIN_HANG_LIMIT_MS = 120_000
_MAX_DOUBLINGS = 10
_REPORTER_GRACE_MS = 3_000


class StageCoordinator:
    """Serves one undo attempt. `acquire_slot` limits concurrent undos. `lock_resources` locks the data to restore."""

    def __init__(
        self,
        guard: UndoGuard,
        acquire_slot: Callable[[], AbstractAsyncContextManager[None]],
        tool: Tool,
        lock_resources: AsyncCallback | None,
    ) -> None:
        self._guard = guard
        self._call_log = guard.call_log
        self._acquire_slot = acquire_slot
        self._lock_resources = lock_resources
        self._lease = UndoLease(guard, tool, has_resources=lock_resources is not None)
        self.report_doubt = self._lease.report_doubt
        # Usually nobody has taken the lease before the first attempt, which therefore skips its first read.
        self._assume_lease_unused = guard.dispatch.attempt == 1 and lock_resources is None
        self._final_release_task: asyncio.Task[None] | None = None
        self._has_completed_final_stage = False
        self._failed_undo_in_flight_until_ms = 0

    async def complete_stage(
        self,
        stage: UndoStage,
        undo: _StageFunction | None,
        *,
        is_settling: bool = False,
        sufficient_stage: UndoStage | None = None,
    ) -> None:
        """Run `undo` unless some process has already completed this stage. If `undo` is None, just mark it complete.

        `is_settling` lets a rollback go on once the stage is complete. `sufficient_stage` is an earlier stage whose
        completion also makes `undo` unnecessary.
        Raises UndoFailedError, PersonNeeded or NoAnswer.
        """
        delays_s = retry_delays_s()
        while not self._has_completed_final_stage:
            if undo is not None and not self._assume_lease_unused:
                await self._guard.catch_up_with_log()  # a lagging replica must not take the locks or the lease
            call = self._guard.get_call_or_raise_if_not_due()
            lease_entry = await self._lease.load_newest(assume_empty=self._assume_lease_unused)
            self._assume_lease_unused = False
            call = self._guard.get_call_or_raise_if_not_due()  # the call may have changed during the read
            self._failed_undo_in_flight_until_ms = lease_entry.doubt_until_ms
            undo_key = self._guard.dispatch.idempotency_key
            needed_stage = sufficient_stage or stage
            now_ms = self._call_log.now_ms() + self._guard.compute_setback_ms(lease_entry.lease_until_ms)
            state, base_entry = evaluate_lease(lease_entry, undo_key, needed_stage, now_ms)
            if state is LeaseState.DONE:
                return
            # If another replica has just failed, wait for its report, which starts a backoff for all of them.
            has_failed_elsewhere = is_failure_report_pending(lease_entry, call.attempt_seq, self._call_log.now_ms())
            if state is LeaseState.TAKEN or has_failed_elsewhere:
                next_poll_ms = self._call_log.now_ms() + next(delays_s) * 1000
                # A shutdown that cannot wait until `earliest_finish_ms` leaves the undo to another replica.
                await self._guard.wait_for_change(next_poll_ms, earliest_finish_ms=lease_entry.lease_until_ms)
                continue
            done_entry = replace(base_entry, completed_stage=stage, is_settling=is_settling)
            if await self._run_stage(call, base_entry, done_entry, undo):
                self._has_completed_final_stage = stage is UndoStage.FINAL
                return

    async def wait_for_turn_to_report(self) -> None:
        """Give the replica that completed FINAL time to report, because a second report is flagged as a violation."""
        if not self._has_completed_final_stage:
            await self._guard.sleep_until(self._call_log.now_ms() + _REPORTER_GRACE_MS)

    async def wait_until_no_undo_in_flight(self) -> None:
        """Wait until the next call on the same resources can safely start."""
        await self.wait_for_lease_release()  # our lease would delay it
        await self._guard.sleep_until(self._failed_undo_in_flight_until_ms)  # a failed undo could overwrite its write

    async def wait_for_lease_release(self) -> None:
        """Wait for the release after the final stage. It runs in the background, so as not to delay the report."""
        if self._final_release_task is not None:
            await asyncio.shield(self._final_release_task)

    async def _run_stage(
        self, call: UnfinishedCall, base_entry: UndoLeaseEntry, done_entry: UndoLeaseEntry, undo: _StageFunction | None
    ) -> bool:
        """Run the undo under the lease. Return False if it did not run and the lease must be reread.

        `base_entry` is the template for lease entries: it has the progress so far, and no holder.
        """
        if undo is None:
            return await self._lease.compare_and_append(done_entry)
        if self._lock_resources is not None:
            await self._lock_resources()
        async with self._acquire_slot():
            self._guard.raise_if_undo_not_needed()
            if not await self._lease.acquire(base_entry):
                return False
            try:
                await self._run_undo(call, base_entry, undo)
            except LeaseUnconfirmedError:
                return False
        entry = await self._lease.record_doubt(done_entry)
        self._failed_undo_in_flight_until_ms = entry.doubt_until_ms
        release = self._lease.release(entry)
        if entry.completed_stage == UndoStage.FINAL:
            self._final_release_task = self._guard.spawn(release)
        else:
            await release
        return True

    async def _run_undo(self, call: UnfinishedCall, base_entry: UndoLeaseEntry, undo: _StageFunction) -> None:
        attempt_seq = call.attempt_seq  # identifies this attempt across replicas; it may change during the undo
        # A hung undo is retried. The limit doubles after each failure, so a merely slow undo eventually completes.
        hang_limit_ms = max(self._lease.duration_ms, _MIN_HANG_LIMIT_MS) * 2 ** min(call.undo_failures, _MAX_DOUBLINGS)
        try:
            async with timeout(hang_limit_ms / 1000):
                await undo(partial(self._lease.confirm, base_entry))
        except Exception as error:
            await self._lease.release_after_error(base_entry, error, attempt_seq)
            if isinstance(error, PersonNeeded | NoAnswer):  # includes LeaseUnconfirmedError, a NoAnswer
                raise
            raise UndoFailedError(error) from None
