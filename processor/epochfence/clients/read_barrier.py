"""Lets a client wait until it has read every decision that was committed before now.

1. Ask the log for the end of each partition. Callers share a request, but only one that is sent after they have come.
2. Wait until the reader has reached these ends.

So a replica that has just started, or that lags in a burst, knows all that another replica has told its caller.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.clients.connections.log_reader import Batch


class ReadBarrier:
    """The barrier of one reader. `ask_for_ends` is its connection's `LogReader.committed_ends`."""

    def __init__(self, ask_for_ends: Callable[[], Awaitable[Mapping[int, int]]]) -> None:
        self._ask_for_ends = ask_for_ends
        self._request_ended: asyncio.Event | None = None
        """Set at the end of the open request. It wakes all callers at once, so their events stay in one batch."""
        self._requests = 0
        self._answered_request = 0
        self._ends: Mapping[int, int] = {}
        self._read_to: dict[int, int] = {}
        self._has_caught_up = False
        self._is_closed = False
        self._moved = asyncio.Event()

    def advance(self, batch: Batch) -> None:
        """Note that the reader has applied this batch."""
        for number, offset in batch.read_to.items():
            self._read_to[number] = max(offset, self._read_to.get(number, 0))
        self._has_caught_up |= batch.caught_up
        self._moved.set()

    def close(self) -> None:
        """Note that the reader has ended."""
        self._is_closed = True
        self._moved.set()

    async def wait(self) -> None:
        """Take both steps. Raises ClusterError if the log does not answer, and ConnectionClosedError."""
        earlier_requests = self._requests
        while self._answered_request <= earlier_requests:
            if self._request_ended is None:
                await self._ask()
            else:
                await self._request_ended.wait()
        ends = self._ends
        while not self._has_reached(ends):
            if self._is_closed:
                raise ConnectionClosedError
            self._moved.clear()
            await self._moved.wait()

    async def _ask(self) -> None:
        """Send a request. If it fails or is cancelled, the next caller sends its own."""
        self._requests += 1
        self._request_ended = asyncio.Event()
        try:
            self._ends = await self._ask_for_ends()
            self._answered_request = self._requests
        finally:
            self._request_ended.set()
            self._request_ended = None

    def _has_reached(self, ends: Mapping[int, int]) -> bool:
        return self._has_caught_up and all(self._read_to.get(number, 0) >= end for number, end in ends.items())
