"""Limits the undos of one tool that run at once. An undo that has a slot has a thread too, so it waits nowhere else.

A plain undo that has timed out frees its slot, but counts against the tool's threads until it returns.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from epochfence.clients.function_runner import reserved_thread


class UndoSlots:
    """The slots of one tool."""

    def __init__(self, at_once: int) -> None:
        self._slots = asyncio.Semaphore(at_once)

    @asynccontextmanager
    async def take(self) -> AsyncIterator[None]:
        """Wait for a slot and a thread. In the block, `call_function` uses that thread."""
        async with self._slots, reserved_thread(self):
            yield
