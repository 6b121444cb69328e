"""Lets one process at a time run the tool's undo. Otherwise a slow undo could remove the effect of the next call.

An undo waits first and checks last:

1. It waits for its resources, and for a slot and a thread.
2. It takes the lease by an entry in the ledger `undos`. The lease lasts as long as a request of the undo can land.
3. It asks the tool's lookup, which may be slow.
4. It checks that it still has the lease, and that nobody has closed the call. Then the undo starts at once.
5. It releases the lease by another entry.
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
"""Runs one stage. It awaits its argument, the last check, directly before the tool's undo."""

_SHORTEST_TRY_MS = 120_000
_RENEW_AFTER_S = 0.25
"""A lease that is older at the last check is renewed, so that the undo has all of it."""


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
        """The number of entries in the ledger, as this process has last read or written it."""
        self._leased_s = 0.0
        self._ending_last: asyncio.Task[None] | None = None
        self.has_run_last = False
        """Whether this process has done the last stage. That process sends the OK."""
        self.doubt_until_ms = 0
        """A failed try of the undo may land until this time."""

    async def do_stage(self, stage: Stage, undo: StageFunction | None) -> None:
        """Run `undo` as this stage, unless a process has done the stage. Without `undo`, only mark it as done.

        Raises UndoFailedError, PersonNeeded and NoAnswer.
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
        """Wait until the log has the last release. The OK of a call without resources need not wait for that."""
        if self._ending_last is not None:
            await asyncio.shield(self._ending_last)

    async def _load_newest(self, call: UnfinishedCall) -> UndoLeaseEntry:
        """Read the newest entry. The next write succeeds only if no other has come since."""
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
        """Take the steps of this module. Returns False if the undo has not run, and the ledger must be read again."""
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
        """Take or renew the lease. Returns False if another process was first."""
        self._leased_s = asyncio.get_running_loop().time()
        until_ms = self._calls.now_ms() + self._lease_ms + round(margin_s * 1000)
        return await self._write(call, replace(entry, runs_until_ms=until_ms))

    @property
    def _age_s(self) -> float:
        return asyncio.get_running_loop().time() - self._leased_s

    async def _check_last(self, call: UnfinishedCall, entry: UndoLeaseEntry) -> None:
        """Raise NoAnswer unless the undo may start now.

        A slow check can leave less of the lease than the undo's timeout. It is then repeated with a longer lease, so
        that the undo also starts on a log that is always slow.
        """
        margin_s = 0.0
        while True:
            await self._confirm(call, entry, margin_s)
            if self._age_s - margin_s <= max(self._tool.settle_ms / 1000, _RENEW_AFTER_S):
                return
            margin_s = min(2 * self._age_s, 2 * margin_s + self._lease_ms / 1000)  # one long pause adds little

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
        """Whether this process stood still for its whole lease, and another one has taken the next."""
        if self._age_s < self._lease_ms / 1000:
            return False
        head = await self._ledger.head()
        return head is not None and head.count != self._entries

    async def _run_undo(self, call: UnfinishedCall, entry: UndoLeaseEntry, undo: StageFunction) -> None:
        """Run the undo within a time limit.

        If it fails, release the lease, and record whether its request may still land.
        """
        try_seq = call.try_seq
        # An undo that hangs is retried. Each try gets twice the time, so that a slow undo ends too.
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
        """Record the end of a stage. If another process has taken over meanwhile, log that the undo was too slow."""
        is_accepted = await retry(partial(self._write, call, entry))
        if not is_accepted and not await retry(partial(self._is_next_entry, entry)):
            log.error(
                "an undo took longer than timeout + settle, so it may have removed the effect of a later call",
                tool=self._tool.name,
                call_id=undone_by(self._run.call_id, {}) or self._run.call_id,
                what_to_do="check the later calls on the same thing",
            )

    async def _is_next_entry(self, entry: UndoLeaseEntry) -> bool:
        """Whether a rejected entry is in its place already, from an append whose acknowledgement was lost."""
        later = await self._ledger.entries(await self._ledger.head(), self._entries)
        return bool(later) and later[0].entry == entry

    async def _write(self, call: UnfinishedCall, entry: UndoLeaseEntry) -> bool:
        """Append an entry to the ledger. Returns False if another process has written to it meanwhile."""
        head = await self._ledger.append(entry, expect=self._entries, keep_ms=self._tool.quiet_ms)
        if head is None:
            call.lease = entry
        elif head.accepted:
            self._entries = head.count
        return head is None or head.accepted
