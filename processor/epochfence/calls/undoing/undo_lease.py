"""A lease that lets only one process at a time run a call's undo.

Every replica of an agent sees that a seat reservation timed out, and sets out to cancel it. If one finishes and the
seat is reserved again, a slower replica's cancellation would remove the new reservation. So they take turns through a
*ledger*: a list in the log with compare-and-append, whose newest entry is the state of the lease.

A request can take effect up to the tool's `settle` time after its `timeout`. An early undo may thus find nothing, so it
is repeated in *stages*, the FINAL one after that time. For each, `CompensationAttempt` calls `complete_stage`:

1. `_load_newest` is polled until the lease is free, or another process has completed the stage.
2. `_run_stage` waits for the call's locks (`claim_resources`) and a concurrency slot, and acquires the lease.
3. `_run_undo` starts the caller's function. That may first run a slow lookup, so it awaits `_check_before_undo` just
   before the undo itself.
4. `_release` frees the lease and marks the stage complete.

`NoAnswer` abandons this attempt silently. The `recovery.require_*` checks raise it if the attempt is obsolete, and
`require_due` also during a backoff. `PersonNeeded` hands the call to an operator.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.tools import PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing.rules import LeaseState, UndoStage, evaluate_lease, is_failure_report_pending
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients.cluster_retries import retry, retry_delays_s
from epochfence.clients.compensator import CompensationRun, NoAnswer, NotCompensated
from epochfence.clients.undo_slots import UndoSlots
from epochfence.errors import ClusterError
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, UndoLeaseEntry
from epochfence.protocol.conventions.relations import get_undo_target
from epochfence.system.asyncio_compat import timeout

log = Logger()

AsyncCallback = Callable[[], Awaitable[None]]
StageFunction = Callable[[AsyncCallback], Awaitable[None]]
"""Its argument is `_check_before_undo`: see step 3."""

_MIN_HANG_LIMIT_MS = 120_000
_MAX_DOUBLINGS = 10
_RENEW_AFTER_S = 0.25


class _LeaseUnconfirmedError(NoAnswer):
    """The lease is lost, or the log could not be read. The undo has not started."""


class UndoLease:
    """Covers one attempt of the compensation `run`. `claim_resources` is called before each stage that undoes."""

    def __init__(
        self,
        call_log: CallLog,
        recovery: CallRecovery,
        slots: UndoSlots,
        run: CompensationRun,
        tool: Tool,
        claim_resources: AsyncCallback | None,
    ) -> None:
        self._call_log = call_log
        self._recovery = recovery
        self._slots = slots
        self._run = run
        self._tool = tool
        self._claim_resources = claim_resources
        self._ledger = call_log.ledger(ledgers.undo_leases(CallRef(run.call_id, run.token.incarnation)))
        self._lease_ms = tool.timeout_ms + tool.settle_ms  # as long as the undo's own request can take effect
        # Most undos have one stage. So the first attempt expects an empty ledger, and does not read it.
        self._assume_empty_ledger = run.attempt == 1 and claim_resources is None
        self._last_seen_count = 0
        self._acquired_at_s = 0.0
        self._final_release_task: asyncio.Task[None] | None = None
        self.ran_final_stage = False
        """The process that ran the final stage sends the compensation's OK."""
        self.in_doubt_until_ms = 0
        """A request from a failed undo attempt may take effect until this time."""

    async def complete_stage(self, stage: UndoStage, undo: StageFunction | None) -> None:
        """Run `undo` unless some process has already completed this stage. If `undo` is None, just mark it complete.

        Raises UndoFailedError, PersonNeeded or NoAnswer.
        """
        delays_s = retry_delays_s()
        while not self.ran_final_stage:
            if undo is not None and not self._assume_empty_ledger:
                await self._recovery.wait_until_current()  # a lagging replica must not take the locks or the lease
            newest = await self._load_newest(self._recovery.require_due(self._run))
            call = self._recovery.require_due(self._run)  # the call may have changed during the read
            self.in_doubt_until_ms = newest.doubt_until_ms
            state, free_lease = evaluate_lease(newest, self._run.idempotency_key, stage, self._call_log.now_ms())
            if state is LeaseState.DONE:
                return
            has_failed_elsewhere = is_failure_report_pending(newest, call.attempt_seq, self._call_log.now_ms())
            if state is LeaseState.TAKEN or has_failed_elsewhere:
                next_poll_ms = self._call_log.now_ms() + next(delays_s) * 1000
                await self._recovery.wait_for_change(self._run, next_poll_ms, newest.lease_until_ms)
            elif await self._run_stage(call, free_lease, stage, undo):
                self.ran_final_stage = stage is UndoStage.FINAL
                return

    async def wait_for_release(self) -> None:
        """Wait until the final release is in the log. A call without resources can send its OK before that."""
        if self._final_release_task is not None:
            await asyncio.shield(self._final_release_task)

    async def _load_newest(self, call: UnfinishedCall) -> UndoLeaseEntry:
        head = None if self._assume_empty_ledger else await self._ledger.fetch_head()
        self._assume_empty_ledger = False
        self._last_seen_count = 0 if head is None else head.count
        newest = await self._ledger.read_newest_record(head)
        return call.lease if newest is None else newest.entry

    async def _run_stage(
        self, call: UnfinishedCall, free_lease: UndoLeaseEntry, stage: UndoStage, undo: StageFunction | None
    ) -> bool:
        """Run the undo under the lease. Return False if it did not run and the ledger must be reread.

        `free_lease` is an entry with the progress so far and no holder. Every entry written is derived from it.
        """
        if undo is None:
            return await self._compare_and_append(call, replace(free_lease, completed_stage=stage))
        if self._claim_resources is not None:
            await self._claim_resources()
        async with self._slots.acquire():
            self._recovery.require_undo_needed(self._run)
            if not await self._acquire(call, free_lease):
                return False
            try:
                await self._run_undo(call, free_lease, undo)
            except _LeaseUnconfirmedError:
                return False
        release = self._release(call, replace(free_lease, completed_stage=stage))
        if stage is UndoStage.FINAL:
            self._final_release_task = self._recovery.spawn(release)
        else:
            await release
        return True

    async def _acquire(self, call: UnfinishedCall, free_lease: UndoLeaseEntry, margin_s: float = 0) -> bool:
        """Acquire or renew the lease. Return False if another process won the race."""
        self._acquired_at_s = asyncio.get_running_loop().time()
        until_ms = self._call_log.now_ms() + self._lease_ms + round(margin_s * 1000)
        return await self._compare_and_append(call, replace(free_lease, lease_until_ms=until_ms))

    @property
    def _age_s(self) -> float:
        return asyncio.get_running_loop().time() - self._acquired_at_s

    async def _check_before_undo(self, call: UnfinishedCall, free_lease: UndoLeaseEntry) -> None:
        """Raise NoAnswer unless the undo may start now.

            the lease:  |-- margin --|-- settle --|-- timeout --|
                        acquired                  latest start

        If the log is so slow that the check ends after the latest start, renew the lease with a larger margin.
        """
        margin_s = 0.0
        while True:
            await self._renew_and_verify(call, free_lease, margin_s)
            can_finish_within_lease = self._age_s - margin_s <= max(self._tool.settle_ms / 1000, _RENEW_AFTER_S)
            if can_finish_within_lease:
                return
            # Limit the growth, so that a single long stall does not produce a huge lease.
            margin_s = min(2 * self._age_s, 2 * margin_s + self._lease_ms / 1000)

    async def _renew_and_verify(self, call: UnfinishedCall, free_lease: UndoLeaseEntry, margin_s: float) -> None:
        """Raise NoAnswer if the lease is lost, or the undo is no longer wanted."""
        try:
            if self._age_s > _RENEW_AFTER_S and not await self._acquire(call, free_lease, margin_s):
                raise _LeaseUnconfirmedError
            await self._recovery.wait_until_current()  # an operator may have closed the call
            if await self._is_lost():
                raise _LeaseUnconfirmedError
        except ClusterError:
            raise _LeaseUnconfirmedError from None
        self._recovery.require_undo_needed(self._run)

    async def _is_lost(self) -> bool:
        """Whether this process stalled until its lease expired and another process has taken over."""
        if self._age_s < self._lease_ms / 1000:
            return False
        head = await self._ledger.fetch_head()
        return head is not None and head.count != self._last_seen_count

    async def _run_undo(self, call: UnfinishedCall, free_lease: UndoLeaseEntry, undo: StageFunction) -> None:
        """On failure, release the lease and record whether the undo may still take effect."""
        attempt_seq = call.attempt_seq  # the number of the decision that triggered this attempt
        # A hung undo is retried. The limit doubles after each failure, so a merely slow undo eventually completes.
        hang_limit_ms = max(self._lease_ms, _MIN_HANG_LIMIT_MS) * 2 ** min(call.undo_failures, _MAX_DOUBLINGS)
        try:
            async with timeout(hang_limit_ms / 1000):
                await undo(partial(self._check_before_undo, call, free_lease))
        except Exception as error:
            failure = self._build_failure_entry(free_lease, error, attempt_seq)
            await retry(partial(self._compare_and_append, call, failure))
            if isinstance(error, PersonNeeded | NoAnswer):
                raise
            raise UndoFailedError(error) from None

    def _build_failure_entry(self, free_lease: UndoLeaseEntry, error: Exception, attempt_seq: int) -> UndoLeaseEntry:
        if isinstance(error, NoAnswer):
            return free_lease  # an abandoned attempt does not count as a failure
        failure = replace(free_lease, failed_attempt_seq=attempt_seq, failed_at_ms=self._call_log.now_ms())
        if isinstance(error, NotCompensated):
            return failure  # the undo declared that it did nothing
        started_ms = self._call_log.now_ms() - round(self._age_s * 1000)
        return replace(failure, doubt_until_ms=started_ms + self._lease_ms)

    async def _release(self, call: UnfinishedCall, entry: UndoLeaseEntry) -> None:
        is_accepted = await retry(partial(self._compare_and_append, call, entry))
        if not is_accepted and not await retry(partial(self._is_already_written, entry)):
            log.error(
                "an undo took longer than timeout + settle, so it may have removed the effect of a later call",
                tool=self._tool.name,
                call_id=get_undo_target(self._run.call_id, labels={}) or self._run.call_id,
                what_to_do="check the later calls on the same resource, and raise the tool's timeout or settle",
            )

    async def _is_already_written(self, entry: UndoLeaseEntry) -> bool:
        """Whether a rejected entry was in fact written by an earlier append whose acknowledgement was lost."""
        new_records = await self._ledger.read_records(await self._ledger.fetch_head(), self._last_seen_count)
        return bool(new_records) and new_records[0].entry == entry

    async def _compare_and_append(self, call: UnfinishedCall, entry: UndoLeaseEntry) -> bool:
        """Return False if another process has written to the ledger meanwhile."""
        head = await self._ledger.append(entry, expect=self._last_seen_count, keep_ms=self._tool.effect_window_ms)
        if head is None:  # the processor has not been upgraded to support ledgers, so keep the lease in memory
            call.lease = entry
            return True
        if head.accepted:
            self._last_seen_count = head.count
        return head.accepted
