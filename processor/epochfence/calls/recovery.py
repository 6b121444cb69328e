"""The compensator of the core. It looks after the calls of every process of its agent, also of those that have died.

Beyond a Compensator, it

- closes a call whose tool has never started
- fences a call that is still open shortly after its deadline, because a short program ends before the watchdog acts
- goes on trying an undo after a person has been asked, with growing pauses
- lets an undo wait until its call has settled, and ends that wait if the process ends.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from typing import Any, NoReturn

from epochfence.calls.call_log import NOBODY, CallLog
from epochfence.calls.finishing.ledger import TriesLedger, bar_older_replicas, first_try
from epochfence.calls.finishing.rules import lease_end_ms, quiet_ms
from epochfence.calls.labels import is_of_agent
from epochfence.calls.never_started import close_if_never_started
from epochfence.calls.older_replicas import OlderReplicas
from epochfence.calls.runs import HEARTBEATS_APART_MS
from epochfence.calls.unfinished import Unfinished, UnfinishedCall
from epochfence.clients.attention import Attention, AttentionFunction
from epochfence.clients.call_run import may_have_unused_right
from epochfence.clients.compensator import OTHERS_FIRST_MS, CompensationRun, Compensator, NoAnswer
from epochfence.clients.connections.interface import Batch
from epochfence.clients.journal.interfaces import Journal
from epochfence.clients.open_dispatches import OpenDispatch
from epochfence.clients.round_trip import ask, end_tasks, new_id
from epochfence.errors import EpochfenceError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.remarks import Why
from epochfence.protocol.events import Timeout
from epochfence.protocol.vocabulary import Cause, EventType, Verdict
from epochfence.system.asyncio_compat import timeout
from epochfence.system.threads import in_thread

log = Log()

OVERDUE_AFTER_MS = 2_000
"""Time after a deadline that is left to the process which has made the call."""
CLOSING_MS = 60_000
"""The longest time for the undos at the end of a process."""
_CLOSING_FOR_OTHERS_MS = 12_000
"""At its end, a process waits only this long for the last undo of another process's call."""
_LOOK_EVERY_S = 0.5
_RETRY_FIRST_MS = 500
_RETRY_MAX_MS = 300_000
_UNDOS_AT_ONCE = 100_000
"""Most of them wait: for their call to settle, or for the undos of inner calls."""


class Caretaker(Compensator):
    """Reads the decisions of an agent, and starts its compensations. `register` gives it the function for each tool."""

    def __init__(
        self,
        calls: CallLog,
        unfinished: Unfinished,
        journal: Journal,
        on_attention: AttentionFunction | None,
        agent: str = "",
    ) -> None:
        super().__init__(
            calls.connection,
            {},
            journal=journal,
            name=calls.source,
            concurrency=_UNDOS_AT_ONCE,
            is_ours=self._is_made_here,
            on_attention=on_attention,
        )
        self._calls = calls
        self._unfinished = unfinished
        self._older_replicas = OlderReplicas(calls, unfinished)
        self._attention = Attention(calls.connection, on_attention, self._raises_alarms_for, self._moved.set)
        self._agent = agent
        self._grace_ms = CLOSING_MS
        self.has_read_the_log = asyncio.Event()
        self._looking_after: asyncio.Task[None] | None = None
        self._adopted: set[str] = set()
        """Calls of other processes that this process has fenced."""
        self._closing_ms: int | None = None
        self._owed: set[str] = set()
        """The calls that are undone before this process ends."""
        self._left: set[str] = set()
        self._has_told_of_waiting = False

    def _raises_alarms_for(self, tool: str) -> bool:
        return self._has_function(tool) or tool in self._unfinished.lacking_tools

    def _is_made_here(self, call_id: str) -> bool:
        return call_id in self._unfinished.runs or call_id in self._unfinished.followed or call_id in self._adopted

    def head_start_ms(self, call: UnfinishedCall) -> int:
        """Time that this process leaves each run of an undo to the process which has made the call."""
        if self._is_made_here(call.call_id):
            return 0
        return min(OTHERS_FIRST_MS, call.timeout_in_log_ms // 2)

    # ---- reading ----------------------------------------------------------------------------------------------------

    def _take(self, batch: Batch) -> None:
        super()._take(batch)
        if batch.caught_up:
            self.has_read_the_log.set()
            if self._unfinished.calls and self._looking_after is None:
                self._looking_after = self._spawned(self._look_after_calls())

    def _read_back(self, found: CommittedDecision) -> None:
        """Update the unfinished calls with the next decision.

        A call whose undo has used up its epochs stays open here, so that its undo is tried on, unless no try can help.
        """
        super()._read_back(found)
        work = self._older_replicas.work_after(found)
        if work is not None:
            self.beside_the_undos(work)
        call = self._unfinished.take(found)
        decision = found.decision
        if call is not None and decision.verdict is Verdict.ESCALATE and decision.event is EventType.COMPENSATION:
            if call.is_refused or (call.tool.undo is None and call.tool.lookup is None) or call.released is None:
                self._unfinished.drop(call)
            elif self._closing_ms is None:
                self._open.take(call.released)
        if self._adopted and decision.call_id not in self._unfinished.calls:
            self._adopted.discard(decision.call_id)

    async def _begin(self) -> Mapping[int, int]:
        """Return the positions from which to read.

        They are stored under a name of their own, because version 0.2.0 moved its positions past the undos that had
        raised an alarm.
        """
        await super()._begin()
        self._keys = await in_thread(self._journal.done_keys, self._connection.decisions_topic_id, f"{self.name} 4")
        return await in_thread(self._keys.positions)

    async def _settle_earlier_starts(self) -> None:
        """Also name the undos that this agent owes, and that none of its tools can run."""
        await super()._settle_earlier_starts()
        ours = [opened for opened in self._open if is_of_agent(opened.tool, self._agent)]
        debts = [opened for opened in ours if not self._has_function(opened.tool)]
        if debts:
            log.warning(
                "calls of this agent wait for their undo, and it has no tool with their name",
                calls=dict(Counter(opened.tool for opened in debts)),
                first=debts[0].call_id,
                what_to_do="give the fence that tool, or add @fenced(was=…) to the tool that has replaced it",
            )

    async def _save(self, positions: Mapping[int, int]) -> None:
        """The next start must see every unfinished call from its first decision."""
        held = dict(positions)
        for partition, offset in (call.place for call in self._unfinished):
            held[partition] = min(offset, held.get(partition, offset))
        await super()._save(held)

    # ---- overdue calls ----------------------------------------------------------------------------------------------

    async def _look_after_calls(self) -> None:
        try:
            while self._unfinished.calls:
                await self._close_never_started_calls()
                await self._fence_overdue_calls()
                await asyncio.sleep(_LOOK_EVERY_S)
        finally:
            self._looking_after = None

    async def _close_never_started_calls(self) -> None:
        if not self._caught_up:
            return
        idle = [call for call in self._unfinished if self._may_never_have_started(call)]
        for call in idle:
            call.opening = None
        await _run_all([close_if_never_started(self._calls, call) for call in idle])

    def _may_never_have_started(self, call: UnfinishedCall) -> bool:
        """The first half of the timeout is left to a repetition, which takes the right and starts the tool."""
        if call.opening is None or call.given_up_ms is not None or call.runner != self.name:
            return False
        if self._is_made_here(call.call_id) or not may_have_unused_right(call.opening):
            return False
        timeout_ms, _ = call.timeouts_ms
        return self._calls.now_ms() >= (call.opened_ms or 0) + timeout_ms // 2

    async def _fence_overdue_calls(self) -> None:
        if self._caught_up:
            await _run_all([self._fence(call) for call in self._unfinished if self._is_due(call)])

    def _is_due(self, call: UnfinishedCall) -> bool:
        if call.needs_epoch:
            return call.tool.undo is not None or call.finishes
        if call.given_up_ms is not None or call.call_id in self._unfinished.followed:
            return False
        return call.runner in (self.name, NOBODY) and self._calls.now_ms() >= max(_overdue_ms(call), call.look_again_ms)

    async def _fence(self, call: UnfinishedCall) -> None:
        """Ask for a new epoch: for a late answer that has found none left, or for a call whose process is silent."""
        cause = Cause.OPERATOR
        remark = ""
        if call.needs_epoch and call.finishes:
            remark = Why.LATE_ANSWER.value
        if not call.needs_epoch:
            cause = Cause.WATCHDOG
            # The answer also sets the clock, so a process with a wrong clock ends no call of another.
            alive_until_ms = await (self._in_doubt_until_ms(call) if call.finishes else self._beats_until_ms(call))
            call.look_again_ms = alive_until_ms + OVERDUE_AFTER_MS
            if not self._is_due(call):
                return
        call.needs_epoch = False
        self._adopted.add(call.call_id)
        incarnation, epoch = call.token
        event = Timeout(new_id(remark), call.call_id, epoch, incarnation, cause, self.name, self._connection.now_ms())
        with self._connection.watch(call.call_id) as watch:
            await ask(self._connection, watch, event, self._calls.answer_timeout_ms)

    async def _beats_until_ms(self, call: UnfinishedCall) -> int:
        """The deadline that the heartbeats of a call have reached. Without ledgers it is the latest possible one."""
        timeout_ms, longest_ms = call.timeouts_ms
        heartbeats = self._calls.ledger(ledgers.heartbeats(CallRef(call.call_id, call.token.incarnation)))
        head = await heartbeats.head()
        if head is None:
            return (call.opened_ms or 0) + longest_ms
        beat = await heartbeats.newest(head)
        if beat is None:
            return 0
        return beat.at_ms + HEARTBEATS_APART_MS + timeout_ms

    async def _in_doubt_until_ms(self, call: UnfinishedCall) -> int:
        """The time until which the caller of a finishing call may be waiting for a try or for `lookup`."""
        timeout_ms, longest_ms = call.timeouts_ms
        opened_ms = call.opened_ms or 0
        ref = CallRef(call.call_id, call.token.incarnation)
        tries, entries = await TriesLedger(self._calls, ref, first_try(opened_ms, timeout_ms)).read()
        if not entries:  # its process has died within the first try
            await bar_older_replicas(self._calls, ref)
        if tries.ending is not None:
            return 0
        return min(max(lease_end_ms(tries), quiet_ms(tries, call.tool.settle_ms)), opened_ms + longest_ms)

    # ---- tries ------------------------------------------------------------------------------------------------------

    def _wait_s(self, opened: OpenDispatch) -> float:
        call = self._unfinished.calls.get(opened.call_id)
        if call is None or call.is_refused:
            return 0
        return (self._maker_first_ms(opened) + self._pause_ms(call)) / 1000

    def _pause_ms(self, call: UnfinishedCall) -> int:
        """The rest of the pause after the newest failure. A call's first tries are at most its timeout apart."""
        if not call.failures:
            return 0
        if call.is_escalated:
            most_ms = _RETRY_MAX_MS
        else:
            most_ms = min(call.timeout_in_log_ms, _RETRY_MAX_MS)
        whole_ms = min(_RETRY_FIRST_MS << min(call.failures - 1, 32), most_ms)
        return max(0, min(whole_ms, call.failed_ms + whole_ms - self._connection.now_ms()))

    async def _act_on(self, opened: OpenDispatch) -> None:
        """Run a compensation. If its call needs a person and its pause is not over, only queue it again."""
        call = self._unfinished.calls.get(opened.call_id)
        # After each failure of any replica, a turn is queued. Only the one after the newest failure is used.
        if call is not None and call.is_escalated and self._closing_ms is None and self._pause_ms(call) > 100:
            if all(turn.call_id != call.call_id for turn in self._queue):
                self._enqueue(opened)
            return
        await super()._act_on(opened)

    def beside_the_undos(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Run work that the end of this process waits for."""
        return self._start_task(work)

    def live(self, run: CompensationRun) -> UnfinishedCall:
        """The call of a try. Raises NoAnswer if a newer epoch goes on, or if the call is over."""
        call = self._unfinished.calls.get(run.call_id)
        if call is None or call.token != run.token:
            raise NoAnswer
        return call

    def leave_to_a_person(self, run: CompensationRun) -> NoReturn:
        """End a try of an undo that was refused. A caller may rely on the effect, so a try needs a new request."""
        self._unfinished.drop(self.live(run))
        self._open.leave(run.call_id, run.token)
        self._changed.set()
        raise NoAnswer

    async def pause(self, run: CompensationRun, until_ms: float, needed_until_ms: float = 0) -> None:
        """Wait until this time of the log's clock, or until the next decision about the call.

        Raises NoAnswer as `live` does, and if this process ends before `until_ms` or `needed_until_ms`.
        """
        call = self.live(run)
        if self._closing_ms is not None:
            if self._is_made_here(run.call_id):
                patience_ms = CLOSING_MS - 5_000
            else:
                patience_ms = _CLOSING_FOR_OTHERS_MS
            if max(until_ms, needed_until_ms) > self._closing_ms + patience_ms:
                self._left.add(run.call_id)
                self._changed.set()
                raise NoAnswer
            left_s = round((max(until_ms, needed_until_ms) - self._calls.now_ms()) / 1000)
            if not self._has_told_of_waiting and left_s >= 2:
                self._has_told_of_waiting = True
                said = "the fence waits before it closes: a request of a given-up call may still land"
                log.warning(said, call_id=run.call_id, seconds=left_s)
        call.changed.clear()
        with suppress(TimeoutError):
            async with timeout(None if until_ms == math.inf else (until_ms - self._calls.now_ms() + 1) / 1000):
                await call.changed.wait()
        self.live(run)

    # ---- the end ----------------------------------------------------------------------------------------------------

    async def _finish_work(self) -> None:
        """Do the undos that are owed. A short program first fences the calls that earlier ones have left open."""
        await self._wait_until(lambda: self._caught_up)
        await self._close_never_started_calls()
        await self._fence_overdue_calls()
        await super()._finish_work()

    def _start_only(self, call_ids: frozenset[str]) -> None:
        """Owe only these undos from now on. They may need the undos of inner calls, so others are started too."""
        super()._start_only(call_ids)
        self._last_calls = None
        self._owed = set(call_ids)
        self._closing_ms = self._calls.now_ms()
        for call in self._unfinished:
            call.changed.set()

    def _calls_to_undo(self) -> int:
        return sum(
            opened.call_id in self._owed and opened.call_id not in self._left and self._has_function(opened.tool)
            for opened in self._open
        )

    def _log_remaining_work(self) -> None:
        """Warn at the end if the last undos of some calls are left to another replica or the next start."""
        super()._log_remaining_work()
        left = [call.call_id for call in self._unfinished if call.call_id in self._left]
        if left:
            log.warning(
                "the fence closes before the last undo of some calls is due: another replica or the next start runs it",
                calls=len(left),
                first=left[0],
            )

    async def _end(self) -> None:
        await end_tasks([] if self._looking_after is None else [self._looking_after])
        await super()._end()


async def _run_all(steps: list[Coroutine[Any, Any, None]]) -> None:
    """Run the steps side by side. A step that cannot reach the log is dropped, because the watchdog ends each call."""
    for ended in await asyncio.gather(*steps, return_exceptions=True):
        if isinstance(ended, BaseException) and not isinstance(ended, EpochfenceError):
            raise ended


def _overdue_ms(call: UnfinishedCall) -> int:
    return (call.opened_ms or 0) + (0 if call.runner == NOBODY else call.timeouts_ms[0]) + OVERDUE_AFTER_MS
