"""The loop that a gateway and a compensator share. It reads committed decisions and acts on the open dispatches.

The order of the steps keeps the promises of both:

1. After a start and after each failed reading, the loop reads all committed decisions before it acts on a dispatch.
2. When the turn of a dispatch comes, the loop checks that it is still open. So it does not start a fenced call.
3. The loop first records that the decision about an answer was read. Then it moves the position where the next start
   begins to read.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from heapq import heapify, heappop, heappush
from typing import Any, ClassVar, Generic, NamedTuple, Self, TypeVar

from epochfence.clients.connections.interface import (
    Batch,
    Connection,
    home_of,
    require_right_to_write,
)
from epochfence.clients.connections.log_reader import reader_of
from epochfence.clients.journal.file import JournalError
from epochfence.clients.open_dispatches import OpenDispatch, OpenDispatches
from epochfence.clients.round_trip import again_and_again, end_tasks, pauses_s
from epochfence.clients.token import FenceToken
from epochfence.errors import AccessError, ClusterError, LogError, UsageError
from epochfence.log.committed_decision import CommittedDecision
from epochfence.logger import Log
from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import Event
from epochfence.system.asyncio_compat import timeout_at
from epochfence.system.threads import in_thread

# ---- journal writes in groups -----------------------------------------------------------------------------------


log = Log()

Item = TypeVar("Item")
Value = TypeVar("Value")

_MAX_ITEMS = 256


class Grouped(Generic[Item, Value]):
    """Gives items to `write` in groups of up to 256, in a thread, one group after the other.

    A journal waits for the disk at each write. In groups, thousands of writes a second share some hundred waits.
    `write` returns a value for each item, or raises an error for all of them. If the journal is blocked, the write is
    repeated until `close`.
    """

    def __init__(self, write: Callable[[Sequence[Item]], Sequence[Value]]) -> None:
        self._write = write
        self._waiting: deque[tuple[Item, asyncio.Future[Value]]] = deque()
        self._writing: asyncio.Task[None] | None = None
        self._closing = asyncio.Event()

    async def do(self, item: Item) -> Value:
        """Return the value of the item when it is written. Raises the errors of `write`.

        If this is cancelled, the item may still be written.
        """
        loop = asyncio.get_running_loop()
        written: asyncio.Future[Value] = loop.create_future()
        self._waiting.append((item, written))
        if not self._is_writing():
            self._writing = loop.create_task(self._write_all())
        return await written

    async def close(self) -> None:
        """Wait until all items are written. A write to a blocked journal is not repeated any more."""
        self._closing.set()
        while self._writing is not None and self._is_writing():
            await asyncio.wait([self._writing])
        self._closing.clear()

    def _is_writing(self) -> bool:
        # If a task is cancelled before it begins, its `finally` does not run.
        return self._writing is not None and not self._writing.done()

    async def _write_all(self) -> None:
        try:
            while self._waiting:
                group = [self._waiting.popleft() for _ in range(min(_MAX_ITEMS, len(self._waiting)))]
                await self._write_group(group)
        finally:
            self._writing = None

    async def _write_group(self, group: list[tuple[Item, "asyncio.Future[Value]"]]) -> None:
        try:
            values = await self._written([item for item, _ in group])
        except Exception as error:  # noqa: BLE001 - the callers get every error
            for _, written in group:
                if not written.done():
                    written.set_exception(error)
            return
        for (_, written), value in zip(group, values, strict=True):
            if not written.done():  # its caller may have been cancelled
                written.set_result(value)

    async def _written(self, items: list[Item]) -> Sequence[Value]:
        pauses = pauses_s()
        while True:
            try:
                return await in_thread(self._write, items)
            except ClusterError as error:
                if self._closing.is_set():
                    raise
                log.warning("the journal cannot be written at the moment", why=str(error))
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._closing.wait(), next(pauses))


# ---- the loop ---------------------------------------------------------------------------------------------------


GRACE_MS = 30_000
SAVE_EVERY_S = 1.0
_STALE_MAX = 1_000


class _Turn(NamedTuple):
    """An open dispatch in the queue. It may start at `not_before_s` on the loop's clock."""

    not_before_s: float
    number: int
    call_id: str
    token: FenceToken


class DispatchLoop(ABC):
    """The loop of a gateway or a compensator. Use it as an async context manager, or `run` it until `stop` is
    called."""

    one_at_a_time_of_a_call = False
    skips_finished_calls = False
    """Whether a start may leave out the older decisions about calls that are finished."""
    answers_with: ClassVar[type[Event]]
    """The type of event that answers a dispatch."""

    def __init__(self, connection: Connection, name: str, wanted: Callable[[Dispatch], bool], concurrency: int) -> None:
        if not name:
            raise UsageError("the name must not be empty: the journal finds earlier starts by it")
        if concurrency < 1:
            raise UsageError(f"concurrency must be 1 or more, not {concurrency}")
        self.name = name
        self._connection = connection
        self._concurrency = concurrency
        self._open = OpenDispatches(wanted)
        self._queue: list[_Turn] = []
        self._turns = 0
        self._timer: asyncio.TimerHandle | None = None
        """Wakes the loop when the first dispatch in the queue may start."""
        self._next_turns: dict[str, _Turn] = {}
        """call_id -> the next turn of a call whose function still runs."""
        self._running: dict[asyncio.Task[None], str] = {}
        self._others: set[asyncio.Task[None]] = set()
        self._wake, self._moved, self._stopping = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self._changed = asyncio.Event()
        """Set after each reading and each failure. See `_wait_until`."""
        self._last_calls: frozenset[str] | None = None
        """If not None, only these calls are still started. Used before the end."""
        self._caught_up = False
        self._grace_ms = GRACE_MS
        self._failure: BaseException | None = None
        self._failed = asyncio.Event()
        self._run_task: asyncio.Task[None] | None = None
        self._block_task: asyncio.Task[Any] | None = None
        """The task with the `async with` block."""
        self._leaving = self._has_cancelled_block = False
        self._saves = True
        """Whether the journal took the last positions."""

    # ---- for subclasses ---------------------------------------------------------------------------------------------

    @abstractmethod
    async def _begin(self) -> Mapping[int, int]:
        """Open the journal. Returns for each partition the offset where the reading begins. The default is its
        beginning."""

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
    def _read_back(self, found: CommittedDecision) -> None:
        """Called for each decision. It may be about an answer of this client."""

    @abstractmethod
    async def _end(self) -> None:
        """Called at the end, when no function runs."""

    async def _finish_work(self) -> None:  # noqa: B027 - a gateway does nothing here
        """Called after `stop`. The work that must be done before the end is done here. It is cancelled when the grace
        is over."""

    def _log_remaining_work(self) -> None:  # noqa: B027 - a gateway answers the rest after a restart
        """Log the work that is left at an end without an error."""

    def _wait_s(self, opened: OpenDispatch) -> float:
        """How long the dispatch must wait before its start, in seconds."""
        return 0.0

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

    def _cancel_block(self, whole: "asyncio.Task[None]") -> None:
        """Cancel the `async with` block if the loop has failed. Otherwise the block would go on without it."""
        failed = not whole.cancelled() and whole.exception() is not None
        if failed and not self._leaving and self._block_task is not None and not self._block_task.done():
            self._has_cancelled_block = self._block_task.cancel()

    def stop(self, grace_ms: int = GRACE_MS) -> None:
        """Stop the loop; then `run` returns. Functions that still run after `grace_ms` are cancelled.

        A gateway starts no more tools. A compensator first undoes the calls that are given up: see
        docs/clients/README.md.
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
        tasks = [self._spawned(work) for work in (self._read(positions), self._start_ready(), self._save_as_it_moves())]
        starting = tasks[1]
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
            if self._timer is not None:
                self._timer.cancel()
            await end_tasks([*tasks, *self._running, *self._others])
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

    async def _wait_until(self, seen: Callable[[], bool]) -> None:
        """Wait until `seen` returns true or the loop fails. Only one task may wait here at a time."""
        while self._failure is None and not seen():
            self._changed.clear()
            await self._changed.wait()

    async def _wait_for_running(self, until_s: float) -> None:
        loop = asyncio.get_running_loop()
        while running := [*self._running, *self._others]:
            if loop.time() >= until_s or self._failure is not None:
                return
            await asyncio.wait(running, timeout=until_s - loop.time())

    def _spawned(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = asyncio.get_running_loop().create_task(work)
        task.add_done_callback(self._note_failure)
        return task

    def _note_failure(self, task: "asyncio.Task[None]") -> None:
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
        pauses, is_first = pauses_s(), True
        while True:
            try:
                if self.skips_finished_calls and is_first:
                    batch = await reader_of(self._connection).skip_finished(positions)
                    self._take(batch)
                    positions |= batch.next_offsets
                is_first = False
                async for batch in self._connection.read(positions):
                    self._take(batch)
                    positions |= batch.next_offsets
                    pauses = pauses_s()
            except (ClusterError, AccessError) as error:
                log.warning("decisions cannot be read at the moment", name=self.name, why=str(error))
            except LogError:
                if not await self._skip_archived(positions):
                    raise
            self._caught_up = False
            await asyncio.sleep(next(pauses))

    async def _skip_archived(self, positions: dict[int, int]) -> bool:
        """Move the positions past archived decisions, which have no open dispatch. Returns whether one has moved."""
        begins = await again_and_again(reader_of(self._connection).archived_to)
        moved = {number: begin for number, begin in begins.items() if positions.get(number, 0) < begin}
        self._open.drop_before(moved)
        positions |= moved
        return bool(moved)

    def _take(self, batch: Batch) -> None:
        for found in batch.decisions:
            self._open.take(found)
            self._read_back(found)
        self._open.read_up_to(batch.next_offsets)
        if self._open or self._queue or batch.caught_up != self._caught_up:
            self._wake.set()
        self._caught_up = batch.caught_up
        if batch.next_offsets:
            self._moved.set()
        self._changed.set()

    # ---- starting -------------------------------------------------------------------------------------------------

    async def _start_ready(self) -> None:
        while not self._caught_up:
            await self._woken()
        await self._settle_earlier_starts()
        while True:
            if self._caught_up:
                # The right to write may have been taken away. Without it, a new answer could not be sent.
                await again_and_again(lambda: require_right_to_write(self._connection, self.answers_with))
                self._enqueue_fresh()
                while len(self._running) < self._concurrency and (opened := self._next()) is not None:
                    self._start(opened)
            await self._woken()

    async def _woken(self) -> None:
        await self._wake.wait()
        self._wake.clear()

    def _enqueue_fresh(self) -> None:
        for opened in self._open.fresh():
            self._enqueue(opened)
        if len(self._queue) > 2 * len(self._open) + _STALE_MAX:
            self._queue = [turn for turn in self._queue if self._open.standing(turn.call_id, turn.token)]
            heapify(self._queue)

    def _enqueue(self, opened: OpenDispatch) -> None:
        self._turns += 1
        not_before_s = asyncio.get_running_loop().time() + self._wait_s(opened)
        heappush(self._queue, _Turn(not_before_s, self._turns, opened.call_id, opened.token))

    def _next(self) -> OpenDispatch | None:
        """The next dispatch that may start now, or None."""
        while self._queue:
            if self._queue[0].not_before_s > asyncio.get_running_loop().time():
                self._wake_at(self._queue[0].not_before_s)
                return None
            turn = heappop(self._queue)
            opened = self._open.standing(turn.call_id, turn.token)
            if opened is None or (self._last_calls is not None and turn.call_id not in self._last_calls):
                continue
            if self.one_at_a_time_of_a_call and turn.call_id in self._running.values():
                self._next_turns[turn.call_id] = turn
                continue
            return opened
        return None

    def _start_only(self, call_ids: frozenset[str]) -> None:
        """Start only these calls from now on, and start them without a pause."""
        self._last_calls = call_ids
        self._enqueue_fresh()
        self._queue = [turn._replace(not_before_s=0.0) for turn in self._queue]
        heapify(self._queue)
        self._wake.set()

    def _start_calls_of(self, tool: str) -> None:
        """Start the open dispatches of a tool that had no function until now."""
        self._enqueue_fresh()
        waiting = {turn.call_id for turn in (*self._queue, *self._next_turns.values())} | set(self._running.values())
        for opened in self._open:
            if opened.tool == tool and opened.call_id not in waiting:
                self._enqueue(opened)
        self._wake.set()

    def _wake_at(self, when_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(when_s, self._wake.set)

    def _start(self, opened: OpenDispatch) -> None:
        task = self._spawned(self._act_on(opened))
        self._running[task] = opened.call_id
        task.add_done_callback(self._ended)

    def _ended(self, task: "asyncio.Task[None]") -> None:
        call_id = self._running.pop(task)
        turn = self._next_turns.pop(call_id, None)
        if turn is not None:
            heappush(self._queue, turn)
        self._wake.set()

    async def _dispatch(self, opened: OpenDispatch) -> Dispatch:
        """The dispatch with its bodies. Large bodies are read again from the log."""
        dispatch = self._open.let_go(opened)
        if dispatch is None:
            found = await again_and_again(lambda: self._connection.decision(opened.partition, opened.seq))
            dispatch = found.decision.dispatch
        if dispatch is None:
            raise LogError(f"decision {opened.seq} of partition {opened.partition} has lost its dispatch")
        return dispatch

    def _deadline_s(self, opened: OpenDispatch) -> float:
        """The deadline on the event loop's clock. The time since the decision comes from two clocks, so it is kept in
        bounds."""
        passed_ms = min(max(self._connection.now_ms() - opened.decided_at_ms, 0), opened.timeout_ms)
        return asyncio.get_running_loop().time() + (opened.timeout_ms - passed_ms) / 1000

    # ---- saving ---------------------------------------------------------------------------------------------------

    async def _save_as_it_moves(self) -> None:
        while True:
            await self._moved.wait()
            await asyncio.sleep(SAVE_EVERY_S)
            self._moved.clear()
            if not await self._try_to_save():
                self._moved.set()

    async def _try_to_save(self) -> bool:
        """Save the positions. If this fails, the next start reads more decisions again."""
        try:
            await self._save(self._open.positions())
        except (JournalError, ClusterError) as error:
            if self._saves:
                log.warning("positions cannot be saved at the moment", name=self.name, why=str(error))
            self._saves = False
        else:
            self._saves = True
        return self._saves


# ---- programs written for release 0.1.0 may use this ------------------------------------------------------------

Attendant = DispatchLoop
