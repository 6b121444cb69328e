"""Make the replicas of an agent agree on which of them runs an undo.

Every replica sees that a seat reservation timed out, and sets out to cancel it. If one succeeds and the seat is
reserved again, a slower replica's cancellation would remove the new reservation. So a replica first takes a lease in
the log, and records its progress when it releases it.

Progress is counted in *stages*: the undo is repeated, with the FINAL stage once the reservation can no longer arrive.
The `guard` raises `NoAnswer` to abandon an obsolete undo silently. `PersonNeeded` hands the call to an operator.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from epochfence.calls.tools import PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.calls.undoing.rules import LeaseState, UndoStage, evaluate_lease, is_failure_report_pending
from epochfence.calls.undoing.undo_lease import LeaseUnconfirmedError, UndoLease
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients.cluster_retries import retry_delays_s
from epochfence.clients.compensator import NoAnswer
from epochfence.clients.undo_slots import UndoSlots
from epochfence.protocol.conventions.ledgers import UndoLeaseEntry
from epochfence.system.asyncio_compat import timeout

AsyncCallback = Callable[[], Awaitable[None]]
StageFunction = Callable[[AsyncCallback], Awaitable[None]]
"""`async def run(confirm_lease)`. It may prepare slowly, but must await `confirm_lease()` just before it undoes."""

_MIN_HANG_LIMIT_MS = 120_000
_MAX_DOUBLINGS = 10


class StageCoordinator:
    """Serves one undo attempt. `slots` limits concurrent undos, and `claim_resources` locks the data to restore."""

    def __init__(self, guard: UndoGuard, slots: UndoSlots, tool: Tool, claim_resources: AsyncCallback | None) -> None:
        self._guard = guard
        self._call_log = guard.recovery.call_log
        self._slots = slots
        self._claim_resources = claim_resources
        self._lease = UndoLease(guard, tool)
        # Usually nobody has taken the lease before the first attempt, which therefore skips its first read.
        self._assume_lease_unused = guard.dispatch.attempt == 1 and claim_resources is None
        self._final_release_task: asyncio.Task[None] | None = None
        self.ran_final_stage = False
        """The process that ran the final stage reports the undo's success."""
        self.failed_undo_lands_until_ms = 0
        """A request from a failed undo attempt may take effect until this time."""

    async def complete_stage(self, stage: UndoStage, undo: StageFunction | None) -> None:
        """Run `undo` unless some process has already completed this stage. If `undo` is None, just mark it complete.

        Raises UndoFailedError, PersonNeeded or NoAnswer.
        """
        delays_s = retry_delays_s()
        while not self.ran_final_stage:
            if undo is not None and not self._assume_lease_unused:
                await (
                    self._guard.recovery.wait_until_current()
                )  # a lagging replica must not take the locks or the lease
            call = self._guard.require_backoff_elapsed()
            newest = await self._lease.load_newest(call, assume_empty=self._assume_lease_unused)
            self._assume_lease_unused = False
            call = self._guard.require_backoff_elapsed()  # the call may have changed during the read
            self.failed_undo_lands_until_ms = newest.doubt_until_ms
            state, base_entry = evaluate_lease(
                newest, self._guard.dispatch.idempotency_key, stage, self._call_log.now_ms()
            )
            if state is LeaseState.DONE:
                return
            # If another replica has just failed, wait for its report, which starts a backoff for all of them.
            has_failed_elsewhere = is_failure_report_pending(newest, call.attempt_seq, self._call_log.now_ms())
            if state is LeaseState.TAKEN or has_failed_elsewhere:
                next_poll_ms = self._call_log.now_ms() + next(delays_s) * 1000
                await self._guard.wait_for_change(next_poll_ms, needed_until_ms=newest.lease_until_ms)
            elif await self._run_stage(call, base_entry, stage, undo):
                self.ran_final_stage = stage is UndoStage.FINAL
                return

    async def wait_for_release(self) -> None:
        """Wait for the release after the final stage. It runs in the background, so as not to delay the report."""
        if self._final_release_task is not None:
            await asyncio.shield(self._final_release_task)

    async def _run_stage(
        self, call: UnfinishedCall, base_entry: UndoLeaseEntry, stage: UndoStage, undo: StageFunction | None
    ) -> bool:
        """Run the undo under the lease. Return False if it did not run and the lease must be reread.

        `base_entry` is the template for lease entries: it has the progress so far, and no holder.
        """
        if undo is None:
            return await self._lease.compare_and_append(call, replace(base_entry, completed_stage=stage))
        if self._claim_resources is not None:
            await self._claim_resources()
        async with self._slots.acquire():
            self._guard.require_undo_needed()
            if not await self._lease.acquire(call, base_entry):
                return False
            try:
                await self._run_undo(call, base_entry, undo)
            except LeaseUnconfirmedError:
                return False
        release = self._lease.release(call, replace(base_entry, completed_stage=stage))
        if stage is UndoStage.FINAL:
            self._final_release_task = self._guard.recovery.spawn(release)
        else:
            await release
        return True

    async def _run_undo(self, call: UnfinishedCall, base_entry: UndoLeaseEntry, undo: StageFunction) -> None:
        attempt_seq = call.attempt_seq  # identifies this attempt across replicas; it may change during the undo
        # A hung undo is retried. The limit doubles after each failure, so a merely slow undo eventually completes.
        hang_limit_ms = max(self._lease.duration_ms, _MIN_HANG_LIMIT_MS) * 2 ** min(call.undo_failures, _MAX_DOUBLINGS)
        try:
            async with timeout(hang_limit_ms / 1000):
                await undo(partial(self._lease.confirm, call, base_entry))
        except Exception as error:
            await self._lease.release_after_error(call, base_entry, error, attempt_seq)
            if isinstance(error, PersonNeeded | NoAnswer):
                raise
            raise UndoFailedError(error) from None
