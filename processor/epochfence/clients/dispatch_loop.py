"""The loop that a gateway and a compensator share. It reads committed decisions and acts on the open dispatches.

The order of the steps keeps the promises of both:

1. After a start and after each failed reading, the loop reads all committed decisions before it acts on a dispatch.
2. When a dispatch has got its slot, the loop checks that it is still open. So it does not start a fenced call. If
   the dispatch is not new, the reading may lag, so the loop first reads up to the end of the log.
3. The loop first records that the decision about an answer was read. Then it moves the position where the next start
   begins to read.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import suppress
from functools import partial
from heapq import heapify, heappop, heappush
from typing import Any, ClassVar, Self

from epochfence.clients.cluster_retries import pauses_s, retry
from epochfence.clients.connections.interface import (
    Batch,
    Connection,
    LogConnection,
    home_of,
    require_right_to_write,
)
from epochfence.clients.connections.log_reader import reader_of
from epochfence.clients.connections.outage import outage_of
from epochfence.clients.due_dispatches import DueDispatches, QueuedDispatch
from epochfence.clients.journal.file import JournalError
from epochfence.clients.journal.grouped import Grouped as Grouped
from epochfence.clients.open_dispatches import OpenDispatch, OpenDispatches
from epochfence.clients.read_barrier import ReadBarrier
from epochfence.clients.round_trip import end_tasks
from epochfence.errors import AccessError, ClusterError, LogError, UsageError, must_be_text
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import Event
from epochfence.system.asyncio_compat import timeout_at
from epochfence.system.time_slices import map_chunks

log = Log()

GRACE_MS = 30_000
SAVE_EVERY_S = 1.0
_STALE_MAX = 1_000
_NEW_FOR_MS = 250
"""A dispatch of this age shows by itself that the reading does not lag."""


class DispatchLoop(ABC):
    """The loop of a gateway or a compensator.

    Use it as an async context manager, or `run` it until `stop` is called.
    """

    one_at_a_time_of_a_call = False
    skips_finished_calls = False
    """Whether a start may leave out the older decisions about calls that are finished."""
    answers_with: ClassVar[type[Event]]
    """The type of event that answers a dispatch."""

    def __init__(
        self,
        connection: Connection,
        name: str,
        wanted: Callable[[Dispatch], bool],
        concurrency: int | None,
        concurrency_per_tool: int | None = None,
    ) -> None:
        if not name:
            raise UsageError("the name must not be empty: the journal finds earlier starts by it")
        must_be_text(name=name)
        self.name = name
        self._connection = connection
        self._outage = outage_of(connection)
        self._open = OpenDispatches(wanted)
        self._queue: list[QueuedDispatch] = []
        """A heap of the dispatches that wait for their time."""
        self._due = DueDispatches(concurrency, concurrency_per_tool)
        self._enqueued = 0
        self._timer: asyncio.TimerHandle | None = None
        """Wakes the loop when the first dispatch in the queue may start."""
        self._next_of_call: dict[str, QueuedDispatch] = {}
        """call_id -> the next dispatch of a call whose function still runs."""
        self._running: dict[asyncio.Task[None], str] = {}
        """The task of each running function -> its call_id."""
        self._others: set[asyncio.Task[None]] = set()
        """Tasks that `concurrency` does not limit, such as those that send an answer again."""
        self._wake = asyncio.Event()
        """Set when a dispatch may be ready to start."""
        self._moved = asyncio.Event()
        """Set when the positions have changed since they were saved."""
        self._stopping = asyncio.Event()
        self._changed = asyncio.Event()
        """Set after each reading and each failure. See `_wait_until`."""
        self._last_calls: frozenset[str] | None = None
        """If not None, only these calls are still started. Used before the end."""
        self._caught_up = False
        self._barrier = ReadBarrier(reader_of(connection).committed_ends)
        self.has_skipped = False
        """Whether the reading has left out older decisions, because of a journal or a snapshot."""
        self._grace_ms = GRACE_MS
        self._failure: BaseException | None = None
        self._failed = asyncio.Event()
        self._run_task: asyncio.Task[None] | None = None
        self._block_task: asyncio.Task[Any] | None = None
        """The task with the `async with` block."""
        self._leaving = False
        self._has_cancelled_block = False
        self._has_saved = True
        """Whether the journal took the last positions."""

    # ---- for subclasses ---------------------------------------------------------------------------------------------

    @abstractmethod
    async def _begin(self) -> Mapping[int, int]:
        """Open the journal.

        Returns for each partition the offset where the reading begins. The default is its beginning.
        """

    @abstractmethod
    async def _settle_earlier_starts(self) -> None:
        """Called once, after all committed decisions were read and before a dispatch is started."""

    @abstractmethod
    async def _act_on(self, opened: OpenDispatch) -> None:
        """Act on a dispatch until its answer is sent. The dispatch was open when this was called."""

    @abstractmethod
    async def _save(self, positions: Mapping[int, int]) -> None:
        """Record where the next start begins to read."""

    @abstractmethod
    def _read_back(self, committed: CommittedDecision) -> None:
        """Called for each decision. It may be about an answer of this client."""

    @abstractmethod
    async def _end(self) -> None:
        """Called at the end, when no function runs."""

    async def _finish_work(self) -> None:  # noqa: B027 - a gateway does nothing here
        """Called after `stop`.

        The work that must be done before the end is done here. It is cancelled when the grace is over.
        """

    def _log_remaining_work(self) -> None:  # noqa: B027 - a gateway answers the rest after a restart
        """Log the work that is left at an end without an error."""

    def _wait_s(self, opened: OpenDispatch) -> float:
        """How long the dispatch must wait before its start, in seconds."""
        return 0.0

    def _needs_finished_calls(self) -> bool:
        """Whether this start must read every decision after its positions, in spite of `skips_finished_calls`."""
        return False

    def _tool_prefix(self) -> str:
        """The beginning of the names of all tools whose decisions this loop needs."""
        return ""

    # ---- start and end ------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        self._run_task = asyncio.get_running_loop().create_task(self.run())
        self._block_task = asyncio.current_task()
        self._run_task.add_done_callback(self._cancel_block)
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, at: Any) -> None:
        """Stop the loop, and raise its error if it has failed."""
        assert self._run_task is not None
        if self._has_cancelled_block and self._block_task is not None:
            self._block_task.uncancel()
        self._leaving = True
        self.stop(self._grace_ms)
        await self._run_task

    def _cancel_block(self, run_task: "asyncio.Task[None]") -> None:
        """Cancel the `async with` block if the loop has failed. Otherwise the block would go on without it."""
        if run_task.cancelled() or run_task.exception() is None or self._leaving:
            return
        if self._block_task is not None and not self._block_task.done():
            self._has_cancelled_block = self._block_task.cancel()

    @property
    def tasks(self) -> "list[asyncio.Task[None]]":
        """The tasks that the end of the `async with` block waits for."""
        return [task for task in (self._run_task, *self._running, *self._others) if task is not None]

    def stop(self, grace_ms: int = GRACE_MS) -> None:
        """Stop the loop; then `run` returns. Functions that still run after `grace_ms` are cancelled.

        A gateway starts no more tools. A compensator first undoes the calls that are given up.
        """
        self._grace_ms = grace_ms
        self._stopping.set()

    async def run(self) -> None:
        """Act on dispatches until `stop` is called. This works once for each object.

        If the cluster does not answer, the loop waits for it. Raises:

        - UsageError if a topic is missing or may not be used
        - MisplacedError in another process or event loop than the connection's
        - LogError if the log contradicts itself
        - FencedError if another process has taken over the name
        - the errors of the journal

        If this is cancelled, the running functions are cancelled too, as in a crash.
        """
        home = home_of(self._connection)
        if home is not None:
            home.require_this_process()
            home.require_this_loop()
        await require_right_to_write(self._connection, self.answers_with)
        positions = dict(await self._begin())
        reading = self._spawned(self._read(positions))
        starting = self._spawned(self._start_ready())
        saving = self._spawned(self._save_as_it_moves())
        try:
            await self._wait_for_any(self._failed, self._stopping)
            until_s = asyncio.get_running_loop().time() + self._grace_ms / 1000
            if self._failure is None and self._grace_ms > 0:
                with suppress(TimeoutError):
                    async with timeout_at(until_s):
                        await self._finish_work()
            starting.cancel()
            if self._failure is None:
                await self._wait_for_running(until_s)
        finally:
            self._barrier.close()
            self._outage.forget(self)
            if self._timer is not None:
                self._timer.cancel()
            await end_tasks([reading, starting, saving, *self._running, *self._others])
            await self._end()
        if self._failure is not None:
            raise self._failure
        await self._try_to_save()
        self._log_remaining_work()

    async def _wait_for_any(self, *events: asyncio.Event) -> None:
        """Wait until one of the events is set."""
        waits = [asyncio.ensure_future(event.wait()) for event in events]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until `condition` returns true or the loop fails. Only one task may wait here at a time."""
        while self._failure is None and not condition():
            self._changed.clear()
            await self._changed.wait()

    async def _wait_for_running(self, until_s: float) -> None:
        """Wait until no function and no other task runs, the loop has failed, or the loop's clock shows `until_s`."""
        loop = asyncio.get_running_loop()
        while running := [*self._running, *self._others]:
            if loop.time() >= until_s or self._failure is not None:
                return
            await asyncio.wait(running, timeout=until_s - loop.time())

    def _spawned(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task whose error ends the whole loop."""
        task = asyncio.get_running_loop().create_task(work)
        task.add_done_callback(self._note_failure)
        return task

    def _note_failure(self, task: "asyncio.Task[None]") -> None:
        """If a task has ended with an error, keep the first such error and wake `run`, which raises it."""
        if not task.cancelled() and task.exception() is not None:
            self._failure = self._failure or task.exception()
            if isinstance(self._failure, Exception):  # KeyboardInterrupt and SystemExit need no log line
                kind = type(self._failure).__name__
                log.error("a gateway or compensator ends", name=self.name, why=str(self._failure), kind=kind)
            self._failed.set()
            self._changed.set()

    def _start_task(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Run a task beside the functions, which `concurrency` limits."""
        task = self._spawned(work)
        self._others.add(task)
        task.add_done_callback(self._others.discard)
        return task

    # ---- reading --------------------------------------------------------------------------------------------------

    async def _read(self, positions: dict[int, int]) -> None:
        """Read decisions without end. After an error of the cluster, read on from `positions`, which move along."""
        pauses = pauses_s()
        is_first = True
        while True:
            try:
                if is_first and self.skips_finished_calls and not self._needs_finished_calls():
                    batch = await reader_of(self._connection).open_work(positions, self._tool_prefix())
                    await self._take_in_slices(batch)
                    positions |= batch.next_offsets
                self.has_skipped |= is_first and any(positions.values())
                is_first = False
                self._barrier.advance(Batch([], positions, caught_up=False))
                async for batch in self._batches(positions):
                    await self._take_in_slices(batch)
                    positions |= batch.next_offsets
                    pauses = pauses_s()
                    if batch.caught_up or batch.decisions:
                        self._outage.note_success(self)
            except (ClusterError, AccessError) as error:
                self._outage.note_failure(self, f"decisions cannot be read at the moment: {error}")
            except LogError:
                if not await self._skip_archived(positions):
                    raise
            self._caught_up = False
            await asyncio.sleep(next(pauses))

    def _batches(self, positions: Mapping[int, int]) -> AsyncIterator[Batch]:
        if isinstance(self._connection, LogConnection) and self._tool_prefix():
            return self._connection.read_about(positions, self._tool_prefix())
        return self._connection.read(positions)

    @property
    def is_caught_up(self) -> bool:
        """Whether the present reading has passed the end that the log had when it began."""
        return self._caught_up

    async def until_current(self) -> None:
        """Wait until all decisions that are committed now are read. Raises ClusterError if the log does not answer."""
        await self._barrier.wait()

    async def _skip_archived(self, positions: dict[int, int]) -> bool:
        """Move the positions past archived decisions, which have no open dispatch. Returns whether one has moved."""
        begins = await retry(reader_of(self._connection).archived_to)
        moved = {number: begin for number, begin in begins.items() if positions.get(number, 0) < begin}
        self._open.drop_before(moved)
        positions |= moved
        return bool(moved)

    async def _take_in_slices(self, batch: Batch) -> None:
        """Take a batch. During a catch-up no dispatch starts, so other tasks may run in the middle of it."""
        if self._caught_up:
            self._take_decisions(batch.decisions)
        else:
            await map_chunks(self._take_decisions, batch.decisions)
        self._take(batch)

    def _take_decisions(self, decisions: list[CommittedDecision]) -> None:
        for committed in decisions:
            self._open.take(committed)
            self._read_back(committed)

    def _take(self, batch: Batch) -> None:
        """Move the positions past a batch whose decisions are taken, and wake the tasks that wait for news."""
        self._open.read_up_to(batch.next_offsets)
        self._barrier.advance(batch)
        if self._open.has_fresh or self._queue or batch.caught_up != self._caught_up:
            self._wake.set()
        self._caught_up = batch.caught_up
        if batch.next_offsets:
            self._moved.set()
        self._changed.set()

    # ---- starting -------------------------------------------------------------------------------------------------

    async def _start_ready(self) -> None:
        """Start each open dispatch when it is due and a slot is free. Nothing starts while the reading is behind."""
        while not self._caught_up:
            await self._sleep_until_woken()
        await self._settle_earlier_starts()
        while True:
            if self._caught_up:
                # The right to write may have been taken away. Without it, a new answer could not be sent.
                await retry(lambda: require_right_to_write(self._connection, self.answers_with))
                self._enqueue_fresh()
                self._collect_due()
                while (opened := self._pop_due()) is not None:
                    self._start(opened)
            await self._sleep_until_woken()

    async def _sleep_until_woken(self) -> None:
        """Wait until a dispatch may be ready to start."""
        await self._wake.wait()
        self._wake.clear()

    def _enqueue_fresh(self) -> None:
        """Queue the dispatches that have opened since the last time. Drop the ended ones, if there are many."""
        for opened in self._open.take_fresh():
            self._enqueue(opened)
        if len(self._queue) + len(self._due) > 2 * len(self._open) + _STALE_MAX:
            self._queue = list(filter(self._is_open, self._queue))
            heapify(self._queue)
            self._due.keep_only(self._is_open)

    def _is_open(self, queued: QueuedDispatch) -> bool:
        return self._open.under_token(queued.call_id, queued.token) is not None

    def _enqueue(self, opened: OpenDispatch) -> None:
        """Put a dispatch into the queue, behind the pause that `_wait_s` asks for."""
        self._enqueued += 1
        not_before_s = asyncio.get_running_loop().time() + self._wait_s(opened)
        heappush(self._queue, QueuedDispatch(not_before_s, self._enqueued, opened.call_id, opened.token, opened.tool))

    def _collect_due(self) -> None:
        """Let the dispatches whose time has come wait for a slot, and set the timer for the next."""
        now_s = asyncio.get_running_loop().time()
        while self._queue and self._queue[0].not_before_s <= now_s:
            self._due.add(heappop(self._queue))
        if self._queue:
            self._wake_at(self._queue[0].not_before_s)

    def _pop_due(self) -> OpenDispatch | None:
        """Take the next dispatch that may start now out of the queue."""
        while (queued := self._due.pop()) is not None:
            opened = self._open.under_token(queued.call_id, queued.token)
            if opened is None or (self._last_calls is not None and queued.call_id not in self._last_calls):
                continue
            if self.one_at_a_time_of_a_call and queued.call_id in self._running.values():
                self._next_of_call[queued.call_id] = queued
                continue
            return opened
        return None

    def _start_only(self, call_ids: frozenset[str] | None) -> None:
        """Start only these calls from now on, or all if that is None. Start the waiting ones without a pause."""
        self._last_calls = call_ids
        self._enqueue_fresh()
        self._queue = [queued._replace(not_before_s=0.0) for queued in self._queue]
        heapify(self._queue)
        self._wake.set()

    def _start_calls_of(self, tool: str) -> None:
        """Start the open dispatches of a tool that had no function until now."""
        self._enqueue_fresh()
        waiting = {queued.call_id for queued in (*self._queue, *self._due)}
        waiting.update(self._next_of_call, self._running.values())
        for opened in self._open:
            if opened.tool == tool and opened.call_id not in waiting:
                self._enqueue(opened)
        self._wake.set()

    def _wake_at(self, when_s: float) -> None:
        """Set the one timer, which wakes the loop at this time of the loop's clock."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(when_s, self._wake.set)

    def _start(self, opened: OpenDispatch) -> None:
        """Act on a dispatch in a task, which takes one of the `concurrency` slots."""
        task = self._spawned(self._act_if_open(opened))
        self._running[task] = opened.call_id
        self._due.take_slot(opened.tool)
        task.add_done_callback(partial(self._free_slot, opened.tool))

    async def _act_if_open(self, opened: OpenDispatch) -> None:
        if abs(self._connection.now_ms() - opened.decided_at_ms) > _NEW_FOR_MS:
            await retry(self.until_current)
            if self._open.under_token(opened.call_id, opened.token) is not opened:
                return
        await self._act_on(opened)

    def _free_slot(self, tool: str, task: "asyncio.Task[None]") -> None:
        """A function has ended. Queue the next dispatch of its call, if one has waited for it."""
        self._due.free_slot(tool)
        call_id = self._running.pop(task)
        queued = self._next_of_call.pop(call_id, None)
        if queued is not None:
            heappush(self._queue, queued)
        if self._queue or self._due:
            self._wake.set()

    async def _dispatch(self, opened: OpenDispatch) -> Dispatch:
        """The dispatch with its bodies. Large bodies are read again from the log."""
        dispatch = self._open.take_bodies(opened)
        if dispatch is None:
            committed = await retry(lambda: self._connection.decision(opened.partition, opened.seq))
            dispatch = committed.decision.dispatch
        if dispatch is None:
            raise LogError(f"decision {opened.seq} of partition {opened.partition} has lost its dispatch")
        return dispatch

    def _deadline_s(self, opened: OpenDispatch) -> float:
        """The deadline of a dispatch on the event loop's clock.

        The time since the decision is the difference of this machine's clock and the broker's, so it is kept between 0
        and the timeout.
        """
        passed_ms = min(max(self._connection.now_ms() - opened.decided_at_ms, 0), opened.timeout_ms)
        return asyncio.get_running_loop().time() + (opened.timeout_ms - passed_ms) / 1000

    # ---- saving ---------------------------------------------------------------------------------------------------

    async def _save_as_it_moves(self) -> None:
        """Save the positions after they have moved, at most once in SAVE_EVERY_S. A failed save is retried."""
        while True:
            await self._moved.wait()
            await asyncio.sleep(SAVE_EVERY_S)
            self._moved.clear()
            if not await self._try_to_save():
                self._moved.set()

    async def _try_to_save(self) -> bool:
        """Save the positions, and return whether that worked. If not, the next start reads more decisions again."""
        try:
            await self._save(self._open.positions())
        except (JournalError, ClusterError) as error:
            if self._has_saved:
                log.warning("positions cannot be saved at the moment", name=self.name, why=str(error))
            self._has_saved = False
        else:
            self._has_saved = True
        return self._has_saved
