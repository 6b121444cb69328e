"""Lets the readers of a Kafka connection share the fetches of its follower, so that each decision is fetched once.

1. A reader subscribes. From then on its `Feed` keeps all that the follower fetches.
2. It reads the older decisions with a consumer of its own, until it has reached the beginning of the feed.
3. It closes that consumer, and goes on with the feed. Records that both have fetched are dropped by their offsets.

If the reader is too slow, or the follower fails, the feed breaks, and the reader goes back to step 1.
"""

import asyncio
from collections import deque
from collections.abc import Mapping

from epochfence.log.kafka.reader import Fetched

_MAX_BYTES = 32 << 20
_OVERHEAD_BYTES = 300


class Feed:
    """The follower's fetches that one reader has not taken. It is broken until `begin_at` is called."""

    def __init__(self) -> None:
        self.is_broken = True
        self._begins_at: dict[int, int] = {}
        self._fetches: deque[tuple[Fetched, int]] = deque()
        self._bytes = 0
        self._changed = asyncio.Event()

    def begin_at(self, positions: Mapping[int, int]) -> None:
        """Keep the fetches from now on. `positions` are the follower's."""
        self.is_broken = False
        self._begins_at = dict(positions)

    def continues(self, positions: Mapping[int, int]) -> bool:
        """Whether a reader at these positions misses nothing if it goes on with the feed."""
        return not self.is_broken and all(positions.get(number, -1) >= at for number, at in self._begins_at.items())

    def offer(self, fetched: Fetched) -> None:
        """Add a fetch of the follower. An empty one only wakes the reader."""
        if self._bytes > _MAX_BYTES:
            self.break_off()
        if fetched.next_offsets and not self.is_broken:
            size = _OVERHEAD_BYTES + sum(len(record.value or b"") + _OVERHEAD_BYTES for record in fetched.records)
            self._fetches.append((fetched, size))
            self._bytes += size
        self._changed.set()

    def break_off(self) -> None:
        """Drop the waiting fetches. The reader must fetch them itself."""
        self.is_broken = True
        self._fetches.clear()
        self._bytes = 0
        self._changed.set()

    async def take(self, positions: Mapping[int, int]) -> Fetched:
        """The follower's next fetch, without all that lies before `positions`. It may be empty."""
        if not self._fetches and not self.is_broken:
            self._changed.clear()
            await self._changed.wait()
        if not self._fetches:
            return Fetched([], {}, set())
        fetched, size = self._fetches.popleft()
        self._bytes -= size
        records = [record for record in fetched.records if record.offset >= positions[record.partition]]
        next_offsets = {number: at for number, at in fetched.next_offsets.items() if at >= positions[number]}
        return Fetched(records, next_offsets, fetched.at_end & next_offsets.keys())
