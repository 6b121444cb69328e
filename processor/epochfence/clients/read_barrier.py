"""Wait until a reader has applied every decision committed so far.

1. Fetch each partition's end offset. Concurrent callers share a request, but only one sent after they started waiting,
   since an earlier request could return stale offsets.
2. Wait for the reader to reach those offsets.

This lets a newly started or lagging replica see everything that another replica has already reported to a caller.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping

from epochfence.clients.connections.interface import Batch, ConnectionClosedError


class ReadBarrier:
    def __init__(self, fetch_end_offsets: Callable[[], Awaitable[Mapping[int, int]]]) -> None:
        self._fetch_end_offsets = fetch_end_offsets
        self._request_done: asyncio.Event | None = None
        """Set when the in-flight request ends. Waking all callers together keeps their next events in one batch."""
        self._request_count = 0
        self._last_successful_request = 0
        self._end_offsets: Mapping[int, int] = {}
        self._read_offsets: dict[int, int] = {}
        self._has_caught_up = False
        self._is_closed = False
        self._progressed = asyncio.Event()

    def advance(self, batch: Batch) -> None:
        for partition, offset in batch.read_to.items():
            self._read_offsets[partition] = max(offset, self._read_offsets.get(partition, 0))
        self._has_caught_up |= batch.caught_up
        self._progressed.set()

    def close(self) -> None:
        self._is_closed = True
        self._progressed.set()

    async def wait(self) -> None:
        """Wait for the reader. Raises ClusterError if the log is unavailable, or ConnectionClosedError."""
        earlier_requests = self._request_count
        while self._last_successful_request <= earlier_requests:
            if self._request_done is None:
                await self._refresh_end_offsets()
            else:
                await self._request_done.wait()
        end_offsets = self._end_offsets
        while not self._has_reached(end_offsets):
            if self._is_closed:
                raise ConnectionClosedError
            self._progressed.clear()
            await self._progressed.wait()

    async def _refresh_end_offsets(self) -> None:
        """Send a request. If it fails or is cancelled, the next caller sends its own."""
        self._request_count += 1
        self._request_done = asyncio.Event()
        try:
            self._end_offsets = await self._fetch_end_offsets()
            self._last_successful_request = self._request_count
        finally:
            self._request_done.set()
            self._request_done = None

    def _has_reached(self, end_offsets: Mapping[int, int]) -> bool:
        is_at_end = all(self._read_offsets.get(partition, 0) >= end for partition, end in end_offsets.items())
        return self._has_caught_up and is_at_end
