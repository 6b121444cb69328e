"""Finds out whether a task has stopped waiting for a thread, as in `wait_for(asyncio.to_thread(tool), 1)`.

The thread goes on in that case, and Python does not tell it. So this looks for the task's future in the frames of the
thread's pool. That uses private names of Python and of AnyIO. If they change, the thread counts as awaited.
"""

import asyncio
import inspect
import sys
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from epochfence.agents.blocks import stack_from


def watch_this_thread() -> Callable[[], bool] | None:
    """A function that says whether the task which awaits this thread's work was cancelled. None outside of a pool."""
    for frame in stack_from(sys._getframe()):
        if frame.f_code.co_name != "run":
            continue
        module = frame.f_globals.get("__name__")
        if module == "concurrent.futures.thread" and hasattr(frame.f_locals.get("self"), "future"):
            return partial(_has_cancelled_awaiter, frame.f_locals["self"].future)
        if module == "anyio._backends._asyncio":
            return partial(_is_cancelled, frame.f_locals.get("future"))
    return None


def _has_cancelled_awaiter(work: "Future[Any]") -> bool:
    """`asyncio.wrap_future` gives the work a callback, which refers to the future that the task awaits."""
    callbacks = filter(inspect.isfunction, list(getattr(work, "_done_callbacks", ())))
    of_asyncio = [callback for callback in callbacks if callback.__module__ == "asyncio.futures"]
    return any(_is_cancelled(inspect.getclosurevars(each).nonlocals.get("destination")) for each in of_asyncio)


def _is_cancelled(future: object) -> bool:
    return isinstance(future, asyncio.Future) and future.cancelled()
