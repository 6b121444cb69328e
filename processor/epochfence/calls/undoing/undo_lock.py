"""Lets one process at a time run the tool's undo. Otherwise a slow undo could remove the effect of the next call.

A process takes a *turn* by an entry in the ledger `undos`, runs the undo, and ends the turn by another entry. A turn
without a reported end lasts as long as a request of the undo can land.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from epochfence.calls.call_log import CallLog
from epochfence.calls.open_calls import UnfinishedCall
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.tools import PersonNeeded, Tool, UndoFailedError
from epochfence.calls.undoing.rules import Stage, TurnState, awaits_report, next_turn
from epochfence.clients.cluster_retries import pauses_s, retry
from epochfence.clients.compensator import CompensationRun, NoAnswer, NotCompensated
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, UndoTurn
from epochfence.protocol.conventions.relations import undone_by
from epochfence.system.asyncio_compat import timeout

log = Log()

Work = Callable[[], Awaitable[None]]

_SHORTEST_TRY_MS = 120_000


class Turns:
    """The turns of one try of the compensation `run`. `functions` limits the undos that run at once in a process.

    `claim_resources` is called before each turn that runs the undo, if the call has resources.
    """

    def __init__(
        self,
        calls: CallLog,
        recovery: CallRecovery,
        functions: asyncio.Semaphore,
        run: CompensationRun,
        tool: Tool,
        claim_resources: Work | None,
    ) -> None:
        self._calls = calls
        self._recovery = recovery
        self._functions = functions
        self._run = run
        self._tool = tool
        self._claim_resources = claim_resources
        self._ledger = calls.ledger(ledgers.undos(CallRef(run.call_id, run.token.incarnation)))
        self._lease_ms = tool.timeout_ms + tool.settle_ms
        # Most undos have one turn. So the first try expects an empty ledger, and does not read it.
        self._expects_no_entry = run.attempt == 1 and claim_resources is None
        self._ending_last: asyncio.Task[None] | None = None
        self.has_run_last = False
        """Whether this process has done the last stage. That process sends the OK."""
        self.doubt_until_ms = 0
        """A failed try of the undo may land until this time."""

    async def do_stage(self, stage: Stage, undo: Work | None) -> None:
        """Run `undo` as this stage, unless a process has done the stage. Without `undo`, only mark it as done.

        Raises UndoFailedError, PersonNeeded and NoAnswer.
        """
        pauses = pauses_s()
        while not self.has_run_last:
            newest, entries = await self._read(self._recovery.require_due(self._run))
            if undo is not None:
                await self._recovery.until_current()  # an operator may have kept the call
            call = self._recovery.require_due(self._run)
            self.doubt_until_ms = newest.doubt_until_ms
            state, turn = next_turn(newest, self._run.idempotency_key, stage, self._calls.now_ms())
            if state is TurnState.DONE:
                return
            if state is TurnState.TAKEN or awaits_report(newest, call.try_seq, self._calls.now_ms()):
                look_again_ms = self._calls.now_ms() + next(pauses) * 1000
                await self._recovery.pause(self._run, look_again_ms, newest.runs_until_ms)
            elif await self._take_turn(call, turn, entries, stage, undo):
                self.has_run_last = stage is Stage.LAST
                return

    async def until_written(self) -> None:
        """Wait until the log has the end of the last turn. The OK need not wait for that, because it ends the undo."""
        if self._ending_last is not None:
            await asyncio.shield(self._ending_last)

    async def _read(self, call: UnfinishedCall) -> tuple[UndoTurn, int]:
        """The newest turn, and the number of entries."""
        head = None
        if not self._expects_no_entry:
            head = await self._ledger.head()
        self._expects_no_entry = False
        newest = await self._ledger.newest(head)
        return (call.turn if newest is None else newest.entry), (0 if head is None else head.count)

    async def _take_turn(
        self, call: UnfinishedCall, turn: UndoTurn, entries: int, stage: Stage, undo: Work | None
    ) -> bool:
        """Take a turn, run `undo` in it, and record the stage as done. Returns False if another process was first.

        `entries` is the number of entries that the ledger had when `turn` was read.
        """
        if undo is None:
            return await self._write(call, replace(turn, done=stage), entries)
        if self._claim_resources is not None:
            await self._claim_resources()
        async with self._functions:
            until_s = asyncio.get_running_loop().time() + self._lease_ms / 1000
            leased = replace(turn, runs_until_ms=self._calls.now_ms() + self._lease_ms)
            if not await self._write(call, leased, entries) or await self._has_lost_turn(until_s, entries + 1):
                return False
            await self._run_undo(call, turn, entries + 1, undo)
            ending = self._end_turn(call, replace(turn, done=stage), entries + 1)
            if stage is Stage.LAST:
                self._ending_last = self._recovery.beside_the_undos(ending)
            else:
                await ending
        return True

    async def _has_lost_turn(self, until_s: float, entries: int) -> bool:
        """Whether this process stood still for its whole turn, and another one has taken the next."""
        if asyncio.get_running_loop().time() < until_s:
            return False
        head = await self._ledger.head()
        return head is not None and head.count != entries

    async def _run_undo(self, call: UnfinishedCall, turn: UndoTurn, entries: int, undo: Work) -> None:
        """Run the undo within a time limit.

        If it fails, end the turn, and record whether its request may still land.
        """
        began_ms = self._calls.now_ms()
        try_seq = call.try_seq
        # An undo that hangs is retried. Each try gets twice the time, so that a slow undo ends too.
        most_ms = max(self._lease_ms, _SHORTEST_TRY_MS) << min(call.failures, 10)
        try:
            async with timeout(most_ms / 1000):
                await undo()
        except Exception as error:
            failed = turn
            if not isinstance(error, NoAnswer):
                failed = replace(failed, failed_try=try_seq, failed_ms=self._calls.now_ms())
            if not isinstance(error, NotCompensated | NoAnswer):
                failed = replace(failed, doubt_until_ms=began_ms + self._lease_ms)
            await retry(partial(self._write, call, failed, entries))
            if isinstance(error, PersonNeeded | NoAnswer):
                raise
            raise UndoFailedError(error) from None

    async def _end_turn(self, call: UnfinishedCall, turn: UndoTurn, entries: int) -> None:
        """Record the end of a turn. If another process has taken over meanwhile, log that the undo was too slow."""
        if not await retry(partial(self._write, call, turn, entries)):
            log.error(
                "an undo took longer than timeout + settle, so it may have removed the effect of a later call",
                tool=self._tool.name,
                call_id=undone_by(self._run.call_id, {}) or self._run.call_id,
                what_to_do="check the later calls on the same thing",
            )

    async def _write(self, call: UnfinishedCall, turn: UndoTurn, entries: int) -> bool:
        """Append a turn to the ledger. Returns False if the ledger has more than `entries` entries by now."""
        head = await self._ledger.append(turn, expect=entries, keep_ms=self._tool.quiet_ms)
        if head is None:
            call.turn = turn
        return head is None or head.accepted
