"""Call into an event loop from another thread."""

import asyncio
from collections.abc import Coroutine
from concurrent.futures import CancelledError
from typing import Any, TypeVar

Value = TypeVar("Value")


def find_running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def wait_for_coroutine(
    coroutine: Coroutine[Any, Any, Value], loop: asyncio.AbstractEventLoop, *, closed_error: type[Exception]
) -> Value:
    """Run the coroutine on another thread's event loop and block until it finishes.

    Raises `closed_error` if the loop is closed or cancels the coroutine while shutting down. If the wait is
    interrupted, for example by KeyboardInterrupt, the coroutine is cancelled.
    """
    try:
        future = asyncio.run_coroutine_threadsafe(coroutine, loop)
    except RuntimeError:  # the loop is closed
        coroutine.close()
        raise closed_error from None
    try:
        return future.result()
    except CancelledError:
        raise closed_error from None
    except BaseException:
        future.cancel()
        raise
