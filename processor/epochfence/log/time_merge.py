"""Merge the records of several partitions into one chronological stream, for display."""

from collections import deque
from collections.abc import Iterable, Iterator
from heapq import heappop, heappush

from epochfence.log.interface import CommittedRecord


class TimeMerge:
    """An incremental k-way merge by broker timestamp. Ties go to the lower partition.

    A record is released once every unfinished partition has a buffered record to compare it with. A finished partition
    may receive more records, but never blocks the merge again.
    """

    def __init__(self, unfinished: Iterable[int]) -> None:
        self._unfinished = set(unfinished)
        self._missing = set(self._unfinished)
        """Unfinished partitions with an empty buffer. Their next record could be the earliest."""
        self._held: dict[int, deque[CommittedRecord]] = {}
        self._held_bytes: dict[int, int] = {}
        self._heads: list[tuple[int, int]] = []
        """A heap of (timestamp_ms, partition) for the first record of each buffer."""

    @property
    def unfinished(self) -> frozenset[int]:
        return frozenset(self._unfinished)

    @property
    def held(self) -> bool:
        return bool(self._heads)

    @property
    def partitions(self) -> tuple[int, ...]:
        """The partitions that have received a record so far."""
        return tuple(self._held)

    def held_of(self, partition: int) -> tuple[int, int]:
        """Return (record count, total value bytes) of a partition's buffer."""
        return len(self._held.get(partition, ())), self._held_bytes.get(partition, 0)

    def offer(self, record: CommittedRecord) -> None:
        """Add the next record of its partition."""
        number = record.partition
        queue = self._held.setdefault(number, deque())
        if not queue:
            heappush(self._heads, (record.timestamp_ms, number))
            self._missing.discard(number)
        queue.append(record)
        self._held_bytes[number] = self._held_bytes.get(number, 0) + len(record.value or b"")

    def reached_end(self, partition: int) -> None:
        self._unfinished.discard(partition)
        self._missing.discard(partition)

    def take(self) -> Iterator[CommittedRecord]:
        while self._heads and not self._missing:
            _, number = heappop(self._heads)
            queue = self._held[number]
            record = queue.popleft()
            self._held_bytes[number] -= len(record.value or b"")
            if queue:
                heappush(self._heads, (queue[0].timestamp_ms, number))
            elif number in self._unfinished:
                self._missing.add(number)
            yield record
