"""Limit how many undos of one tool run concurrently.

A slot comes with a reserved thread, so an undo that holds one can start immediately. A synchronous undo that times out
releases its slot, but its thread counts against the tool's thread limit until it returns.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from epochfence.clients.function_runner import reserved_thread


class UndoSlots:
    def __init__(self, concurrency: int) -> None:
        self._slots = asyncio.Semaphore(concurrency)

    @asynccontextmanager
    async def acquire(self) -> AsyncIterator[None]:
        """Wait for a slot and a thread. In the block, `call_function` uses that thread."""
        async with self._slots, reserved_thread(self):
            yield
