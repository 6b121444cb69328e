"""Reaches an event loop from a thread that does not run it."""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import CancelledError
from typing import Any, TypeVar

Value = TypeVar("Value")


def running_loop() -> asyncio.AbstractEventLoop | None:
    """The event loop of this thread, if one runs."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def wait_for_coroutine(
    work: Coroutine[Any, Any, Value], loop: asyncio.AbstractEventLoop, *, closed_error: type[Exception]
) -> Value:
    """Run `work` in the event loop of another thread, and block this thread until it returns or raises.

    Raises `closed_error` if the loop is closed, or if it cancels the work because it ends. An exception that interrupts
    the wait, such as KeyboardInterrupt, cancels the work.
    """
    try:
        future = asyncio.run_coroutine_threadsafe(work, loop)
    except RuntimeError:  # the loop is closed
        work.close()
        raise closed_error from None
    try:
        return future.result()
    except CancelledError:
        raise closed_error from None
    except BaseException:
        future.cancel()
        raise
