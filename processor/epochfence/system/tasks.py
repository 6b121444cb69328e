"""Background tasks, and a wait for an event that has a time limit."""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

from epochfence.system.asyncio_compat import timeout

Result = TypeVar("Result")


class RunningTasks(set["asyncio.Task[Any]"]):
    """The tasks that have not ended. The event loop alone would not keep them from the garbage collector."""

    def spawn(self, work: Coroutine[Any, Any, Result]) -> "asyncio.Task[Result]":
        """Run work in a task, which is in this set until it ends."""
        task = asyncio.create_task(work)
        self.add(task)
        task.add_done_callback(self.discard)
        return task


async def wait_for_event(event: asyncio.Event, longest_s: float) -> None:
    """Wait until the event is set, or the time is over."""
    with suppress(TimeoutError):
        async with timeout(longest_s):
            await event.wait()


async def first_of(*futures: "asyncio.Future[Any]", timeout_s: float | None = None) -> None:
    """Wait until one of the futures is done, or the time is over. None of them is cancelled."""
    await asyncio.wait(futures, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
