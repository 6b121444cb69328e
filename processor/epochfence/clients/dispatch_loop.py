"""The consumer loop shared by the gateway and the compensator.

A *dispatch* is a command inside a decision: run this tool, or undo this call. It stays *open* until a later decision
ends it, for example by fencing its epoch. Three tasks run concurrently: one reads decisions, one starts a handler for
each open dispatch, and one saves the read positions to the subclass's journal.

Correctness depends on this ordering:

1. After startup or a read failure, the reader catches up before any dispatch starts.
2. Once a dispatch has a concurrency slot, it is checked again, so that a fenced call never starts. Unless the dispatch
   is recent, the reader may be lagging, so the check first waits for it to reach the end of the log.
3. The journal records that a reported outcome was decided before the saved position moves past that decision.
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
"""A dispatch younger than this proves that the reader is not lagging."""


class DispatchLoop(ABC):
    """The loop of a gateway or a compensator.

    Use it as an async context manager, or `run` it until `stop` is called.
    """

    one_at_a_time_of_a_call = False
    """Whether handlers for the same call must run sequentially."""
    skips_finished_calls = False
    """Whether startup may skip old decisions about finished calls."""
    answers_with: ClassVar[type[Event]]
    """The event type that reports a dispatch's outcome."""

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
        """A heap of dispatches, ordered by earliest start time."""
        self._due = DueDispatches(concurrency, concurrency_per_tool)
        self._enqueued = 0
        self._timer: asyncio.TimerHandle | None = None
        """Wakes the loop when the first dispatch in the queue may start."""
        self._next_of_call: dict[str, QueuedDispatch] = {}
        """call_id -> dispatch that waits for the call's running handler to finish."""
        self._running: dict[asyncio.Task[None], str] = {}
        """Handler task -> call_id."""
        self._others: set[asyncio.Task[None]] = set()
        """Tasks exempt from `concurrency`, such as resends."""
        self._wake = asyncio.Event()
        """Set when a dispatch may be ready to start."""
        self._moved = asyncio.Event()
        self._stopping = asyncio.Event()
        self._changed = asyncio.Event()
        """Wakes `_wait_until` after each batch or failure."""
        self._last_calls: frozenset[str] | None = None
        """During shutdown, the only calls that may still start. None allows all."""
        self._caught_up = False
        self._barrier = ReadBarrier(reader_of(connection).committed_ends)
        self.has_skipped = False
        """Whether the reader skipped old decisions, by resuming from a journal or a snapshot."""
        self._grace_ms = GRACE_MS
        self._failure: BaseException | None = None
        self._failed = asyncio.Event()
        self._run_task: asyncio.Task[None] | None = None
        self._block_task: asyncio.Task[Any] | None = None
        """The task that runs the `async with` block."""
        self._leaving = False
        self._has_cancelled_block = False
        self._has_saved = True

    # ---- for subclasses ---------------------------------------------------------------------------------------------

    @abstractmethod
    async def _begin(self) -> Mapping[int, int]:
        """Return the offset to resume from, by partition. Omitted partitions are read from the beginning."""

    @abstractmethod
    async def _settle_earlier_starts(self) -> None:
        """Handle work left by a previous process. Called once, after catching up and before any dispatch starts."""

    @abstractmethod
    async def _act_on(self, opened: OpenDispatch) -> None:
        """Execute a dispatch and report its outcome."""

    @abstractmethod
    async def _save(self, positions: Mapping[int, int]) -> None:
        """Save the offsets to resume from after a restart."""

    @abstractmethod
    def _read_back(self, committed: CommittedDecision) -> None:
        """Called for every decision, including those on this client's own events."""

    @abstractmethod
    async def _end(self) -> None:
        """Release resources after the last handler has finished."""

    async def _finish_work(self) -> None:  # noqa: B027 - a gateway does nothing here
        """Finish required work after `stop`. Cancelled when the grace period expires."""

    def _log_remaining_work(self) -> None:  # noqa: B027 - a gateway answers the rest after a restart
        """Log unfinished work after a clean shutdown."""

    def _wait_s(self, opened: OpenDispatch) -> float:
        return 0.0

    def _needs_finished_calls(self) -> bool:
        """Whether this startup must read every decision after the saved positions, despite `skips_finished_calls`."""
        return False

    def _tool_prefix(self) -> str:
        """Return the name prefix of the relevant tools. Decisions about other tools may be skipped."""
        return ""

    # ---- lifecycle ---------------------------------------------------------------------------------------------------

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
        """Cancel the `async with` block if the loop failed, so that the failure does not go unnoticed."""
        if run_task.cancelled() or run_task.exception() is None or self._leaving:
            return
        if self._block_task is not None and not self._block_task.done():
            self._has_cancelled_block = self._block_task.cancel()

    @property
    def tasks(self) -> "list[asyncio.Task[None]]":
        """The tasks that the end of the `async with` block waits for."""
        return [task for task in (self._run_task, *self._running, *self._others) if task is not None]

    def stop(self, grace_ms: int = GRACE_MS) -> None:
        """Request a shutdown, after which `run` returns. Functions still running after `grace_ms` are cancelled.

        A gateway starts no more tools. A compensator first undoes the calls aborted so far.
        """
        self._grace_ms = grace_ms
        self._stopping.set()

    async def run(self) -> None:
        """Handle dispatches until `stop` is called, waiting out cluster outages. Call this once per instance.

        Raises:
        - UsageError if a topic is missing or access is denied
        - MisplacedError outside the connection's process or event loop
        - LogError if the log is inconsistent
        - FencedError if another process has taken over the name
        - any journal error

        Cancellation also cancels the running functions, which is equivalent to a crash.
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
        """Wait for handlers and background tasks, until the deadline or a failure."""
        loop = asyncio.get_running_loop()
        while running := [*self._running, *self._others]:
            if loop.time() >= until_s or self._failure is not None:
                return
            await asyncio.wait(running, timeout=until_s - loop.time())

    def _spawned(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        """Start a task whose failure stops the whole loop."""
        task = asyncio.get_running_loop().create_task(work)
        task.add_done_callback(self._note_failure)
        return task

    def _note_failure(self, task: "asyncio.Task[None]") -> None:
        """Store the first task error and wake `run`, which raises it."""
        if not task.cancelled() and task.exception() is not None:
            self._failure = self._failure or task.exception()
            if isinstance(self._failure, Exception):  # KeyboardInterrupt and SystemExit need no log line
                kind = type(self._failure).__name__
                log.error("a gateway or compensator ends", name=self.name, why=str(self._failure), kind=kind)
            self._failed.set()
            self._changed.set()

    def _start_task(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = self._spawned(work)
        self._others.add(task)
        task.add_done_callback(self._others.discard)
        return task

    # ---- reading --------------------------------------------------------------------------------------------------

    async def _read(self, positions: dict[int, int]) -> None:
        """Read decisions forever. `positions` is updated in place, so reading resumes there after an error."""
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
        """Whether the reader has reached the end of the log as of its last (re)start."""
        return self._caught_up

    async def until_current(self) -> None:
        """Wait until all decisions committed so far are read. Raises ClusterError if the log is unavailable."""
        await self._barrier.wait()

    async def _skip_archived(self, positions: dict[int, int]) -> bool:
        """Advance past archived decisions, which have no open dispatches. Return whether any position moved."""
        begins = await retry(reader_of(self._connection).archived_to)
        moved = {number: begin for number, begin in begins.items() if positions.get(number, 0) < begin}
        self._open.drop_before(moved)
        positions |= moved
        return bool(moved)

    async def _take_in_slices(self, batch: Batch) -> None:
        """Apply a batch. While catching up, yield to other tasks between chunks: no dispatch can start then."""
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
        """Advance the positions past the batch, and wake the waiting tasks."""
        self._open.read_up_to(batch.next_offsets)
        self._barrier.advance(batch)
        if self._open.has_fresh or self._queue or batch.caught_up != self._caught_up:
            self._wake.set()
        self._caught_up = batch.caught_up
        if batch.next_offsets:
            self._moved.set()
        self._changed.set()

    # ---- scheduling --------------------------------------------------------------------------------------------------

    async def _start_ready(self) -> None:
        """Start each open dispatch when it is due and a slot is free, but only while the reader is caught up."""
        while not self._caught_up:
            await self._sleep_until_woken()
        await self._settle_earlier_starts()
        while True:
            if self._caught_up:
                # Write permission may have been revoked. Start nothing whose outcome could not be reported.
                await retry(lambda: require_right_to_write(self._connection, self.answers_with))
                self._enqueue_fresh()
                self._collect_due()
                while (opened := self._pop_due()) is not None:
                    self._start(opened)
            await self._sleep_until_woken()

    async def _sleep_until_woken(self) -> None:
        await self._wake.wait()
        self._wake.clear()

    def _enqueue_fresh(self) -> None:
        """Queue newly opened dispatches, and compact the queues once most of their entries are stale."""
        for opened in self._open.take_fresh():
            self._enqueue(opened)
        if len(self._queue) + len(self._due) > 2 * len(self._open) + _STALE_MAX:
            self._queue = list(filter(self._is_open, self._queue))
            heapify(self._queue)
            self._due.keep_only(self._is_open)

    def _is_open(self, queued: QueuedDispatch) -> bool:
        return self._open.under_token(queued.call_id, queued.token) is not None

    def _enqueue(self, opened: OpenDispatch) -> None:
        self._enqueued += 1
        not_before_s = asyncio.get_running_loop().time() + self._wait_s(opened)
        heappush(self._queue, QueuedDispatch(not_before_s, self._enqueued, opened.call_id, opened.token, opened.tool))

    def _collect_due(self) -> None:
        """Move dispatches whose delay has elapsed to `_due`, and set the timer for the next one."""
        now_s = asyncio.get_running_loop().time()
        while self._queue and self._queue[0].not_before_s <= now_s:
            self._due.add(heappop(self._queue))
        if self._queue:
            self._wake_at(self._queue[0].not_before_s)

    def _pop_due(self) -> OpenDispatch | None:
        """Pop the next dispatch that can start now."""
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
        """Clear the delays of queued dispatches, and from now on start only `call_ids` (None allows all)."""
        self._last_calls = call_ids
        self._enqueue_fresh()
        self._queue = [queued._replace(not_before_s=0.0) for queued in self._queue]
        heapify(self._queue)
        self._wake.set()

    def _start_calls_of(self, tool: str) -> None:
        """Requeue the open dispatches of a tool whose function has just been registered."""
        self._enqueue_fresh()
        waiting = {queued.call_id for queued in (*self._queue, *self._due)}
        waiting.update(self._next_of_call, self._running.values())
        for opened in self._open:
            if opened.tool == tool and opened.call_id not in waiting:
                self._enqueue(opened)
        self._wake.set()

    def _wake_at(self, when_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(when_s, self._wake.set)

    def _start(self, opened: OpenDispatch) -> None:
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
        """Release a finished handler's slot, and requeue its call's deferred dispatch, if any."""
        self._due.free_slot(tool)
        call_id = self._running.pop(task)
        queued = self._next_of_call.pop(call_id, None)
        if queued is not None:
            heappush(self._queue, queued)
        if self._queue or self._due:
            self._wake.set()

    async def _dispatch(self, opened: OpenDispatch) -> Dispatch:
        """Return the full dispatch, refetching it from the log if its arguments and evidence are not cached."""
        dispatch = self._open.take_bodies(opened)
        if dispatch is None:
            committed = await retry(lambda: self._connection.decision(opened.partition, opened.seq))
            dispatch = committed.decision.dispatch
        if dispatch is None:
            raise LogError(f"decision {opened.seq} of partition {opened.partition} has lost its dispatch")
        return dispatch

    def _deadline_s(self, opened: OpenDispatch) -> float:
        """Return the dispatch's deadline on the event loop's clock.

        The elapsed time compares the local clock with the broker's, so it is clamped against clock skew.
        """
        passed_ms = min(max(self._connection.now_ms() - opened.decided_at_ms, 0), opened.timeout_ms)
        return asyncio.get_running_loop().time() + (opened.timeout_ms - passed_ms) / 1000

    # ---- saving ---------------------------------------------------------------------------------------------------

    async def _save_as_it_moves(self) -> None:
        """Save changed positions at most once per SAVE_INTERVAL_S, retrying on failure."""
        while True:
            await self._moved.wait()
            await asyncio.sleep(SAVE_EVERY_S)
            self._moved.clear()
            if not await self._try_to_save():
                self._moved.set()

    async def _try_to_save(self) -> bool:
        """Return whether the positions were saved. A failure only means more rereading after a restart."""
        try:
            await self._save(self._open.positions())
        except (JournalError, ClusterError) as error:
            if self._has_saved:
                log.warning("positions cannot be saved at the moment", name=self.name, why=str(error))
            self._has_saved = False
        else:
            self._has_saved = True
        return self._has_saved
