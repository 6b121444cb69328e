"""Find out whether the task that awaits this pool thread has been cancelled, as in `wait_for(to_thread(book), 1)`.

Python does not tell the thread, and has no public API for it. So this reads the work item's future from the worker's
frame, in the standard library's pool and AnyIO's. In any other thread a call counts as awaited.
"""

import asyncio
import inspect
import sys
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import suppress
from types import FrameType
from typing import Any, TypeAlias

AnyFuture: TypeAlias = "Future[Any] | asyncio.Future[Any]"


def walk_stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def find_thread_future() -> "AnyFuture | None":
    """Return the future of this thread's work item, or None outside a thread pool."""
    return next(filter(None, map(get_work_item_future, walk_stack(sys._getframe()))), None)


def get_work_item_future(frame: FrameType) -> "AnyFuture | None":
    """Return the work item's future if `frame` is a pool's worker."""
    if frame.f_code.co_name != "run":
        return None
    future = None
    module = frame.f_globals.get("__name__")
    if module == "concurrent.futures.thread":
        future = getattr(frame.f_locals.get("self"), "future", None)
    elif module == "anyio._backends._asyncio":
        future = frame.f_locals.get("future")
    return future if isinstance(future, Future | asyncio.Future) else None


def is_waiter_cancelled(thread_future: AnyFuture) -> bool:
    return any(future.cancelled() for future in (thread_future, *_iter_chained_futures(thread_future)))


def _iter_chained_futures(thread_future: AnyFuture) -> Iterator[AnyFuture]:
    """Yield the futures that `asyncio.wrap_future` has chained to this one. Its callback holds them in a closure."""
    for callback in list(getattr(thread_future, "_done_callbacks", ())):
        if not inspect.isfunction(callback) or callback.__module__ != "asyncio.futures":
            continue
        for cell in callback.__closure__ or ():
            with suppress(ValueError):  # the variable has no value yet
                if isinstance(cell.cell_contents, asyncio.Future):
                    yield cell.cell_contents
