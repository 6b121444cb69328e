"""Merges several partitions by the broker's timestamps."""

from collections import deque
from collections.abc import Iterable, Iterator
from heapq import heappop, heappush

from epochfence.log.interface import CommittedRecord


class TimeMerge:
    """Takes the records of each partition in order, and gives all of them in the order of their timestamps.

    Partitions have no common order, but users read a list by time. If two timestamps are equal, the lower partition
    comes first. A record waits until every partition has a record or has reached its end. A partition that was once at
    its end is not waited for again.
    """

    def __init__(self, unfinished: Iterable[int]) -> None:
        self._unfinished = set(unfinished)
        self._missing = set(self._unfinished)
        """Partitions that can still give an earlier record than those that wait here."""
        self._held: dict[int, deque[CommittedRecord]] = {}
        self._held_bytes: dict[int, int] = {}
        self._heads: list[tuple[int, int]] = []
        """A heap of (timestamp_ms, partition), one for each partition that has a record here."""

    @property
    def unfinished(self) -> frozenset[int]:
        """Partitions that have not reached their end."""
        return frozenset(self._unfinished)

    @property
    def held(self) -> bool:
        """Whether a record waits here."""
        return bool(self._heads)

    @property
    def partitions(self) -> tuple[int, ...]:
        """Partitions that have given a record."""
        return tuple(self._held)

    def held_of(self, partition: int) -> tuple[int, int]:
        """How many records of a partition wait here, and the bytes of their values."""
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
        """Do not wait for this partition any more."""
        self._unfinished.discard(partition)
        self._missing.discard(partition)

    def take(self) -> Iterator[CommittedRecord]:
        """The records that are next."""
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
