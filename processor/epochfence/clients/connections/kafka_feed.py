"""Shares one Kafka consumer among a connection's readers, so that each decision is fetched only once.

The follower is the background consumer with which `KafkaConnection` tails `decisions`. A reader joins it as follows:
1. It attaches a `FollowerFeed`, which buffers everything the follower fetches from then on.
2. It reads older decisions with a private consumer until it reaches the start of the feed.
3. It closes that consumer and switches to the feed. Overlapping records are dropped by offset.

If the reader falls behind or the follower fails, the feed detaches and the reader returns to step 1.
"""

import asyncio
from collections import deque
from collections.abc import Mapping, Set

from epochfence.log.kafka.reader import FetchedBatch

_MAX_BYTES = 32 << 20
_OVERHEAD_BYTES = 300  # estimated memory of a fetch or record, excluding values


class FollowerFeed:
    """A bounded buffer of the follower's fetches for one reader. It starts detached."""

    def __init__(self) -> None:
        self.is_detached = True
        self._start_offsets: dict[int, int] = {}
        self._fetches: deque[tuple[FetchedBatch, int]] = deque()
        self._size_bytes = 0
        self._changed = asyncio.Event()

    def attach(self, positions: Mapping[int, int], at_end: Set[int]) -> None:
        """Start buffering at the follower's `positions`. It has reached the end of the partitions in `at_end`."""
        self.is_detached = False
        self._start_offsets = dict(positions)
        # Kafka's client reports each end once, and the reader may close its own consumer just before that report.
        end_offsets = {partition: positions[partition] for partition in at_end}
        self.offer(FetchedBatch([], end_offsets, set(at_end)))

    def can_resume_from(self, positions: Mapping[int, int]) -> bool:
        has_gap = any(positions.get(partition, -1) < offset for partition, offset in self._start_offsets.items())
        return not self.is_detached and not has_gap

    def offer(self, fetched: FetchedBatch) -> None:
        """Buffer a fetch, or detach if the buffer is full. An empty fetch only wakes the reader."""
        if self._size_bytes > _MAX_BYTES:
            self.detach()
        if fetched.next_offsets and not self.is_detached:
            size = _OVERHEAD_BYTES + sum(len(record.value or b"") + _OVERHEAD_BYTES for record in fetched.records)
            self._fetches.append((fetched, size))
            self._size_bytes += size
        self._changed.set()

    def detach(self) -> None:
        """Discard the buffer and stop buffering. The reader must fetch those records itself."""
        self.is_detached = True
        self._fetches.clear()
        self._size_bytes = 0
        self._changed.set()

    async def get(self, positions: Mapping[int, int]) -> FetchedBatch:
        """Wait for the next fetch, and return its records from `positions` on. It may be empty."""
        if not self._fetches and not self.is_detached:
            self._changed.clear()
            await self._changed.wait()
        if not self._fetches:
            return FetchedBatch([], {}, set())
        fetched, size = self._fetches.popleft()
        self._size_bytes -= size
        records = [record for record in fetched.records if record.offset >= positions[record.partition]]
        next_offsets = {
            partition: offset for partition, offset in fetched.next_offsets.items() if offset >= positions[partition]
        }
        return FetchedBatch(records, next_offsets, fetched.at_end & next_offsets.keys())
