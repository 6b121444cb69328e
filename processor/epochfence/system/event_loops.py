"""Run an event loop in a background thread, and call into it from other threads."""

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import Any, TypeVar

Value = TypeVar("Value")


class LoopThread:
    """A new event loop, running in a daemon thread until `close` is called or the program exits."""

    def __init__(self, name: str) -> None:
        self.loop = asyncio.new_event_loop()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run_until_closed, name=name, daemon=True)
        self._thread.start()

    def run(self, coroutine: Coroutine[Any, Any, Value]) -> Value:
        """Block until the coroutine has finished on the loop. An interrupted wait leaves it running."""
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result()

    def close(self) -> None:
        """Stop the loop and join its thread, without cancelling pending tasks."""
        self._closing.set()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
        self.loop.close()

    def _run_until_closed(self) -> None:
        # Restart the loop, because a task that calls sys.exit() breaks out of `run_forever`.
        while not self._closing.is_set():
            with suppress(SystemExit, KeyboardInterrupt):
                self.loop.run_forever()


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
