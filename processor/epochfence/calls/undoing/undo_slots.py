"""Limit how many undos of one tool run concurrently.

A slot comes with a reserved thread, so an undo that holds one can start immediately. A synchronous undo that times out
releases its slot, but its thread counts against the tool's thread limit until it returns.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from epochfence.clients.function_runner import reserved_thread
from epochfence.system.threads import Bulkhead


class UndoSlots:
    def __init__(self, concurrency: int) -> None:
        self._slots = Bulkhead(concurrency)

    @asynccontextmanager
    async def acquire(self, tenant: str | None = None) -> AsyncIterator[None]:
        """Wait for a slot and a thread. In the block, `call_function` uses that thread."""
        with self._slots.request(self, depth=0, tenant=tenant) as slot:
            await slot.wait()
            async with reserved_thread(self, tenant):
                yield
