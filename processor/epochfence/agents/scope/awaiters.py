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

_LONGEST_TURN_S = 1.0


def running_future() -> "AnyFuture | None":
    """Return the current task or, in a pool thread, the future of its work item."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return future_of_this_thread()


def future_of_this_thread() -> "AnyFuture | None":
    """Return the future of this thread's work item, or None outside a thread pool."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        future = None
        if frame.f_code.co_name == "run":
            future = _future_in(frame)
        if isinstance(future, Future | asyncio.Future):
            return future
        frame = frame.f_back
    return None


def _future_in(frame: FrameType) -> object:
    module = frame.f_globals.get("__name__")
    if module == "concurrent.futures.thread":
        return getattr(frame.f_locals.get("self"), "future", None)
    if module == "anyio._backends._asyncio":
        return frame.f_locals.get("future")
    return None


def is_forsaken(of_thread: AnyFuture) -> bool:
    return any(future.cancelled() for future in (of_thread, *_direct_waiters(of_thread)))


def is_awaited_by(task: "asyncio.Task[Any]") -> bool:
    """Return whether `task` awaits the running task or thread, directly or through tasks, `gather` or `wait_for`."""
    running: AnyFuture | None
    try:
        running = asyncio.current_task()
    except RuntimeError:
        running = future_of_this_thread()
        if running is not None:
            # The thread can get here before the task has started awaiting it.
            _wait_for_a_turn(task.get_loop())
    return running is not None and task in _with_its_waiters(running)


class Waits:
    """Detects abandoned waits along the chain from `running` up to `block_future`. Callable from any thread."""

    def __init__(self, running: AnyFuture, of_block: object) -> None:
        self._running = running
        self._of_block = of_block
        self._most: dict[AnyFuture, int] = {}

    def count(self) -> None:
        """Update the peak waiter count of each future in the chain."""
        for future in _with_its_waiters(self._running, without=self._of_block):
            self._most[future] = max(self._most.get(future, 0), _number_of_waits(future))

    def has_one_ended(self) -> bool:
        """Return whether a pending future has fewer waiters than at its peak."""
        return any(_number_of_waits(future) < most and not future.done() for future, most in self._most.copy().items())


def _number_of_waits(future: AnyFuture) -> int:
    if isinstance(future, Future):
        in_result = getattr(getattr(future, "_condition", None), "_waiters", ())
        return len(in_result) + len(getattr(future, "_waiters", ()))
    return len(getattr(future, "_callbacks", None) or ())


def _with_its_waiters(future: AnyFuture, without: object = None) -> set[AnyFuture]:
    """Return the future and its transitive waiters, excluding `stop_at` and anything beyond it."""
    found = {future}
    unvisited = [future]
    while unvisited:
        new = {waiter for waiter in _direct_waiters(unvisited.pop()) if waiter is not without} - found
        found |= new
        unvisited += new
    return found


def _wait_for_a_turn(loop: asyncio.AbstractEventLoop) -> None:
    has_turned = threading.Event()
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(has_turned.set)
        has_turned.wait(_LONGEST_TURN_S)


def _direct_waiters(future: AnyFuture) -> Iterator[AnyFuture]:
    """Yield the futures and tasks that asyncio's done callbacks would notify."""
    if isinstance(future, Future):
        callbacks = list(getattr(future, "_done_callbacks", ()))
    else:
        callbacks = [callback for callback, _ in list(getattr(future, "_callbacks", None) or ())]
    for callback in callbacks:
        for held in _held_by(callback):
            if isinstance(held, Future | asyncio.Future):
                yield held


def _held_by(callback: Any) -> list[object]:
    if isinstance(callback, partial):  # from `wait_for`
        return list(callback.args)
    if inspect.isfunction(callback):  # from `gather`, `wait`, `shield`, `to_thread` and `run_coroutine_threadsafe`
        if str(callback.__module__).startswith("asyncio."):
            return _closure_of(callback)
        return []
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.TaskGroup):
        return [getattr(owner, "_on_completed_fut", None)]
    return [owner]  # a task's wakeup method


def _closure_of(function: FunctionType) -> list[object]:
    values = []
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            values.append(cell.cell_contents)
    return values
