"""Finds the futures and tasks that wait for the running code. Python has no public way to ask for them.

A transaction needs them in three cases. A task may have stopped waiting for a thread, as in `wait_for(to_thread(f))`,
and that thread goes on. A block may stop waiting without a cancellation, as `asyncio.wait` and `Future.result` do at
their timeouts. And a task may work for the reader of a generator, although it has the generator's context.

A future holds its waiters in its callbacks, and a pool's thread holds its future in a frame. Both are private names of
Python and AnyIO. If they change, no waiter is found, and a call stays in the block that its context names.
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
    """The future that gets the result of the running code: its task, or else the future of its thread."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return future_of_this_thread()


def future_of_this_thread() -> "AnyFuture | None":
    """The future that gets the result of this thread's present work. None outside of a pool."""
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
    """Whether the task that has awaited a thread's work was cancelled."""
    return any(future.cancelled() for future in (of_thread, *_direct_waiters(of_thread)))


def is_awaited_by(task: "asyncio.Task[Any]") -> bool:
    """Whether `task` waits for the running task or thread, also through other tasks, `gather` or `wait_for`."""
    running: AnyFuture | None
    try:
        running = asyncio.current_task()
    except RuntimeError:
        running = future_of_this_thread()
        if running is not None:
            _wait_for_a_turn(task.get_loop())  # the thread may be faster than the task that is about to await it
    return running is not None and task in _with_its_waiters(running)


class Waits:
    """The waits for the future `running`, on the way up to the future `of_block`. Any thread may call the methods."""

    def __init__(self, running: AnyFuture, of_block: object) -> None:
        self._running = running
        self._of_block = of_block
        self._most: dict[AnyFuture, int] = {}

    def count(self) -> None:
        """Remember the waits that exist now."""
        for future in _with_its_waiters(self._running, without=self._of_block):
            self._most[future] = max(self._most.get(future, 0), _number_of_waits(future))

    def has_one_ended(self) -> bool:
        """Whether a counted wait has ended before its future, and no other wait has taken its place."""
        return any(_number_of_waits(future) < most and not future.done() for future, most in self._most.copy().items())


def _number_of_waits(future: AnyFuture) -> int:
    if isinstance(future, Future):
        in_result = getattr(getattr(future, "_condition", None), "_waiters", ())
        return len(in_result) + len(getattr(future, "_waiters", ()))
    return len(getattr(future, "_callbacks", None) or ())


def _with_its_waiters(future: AnyFuture, without: object = None) -> set[AnyFuture]:
    """The future, its waiters, and theirs. The search does not enter the future `without`."""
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
    """The futures and tasks to which asyncio's own callbacks pass on the end of a future."""
    if isinstance(future, Future):
        callbacks = list(getattr(future, "_done_callbacks", ()))
    else:
        callbacks = [callback for callback, _ in list(getattr(future, "_callbacks", None) or ())]
    for callback in callbacks:
        for held in _held_by(callback):
            if isinstance(held, Future | asyncio.Future):
                yield held


def _held_by(callback: Any) -> list[object]:
    if isinstance(callback, partial):  # of `wait_for`
        return list(callback.args)
    if inspect.isfunction(callback):  # of `gather`, `wait`, `shield`, `to_thread` and `run_coroutine_threadsafe`
        if str(callback.__module__).startswith("asyncio."):
            return _closure_of(callback)
        return []
    owner = getattr(callback, "__self__", None)
    if isinstance(owner, asyncio.TaskGroup):
        return [getattr(owner, "_on_completed_fut", None)]
    return [owner]  # a task that is woken


def _closure_of(function: FunctionType) -> list[object]:
    values = []
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            values.append(cell.cell_contents)
    return values
