"""Run an event loop in a background thread, and call into it from other threads."""

import asyncio
import os
import queue
import selectors
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import CancelledError
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from epochfence.errors import MisplacedError
from epochfence.system.tasks import cancel_and_wait
from epochfence.system.thread_pool import ThreadPool, start_spare_threads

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


_DEFAULT_THREADS = 32
"""Size of the executor for `asyncio.to_thread` and DNS lookups. Equal to asyncio's own maximum."""


@contextmanager
def event_loop() -> Iterator[asyncio.AbstractEventLoop]:
    """Run an event loop in a background thread for the duration of the block, even at interpreter shutdown.

    Raises MisplacedError if gevent or eventlet has monkey-patched the program.
    """
    _require_real_threads()
    start_spare_threads()  # closing at exit needs threads, and Python may refuse to start any by then
    thread = LoopThread("epochfence-clients")
    loop = thread.loop
    loop.set_default_executor(ThreadPool(_DEFAULT_THREADS, "epochfence-asyncio"))
    owner_pid = os.getpid()
    try:
        yield loop
    finally:
        if os.getpid() == owner_pid:  # in a forked child, waiting for the thread would hang
            # Cancelling the remaining tasks unblocks any threads that are waiting for them.
            thread.run(_cancel_other_tasks())
            thread.close()


def _require_real_threads() -> None:
    """Reject monkey-patched threading: the loop would share the caller's OS thread, which asyncio forbids."""
    for primitive in (threading.get_ident, queue.SimpleQueue, selectors.DefaultSelector):
        if (name := primitive.__module__.partition(".")[0]) in ("gevent", "eventlet"):
            raise MisplacedError(
                f"{name} has patched this program, and a fence or a blocking client needs real threads: run the "
                "program without the patches, for example in a worker with threads or processes"
            )


async def _cancel_other_tasks() -> None:
    await cancel_and_wait(task for task in asyncio.all_tasks() if task is not asyncio.current_task())
