"""Limits the undos of one tool that run at once. An undo that has a slot has a thread too, so it waits nowhere else.

A thread cannot be cancelled. So a plain undo that has timed out frees its slot, but counts against the tool's threads
until it returns.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any

from epochfence.system.threads import undo_threads


class UndoSlot:
    """The place of one running undo."""

    def __init__(self) -> None:
        self.jobs: list[asyncio.Future[Any]] = []

    async def run_in_thread(self, work: Callable[[], Any]) -> Any:
        """Run a plain function without a wait."""
        job = undo_threads.start(work)
        self.jobs.append(job)
        await asyncio.wait([job])  # a cancellation must not mark the job as done
        return job.result()


CURRENT_SLOT: ContextVar[UndoSlot | None] = ContextVar("epochfence_undo_slot", default=None)


class UndoSlots:
    """The slots of one tool."""

    def __init__(self, *, at_once: int, threads: int) -> None:
        self._slots = asyncio.Semaphore(at_once)
        self._threads = asyncio.Semaphore(threads)

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Wait for a slot and a thread. In the block, `call_function` uses that thread."""
        async with self._slots:
            await self._threads.acquire()
            slot = UndoSlot()
            CURRENT_SLOT.set(slot)
            try:
                yield
            finally:
                CURRENT_SLOT.set(None)
                self._free_thread_after(slot.jobs)

    def _free_thread_after(self, jobs: "list[asyncio.Future[Any]]") -> None:
        if all(job.done() for job in jobs):
            self._threads.release()
        else:
            asyncio.gather(*jobs, return_exceptions=True).add_done_callback(lambda _: self._threads.release())
