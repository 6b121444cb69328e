"""A lease that lets only one process at a time run a call's undo.

Without it, a slow duplicate undo could remove the effect of the next call. An undo may run several times, and each run
(*stage*) does all its waiting before the final check:

1. Wait for the call's resources, a concurrency slot and a thread.
2. Acquire the lease by appending to the call's `undos` ledger. It lasts as long as the undo's request can take effect.
3. Run the tool's lookup, which may be slow.
4. Check that the lease is still held and the call is still open, then start the undo immediately.
5. Release the lease with another entry.

Raising `NoAnswer` ends the compensation attempt without reporting anything. `PersonNeeded` escalates it.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.open_calls import UnfinishedCall
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.tools import PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing.rules import LeaseState, Stage, awaits_report, lease_state
from epochfence.clients.cluster_retries import pauses_s, retry
from epochfence.clients.compensator import CompensationRun, NoAnswer, NotCompensated
from epochfence.clients.undo_slots import UndoSlots
from epochfence.errors import ClusterError
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, UndoLeaseEntry
from epochfence.protocol.conventions.relations import undone_by
from epochfence.system.asyncio_compat import timeout

log = Log()

Work = Callable[[], Awaitable[None]]
StageFunction = Callable[[Work], Awaitable[None]]
"""Runs one stage. It must await its argument, the final check, immediately before calling the tool's undo."""

_SHORTEST_TRY_MS = 120_000
_RENEW_AFTER_S = 0.25
"""The final check renews a lease that is older than this, so that the undo gets the full duration."""


class _UnconfirmedError(NoAnswer):
    """The lease is lost, or the log could not be read. The undo has not started."""


class UndoLease:
    """The lease for the stages of one attempt of the compensation `run`.

    `claim_resources` is called before each stage that runs the undo, if the call has resources.
    """

    def __init__(
        self,
        calls: CallLog,
        recovery: CallRecovery,
        slots: UndoSlots,
        run: CompensationRun,
        tool: Tool,
        claim_resources: Work | None,
    ) -> None:
        self._calls = calls
        self._recovery = recovery
        self._slots = slots
        self._run = run
        self._tool = tool
        self._claim_resources = claim_resources
        self._ledger = calls.ledger(ledgers.undos(CallRef(run.call_id, run.token.incarnation)))
        self._lease_ms = tool.timeout_ms + tool.settle_ms
        # Most undos have one stage. So the first attempt expects an empty ledger, and does not read it.
        self._expects_no_entry = run.attempt == 1 and claim_resources is None
        self._entries = 0
        """The ledger's length as last seen by this process."""
        self._leased_s = 0.0
        self._ending_last: asyncio.Task[None] | None = None
        self.has_run_last = False
        """The process that ran the final stage sends the compensation's OK."""
        self.doubt_until_ms = 0
        """A request from a failed undo attempt may take effect until this time."""

    async def do_stage(self, stage: Stage, undo: StageFunction | None) -> None:
        """Run `undo` unless some process has already completed this stage. If `undo` is None, just mark it complete.

        Raises UndoFailedError, PersonNeeded or NoAnswer.
        """
        pauses = pauses_s()
        while not self.has_run_last:
            if undo is not None and not self._expects_no_entry:
                await self._recovery.until_current()  # a lagging replica must not take a claim or the lease
            newest = await self._load_newest(self._recovery.require_due(self._run))
            call = self._recovery.require_due(self._run)
            self.doubt_until_ms = newest.doubt_until_ms
            state, entry = lease_state(newest, self._run.idempotency_key, stage, self._calls.now_ms())
            if state is LeaseState.DONE:
                return
            if state is LeaseState.TAKEN or awaits_report(newest, call.try_seq, self._calls.now_ms()):
                look_again_ms = self._calls.now_ms() + next(pauses) * 1000
                await self._recovery.pause(self._run, look_again_ms, newest.runs_until_ms)
            elif await self._run_stage(call, entry, stage, undo):
                self.has_run_last = stage is Stage.LAST
                return

    async def until_written(self) -> None:
        """Wait until the final release is in the log. A call without resources can send its OK before that."""
        if self._ending_last is not None:
            await asyncio.shield(self._ending_last)

    async def _load_newest(self, call: UnfinishedCall) -> UndoLeaseEntry:
        """Read the newest entry, and save the ledger's length for the next compare-and-append."""
        head = None
        if not self._expects_no_entry:
            head = await self._ledger.head()
        self._expects_no_entry = False
        self._entries = 0 if head is None else head.count
        newest = await self._ledger.newest(head)
        return call.lease if newest is None else newest.entry

    async def _run_stage(
        self, call: UnfinishedCall, entry: UndoLeaseEntry, stage: Stage, undo: StageFunction | None
    ) -> bool:
        """Perform steps 1 to 5. Return False if the undo did not run and the ledger must be reread."""
        if undo is None:
            return await self._write(call, replace(entry, done=stage))
        if self._claim_resources is not None:
            await self._claim_resources()
        async with self._slots.take():
            self._recovery.require_wanted(self._run)
            if not await self._take(call, entry):
                return False
            try:
                await self._run_undo(call, entry, undo)
            except _UnconfirmedError:
                return False
        releasing = self._release(call, replace(entry, done=stage))
        if stage is Stage.LAST:
            self._ending_last = self._recovery.beside_the_undos(releasing)
        else:
            await releasing
        return True

    async def _take(self, call: UnfinishedCall, entry: UndoLeaseEntry, margin_s: float = 0) -> bool:
        """Acquire or renew the lease. Return False if another process won the race."""
        self._leased_s = asyncio.get_running_loop().time()
        until_ms = self._calls.now_ms() + self._lease_ms + round(margin_s * 1000)
        return await self._write(call, replace(entry, runs_until_ms=until_ms))

    @property
    def _age_s(self) -> float:
        return asyncio.get_running_loop().time() - self._leased_s

    async def _check_last(self, call: UnfinishedCall, entry: UndoLeaseEntry) -> None:
        """Raise NoAnswer unless the undo may start now.

        A slow check can leave less time on the lease than the undo's timeout. In that case, repeat it with a longer
        lease, so that the undo eventually starts even if the log is consistently slow.
        """
        margin_s = 0.0
        while True:
            await self._confirm(call, entry, margin_s)
            if self._age_s - margin_s <= max(self._tool.settle_ms / 1000, _RENEW_AFTER_S):
                return
            # Limit the growth, so that a single long stall does not produce a huge lease.
            margin_s = min(2 * self._age_s, 2 * margin_s + self._lease_ms / 1000)

    async def _confirm(self, call: UnfinishedCall, entry: UndoLeaseEntry, margin_s: float) -> None:
        """Raise NoAnswer if the lease is lost, or the undo is no longer wanted."""
        try:
            if self._age_s > _RENEW_AFTER_S and not await self._take(call, entry, margin_s):
                raise _UnconfirmedError
            await self._recovery.until_current()  # an operator may have closed the call
            if await self._is_lost():
                raise _UnconfirmedError
        except ClusterError:
            raise _UnconfirmedError from None
        self._recovery.require_wanted(self._run)

    async def _is_lost(self) -> bool:
        """Whether this process stalled until its lease expired and another process has taken over."""
        if self._age_s < self._lease_ms / 1000:
            return False
        head = await self._ledger.head()
        return head is not None and head.count != self._entries

    async def _run_undo(self, call: UnfinishedCall, entry: UndoLeaseEntry, undo: StageFunction) -> None:
        """Run the undo with a timeout. On failure, release the lease and record whether it may still take effect."""
        try_seq = call.try_seq
        # A hung undo is retried. The timeout doubles after each failure, so that a merely slow undo eventually
        # completes.
        most_ms = max(self._lease_ms, _SHORTEST_TRY_MS) << min(call.failures, 10)
        try:
            async with timeout(most_ms / 1000):
                await undo(partial(self._check_last, call, entry))
        except Exception as error:
            failed = entry
            if not isinstance(error, NoAnswer):
                failed = replace(failed, failed_try=try_seq, failed_ms=self._calls.now_ms())
            if not isinstance(error, NotCompensated | NoAnswer):
                began_ms = self._calls.now_ms() - round(self._age_s * 1000)
                failed = replace(failed, doubt_until_ms=began_ms + self._lease_ms)
            await retry(partial(self._write, call, failed))
            if isinstance(error, PersonNeeded | NoAnswer):
                raise
            raise UndoFailedError(error) from None

    async def _release(self, call: UnfinishedCall, entry: UndoLeaseEntry) -> None:
        """Record that a stage is complete. Log an error if the undo was so slow that another process took over."""
        is_accepted = await retry(partial(self._write, call, entry))
        if not is_accepted and not await retry(partial(self._is_next_entry, entry)):
            log.error(
                "an undo took longer than timeout + settle, so it may have removed the effect of a later call",
                tool=self._tool.name,
                call_id=undone_by(self._run.call_id, {}) or self._run.call_id,
                what_to_do="check the later calls on the same thing",
            )

    async def _is_next_entry(self, entry: UndoLeaseEntry) -> bool:
        """Whether a rejected entry was in fact written by an earlier append whose acknowledgement was lost."""
        later = await self._ledger.entries(await self._ledger.head(), self._entries)
        return bool(later) and later[0].entry == entry

    async def _write(self, call: UnfinishedCall, entry: UndoLeaseEntry) -> bool:
        """Append an entry to the ledger. Returns False if another process has written to it meanwhile."""
        head = await self._ledger.append(entry, expect=self._entries, keep_ms=self._tool.quiet_ms)
        if head is None:
            # The log does not support ledgers, so keep the lease in memory.
            call.lease = entry
        elif head.accepted:
            self._entries = head.count
        return head is None or head.accepted
