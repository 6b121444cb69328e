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
        self._blocking = set(self._unfinished)
        """Unfinished partitions with an empty buffer. Their next record could be the earliest."""
        self._buffers: dict[int, deque[CommittedRecord]] = {}
        self._buffered_bytes: dict[int, int] = {}
        self._heads: list[tuple[int, int]] = []
        """A heap of (timestamp_ms, partition) for the first record of each buffer."""

    @property
    def unfinished(self) -> frozenset[int]:
        return frozenset(self._unfinished)

    @property
    def has_buffered(self) -> bool:
        return bool(self._heads)

    @property
    def partitions(self) -> tuple[int, ...]:
        """The partitions that have received a record so far."""
        return tuple(self._buffers)

    def get_buffer_size(self, partition: int) -> tuple[int, int]:
        """Return (record count, total value bytes) of a partition's buffer."""
        return len(self._buffers.get(partition, ())), self._buffered_bytes.get(partition, 0)

    def add(self, record: CommittedRecord) -> None:
        partition = record.partition
        queue = self._buffers.setdefault(partition, deque())
        if not queue:
            heappush(self._heads, (record.timestamp_ms, partition))
            self._blocking.discard(partition)
        queue.append(record)
        self._buffered_bytes[partition] = self._buffered_bytes.get(partition, 0) + len(record.value or b"")

    def mark_finished(self, partition: int) -> None:
        self._unfinished.discard(partition)
        self._blocking.discard(partition)

    def drain_ready(self) -> Iterator[CommittedRecord]:
        while self._heads and not self._blocking:
            _, partition = heappop(self._heads)
            queue = self._buffers[partition]
            record = queue.popleft()
            self._buffered_bytes[partition] -= len(record.value or b"")
            if queue:
                heappush(self._heads, (queue[0].timestamp_ms, partition))
            elif partition in self._unfinished:
                self._blocking.add(partition)
            yield record
