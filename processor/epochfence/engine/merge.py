"""Merges a partition's four input topics by broker timestamp (docs/protocol.md, "Merge order").

Without this, a processor working through a backlog could decide a timeout before a result that arrived in time. The
merge emits a record only when every input either has one buffered or has reached its end. Ties are broken in the order
ToolCall, Result, Compensation, Timeout.

Records on hold (timeout_gate.py) stay queued while the other inputs overtake them.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from epochfence.wire.codec import measure_record
from epochfence.wire.schemas import INPUT_TOPICS

_TIE_ORDER: Final = ("tool-calls", "results", "compensations", "timeouts")
_RANK: Final = tuple(_TIE_ORDER.index(topic) for topic in INPUT_TOPICS)
"""The order of the inputs for equal timestamps, by their index in INPUT_TOPICS."""
_RANK_BITS: Final = 2


@dataclass(slots=True, init=False)
class InputRecord:
    """A fetched record. `input_index` is the index of its topic in INPUT_TOPICS."""

    sort_key: int
    """The broker timestamp and the tie-breaking rank, packed into one integer."""
    timestamp_ms: int
    input_index: int
    offset: int
    key: bytes | None
    value: bytes | None
    size: int

    def __init__(
        self, sort_key: int, timestamp_ms: int, input_index: int, offset: int, key: bytes | None, value: bytes | None
    ) -> None:
        self.sort_key = sort_key
        self.timestamp_ms = timestamp_ms
        self.input_index = input_index
        self.offset = offset
        self.key = key
        self.value = value
        self.size = measure_record(key, value)


class _InputQueue:
    """One input's buffered records. A list, because compiled code indexes it much faster than a deque."""

    def __init__(self, position: int) -> None:
        self.records: list[InputRecord] = []
        self.taken = 0
        """How many leading records the running `take` has consumed."""
        self.bytes = 0
        self.is_at_end = False
        self.position = position
        self.held_from: int | None = None
        self.available = 0
        """How many leading records were not on hold when `take` started."""
        self.last_taken_ms = -1

    def count_available(self) -> int:
        if self.held_from is None:
            return len(self.records)
        return bisect_left(self.records, self.held_from, key=attrgetter("offset"))

    def peek_sort_key(self) -> int:
        return self.records[self.taken].sort_key


class Merge:
    """The queues of the four inputs of a partition. Offer records as they are fetched, and take them in merge order."""

    def __init__(self, positions: Sequence[int]) -> None:
        """`positions` is the first offset to fetch for each input."""
        self._queues = [_InputQueue(position) for position in positions]

    def offer(self, input_index: int, timestamp_ms: int, offset: int, key: bytes | None, value: bytes | None) -> None:
        """Buffer a fetched record. This clears the input's end mark, as more may follow."""
        sort_key = (timestamp_ms << _RANK_BITS) + _RANK[input_index]  # mypyc multiplies large numbers slowly
        record = InputRecord(sort_key, timestamp_ms, input_index, offset, key, value)
        queue = self._queues[input_index]
        queue.records.append(record)
        queue.bytes += record.size
        queue.is_at_end = False
        queue.position = offset + 1

    def get_position(self, input_index: int) -> int:
        """Return the offset after the newest offered record."""
        return self._queues[input_index].position

    def has_records(self) -> bool:
        return any(queue.records for queue in self._queues)

    def has_available_records(self) -> bool:
        return any(queue.count_available() for queue in self._queues)

    def get_records(self, input_index: int) -> list[InputRecord]:
        """Return an input's buffered records. The caller must not modify the list."""
        return self._queues[input_index].records

    def get_newest_ms(self, input_index: int) -> int:
        """Return the timestamp of the newest offered record, or -1."""
        queue = self._queues[input_index]
        return queue.records[-1].timestamp_ms if queue.records else queue.last_taken_ms

    def hold_from(self, input_index: int, offset: int | None) -> None:
        """Put the input's records from `offset` onward on hold. None releases them."""
        self._queues[input_index].held_from = offset

    def mark_end(self, input_index: int) -> None:
        """Mark the input as fully fetched for now, so that the merge does not wait for it.

        Call this on an end-of-partition event, or when the position equals the high watermark. Record offsets alone
        cannot show the end, because transaction markers use offsets too.
        """
        self._queues[input_index].is_at_end = True

    def is_end_marked(self, input_index: int) -> bool:
        return self._queues[input_index].is_at_end

    def is_drained(self, input_index: int) -> bool:
        return self._queues[input_index].is_at_end and not self._queues[input_index].records

    def clear_end(self, input_index: int) -> None:
        """Make the merge wait for the input's next record or the next `mark_end`."""
        self._queues[input_index].is_at_end = False

    def get_blocking_inputs(self) -> list[int]:
        """Return the inputs with neither a buffered record nor an end mark."""
        return [i for i, queue in enumerate(self._queues) if not queue.records and not queue.is_at_end]

    def get_buffer_size(self, input_index: int) -> tuple[int, int]:
        """Return the input's buffered (record count, bytes)."""
        return len(self._queues[input_index].records), self._queues[input_index].bytes

    def take(self, limit: int) -> list[InputRecord]:
        """Remove and return up to `limit` records in merge order, stopping when an input blocks."""
        taken: list[InputRecord] = []
        if self.get_blocking_inputs():
            return taken
        for queue in self._queues:
            queue.available = queue.count_available()
        active_queues = [queue for queue in self._queues if queue.available]
        while active_queues and len(taken) < limit:
            queue = _select_earliest(active_queues)
            record = queue.records[queue.taken]
            queue.taken += 1
            queue.bytes -= record.size
            taken.append(record)
            if queue.taken == queue.available:
                if not queue.is_at_end:
                    break
                active_queues.remove(queue)
        for queue in self._queues:
            if queue.taken:
                queue.last_taken_ms = queue.records[queue.taken - 1].timestamp_ms
                del queue.records[: queue.taken]
                queue.taken = 0
        return taken

    def put_back(self, records: list[InputRecord]) -> None:
        """Requeue the trailing records of a `take` that could not be decided yet."""
        for input_index, queue in enumerate(self._queues):
            requeued = [record for record in records if record.input_index == input_index]
            queue.records[:0] = requeued
            queue.bytes += sum(record.size for record in requeued)

    def clear(self, positions: Sequence[int]) -> None:
        """Drop all records. The inputs will be fetched again from these offsets."""
        self._queues = [_InputQueue(position) for position in positions]


def _select_earliest(active_queues: list[_InputQueue]) -> _InputQueue:
    first = active_queues[0]
    for queue in active_queues:
        if queue.peek_sort_key() < first.peek_sort_key():
            first = queue
    return first
