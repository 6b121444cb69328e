"""Small asyncio helpers for background tasks and timed waits."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from epochfence.system.asyncio_compat import timeout

Result = TypeVar("Result")


class RunningTasks(set["asyncio.Task[Any]"]):
    """Holds strong references to unfinished tasks, since the event loop keeps only weak ones."""

    def spawn(self, coroutine: Coroutine[Any, Any, Result]) -> "asyncio.Task[Result]":
        task = asyncio.create_task(coroutine)
        self.add(task)
        task.add_done_callback(self.discard)
        return task


async def wait_for_event(event: asyncio.Event, timeout_s: float) -> None:
    """Wait until the event is set. Return silently on timeout."""
    with suppress(TimeoutError):
        async with timeout(timeout_s):
            await event.wait()


async def wait_for_first(*futures: "asyncio.Future[Any]", timeout_s: float | None = None) -> None:
    """Wait until any future is done or the timeout expires, without cancelling any of them."""
    await asyncio.wait(futures, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
