"""Find the futures and tasks that are waiting for the running code.

Transactions use this to detect that:

- a thread is still running after its awaiting task was cancelled, as in `wait_for(to_thread(f))`;
- a wait timed out without cancelling the work, as `asyncio.wait` and `Future.result` do;
- a task inherited a generator's context, but works for the generator's consumer.

Python has no public API for this, so the code inspects private callback lists and worker frames of CPython and AnyIO.
If those change, no waiter is found, and calls stay in the block given by their context.
"""

import asyncio
import inspect
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from types import FrameType, FunctionType
from typing import Any, TypeAlias

AnyFuture: TypeAlias = "Future[Any] | asyncio.Future[Any]"

_LOOP_ITERATION_TIMEOUT_S = 1.0


def get_running_future() -> "AnyFuture | None":
    """Return the current task or, in a pool thread, the future of its work item."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return get_thread_future()


def get_thread_future() -> "AnyFuture | None":
    """Return the future of this thread's work item, or None outside a thread pool."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        future = _get_worker_future(frame) if frame.f_code.co_name == "run" else None
        if isinstance(future, Future | asyncio.Future):
            return future
        frame = frame.f_back
    return None


def _get_worker_future(frame: FrameType) -> object:
    module = frame.f_globals.get("__name__")
    if module == "concurrent.futures.thread":
        return getattr(frame.f_locals.get("self"), "future", None)
    if module == "anyio._backends._asyncio":
        return frame.f_locals.get("future")
    return None


def is_waiter_cancelled(thread_future: AnyFuture) -> bool:
    return any(future.cancelled() for future in (thread_future, *_iter_direct_waiters(thread_future)))


def is_awaited_by(task: "asyncio.Task[Any]") -> bool:
    """Return whether `task` awaits the running task or thread, directly or through tasks, `gather` or `wait_for`."""
    running: AnyFuture | None
    try:
        running = asyncio.current_task()
    except RuntimeError:
        running = get_thread_future()
        if running is not None:
            # The thread can get here before the task has started awaiting it.
            _wait_for_loop_iteration(task.get_loop())
    return running is not None and task in _collect_waiters(running)


class WaiterTracker:
    """Detects abandoned waits along the chain from `running` up to `block_future`. Callable from any thread."""

    def __init__(self, running: AnyFuture, block_future: object) -> None:
        self._running = running
        self._block_future = block_future
        self._peak_counts: dict[AnyFuture, int] = {}

    def snapshot(self) -> None:
        for future in _collect_waiters(self._running, stop_at=self._block_future):
            self._peak_counts[future] = max(self._peak_counts.get(future, 0), _count_waiters(future))

    def has_lost_waiter(self) -> bool:
        """Return whether a pending future has fewer waiters than at its peak."""
        peaks = self._peak_counts.copy()  # another thread may be in `snapshot`
        return any(_count_waiters(future) < peak and not future.done() for future, peak in peaks.items())


def _count_waiters(future: AnyFuture) -> int:
    if isinstance(future, Future):
        blocked_threads = getattr(getattr(future, "_condition", None), "_waiters", ())
        return len(blocked_threads) + len(getattr(future, "_waiters", ()))
    return len(getattr(future, "_callbacks", None) or ())


def _collect_waiters(future: AnyFuture, stop_at: object = None) -> set[AnyFuture]:
    """Return the future and its transitive waiters, excluding `stop_at` and anything beyond it."""
    visited = {future}
    unvisited = [future]
    while unvisited:
        new = {waiter for waiter in _iter_direct_waiters(unvisited.pop()) if waiter is not stop_at} - visited
        visited |= new
        unvisited += new
    return visited


def _wait_for_loop_iteration(loop: asyncio.AbstractEventLoop) -> None:
    has_iterated = threading.Event()
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(has_iterated.set)
        has_iterated.wait(_LOOP_ITERATION_TIMEOUT_S)


def _iter_direct_waiters(future: AnyFuture) -> Iterator[AnyFuture]:
    """Yield the futures and tasks that asyncio's done callbacks would notify."""
    if isinstance(future, Future):
        callbacks = list(getattr(future, "_done_callbacks", ()))
    else:
        callbacks = [callback for callback, _ in list(getattr(future, "_callbacks", None) or ())]
    for callback in callbacks:
        for referent in _get_referents(callback):
            if isinstance(referent, Future | asyncio.Future):
                yield referent


def _get_referents(callback: Any) -> list[object]:
    if isinstance(callback, partial):  # from `wait_for`
        return list(callback.args)
    if inspect.isfunction(callback):  # from `gather`, `wait`, `shield`, `to_thread` and `run_coroutine_threadsafe`
        return _get_closure_values(callback) if str(callback.__module__).startswith("asyncio.") else []
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.TaskGroup):
        return [getattr(owner, "_on_completed_fut", None)]
    return [owner]  # a task's wakeup method


def _get_closure_values(function: FunctionType) -> list[object]:
    values = []
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            values.append(cell.cell_contents)
    return values
