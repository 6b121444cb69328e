"""Wait until a reader has applied every decision committed so far.

1. Fetch each partition's end offset. Concurrent callers share a request, but only one sent after they started waiting,
   since an earlier request could return stale offsets.
2. Wait for the reader to reach those offsets.

This lets a newly started or lagging replica see everything that another replica has already reported to a caller.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from epochfence.clients.connections.interface import ConnectionClosedError
from epochfence.clients.connections.log_reader import Batch


class ReadBarrier:
    """The barrier for one reader, which reports its progress through `advance`."""

    def __init__(self, ask_for_ends: Callable[[], Awaitable[Mapping[int, int]]]) -> None:
        self._ask_for_ends = ask_for_ends
        self._request_ended: asyncio.Event | None = None
        """Set when the in-flight request ends. Waking all callers together keeps their next events in one batch."""
        self._requests = 0
        self._answered_request = 0
        self._ends: Mapping[int, int] = {}
        self._read_to: dict[int, int] = {}
        self._has_caught_up = False
        self._is_closed = False
        self._moved = asyncio.Event()

    def advance(self, batch: Batch) -> None:
        """Record that the reader has applied this batch."""
        for number, offset in batch.read_to.items():
            self._read_to[number] = max(offset, self._read_to.get(number, 0))
        self._has_caught_up |= batch.caught_up
        self._moved.set()

    def close(self) -> None:
        """Record that the reader has stopped, and wake the waiting callers."""
        self._is_closed = True
        self._moved.set()

    async def wait(self) -> None:
        """Wait for the reader. Raises ClusterError if the log is unavailable, or ConnectionClosedError."""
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
