"""Merges the four inputs of a partition into one order (protocol, *Merge order*).

It keeps the next record of each input and waits until each input has one or is at its end. Then it takes the record
with the lowest broker timestamp. If two are equal, the order is ToolCall, Result, Compensation, Timeout. Without the
merge, a backlog would give every timeout before the result that was in time.

Records that are held (timeout_gate.py) stay in their queue, and the other inputs pass them.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from mypy_extensions import mypyc_attr

from epochfence.wire.schemas import INPUT_TOPICS

_TIE_ORDER: Final = ("tool-calls", "results", "compensations", "timeouts")
_RANK: Final = tuple(_TIE_ORDER.index(topic) for topic in INPUT_TOPICS)
"""The order of the inputs for equal timestamps, by their index in INPUT_TOPICS."""
_INPUTS: Final = len(INPUT_TOPICS)


@mypyc_attr(acyclic=True)
@dataclass(slots=True, init=False)
class InputRecord:
    """A record of one of the four inputs. `input` is its index in INPUT_TOPICS."""

    order: int
    """Its place in the merge: the broker's timestamp, then the kind of event."""
    timestamp_ms: int
    input: int
    offset: int
    key: bytes | None
    value: bytes | None
    size: int
    """The bytes of key and value."""

    def __init__(
        self, order: int, timestamp_ms: int, input: int, offset: int, key: bytes | None, value: bytes | None
    ) -> None:
        self.order = order
        self.timestamp_ms = timestamp_ms
        self.input = input
        self.offset = offset
        self.key = key
        self.value = value
        self.size = (0 if key is None else len(key)) + (0 if value is None else len(value))


class _Queue:
    """The waiting records of one input. It is a list, because compiled code reads a list much faster than a deque."""

    def __init__(self, position: int) -> None:
        self.records: list[InputRecord] = []
        self.taken = 0
        """The number of records at the front that the current `take` has taken."""
        self.bytes = 0
        self.is_at_end = False
        self.position = position
        self.held_from: int | None = None
        self.free = 0
        """The number of records at the front that the current `take` may take."""
        self.last_taken_ms = -1

    def count_free(self) -> int:
        if self.held_from is None:
            return len(self.records)
        return bisect_left(self.records, self.held_from, key=attrgetter("offset"))

    def next_order(self) -> int:
        return self.records[self.taken].order


class Merge:
    """The queues of the four inputs of a partition. Offer records as they are fetched, and take them in merge order."""

    def __init__(self, positions: Sequence[int]) -> None:
        """`positions` has the first offset to fetch of each input."""
        self._queues = [_Queue(position) for position in positions]

    def offer(self, input: int, timestamp_ms: int, offset: int, key: bytes | None, value: bytes | None) -> None:
        """Add a fetched record. Its input may have more now."""
        record = InputRecord(timestamp_ms * _INPUTS + _RANK[input], timestamp_ms, input, offset, key, value)
        queue = self._queues[input]
        queue.records.append(record)
        queue.bytes += record.size
        queue.is_at_end = False
        queue.position = offset + 1

    def position(self, input: int) -> int:
        """The offset after the newest record that was offered."""
        return self._queues[input].position

    def has_records(self) -> bool:
        """Whether any input has a waiting record."""
        return any(queue.records for queue in self._queues)

    def has_free_records(self) -> bool:
        """Whether any input has a waiting record that is not held."""
        return any(queue.count_free() for queue in self._queues)

    def records(self, input: int) -> list[InputRecord]:
        """The waiting records of an input. The caller must not change the list."""
        return self._queues[input].records

    def newest_ms(self, input: int) -> int:
        """The timestamp of the newest record that was offered, or -1."""
        queue = self._queues[input]
        return queue.records[-1].timestamp_ms if queue.records else queue.last_taken_ms

    def hold_from(self, input: int, offset: int | None) -> None:
        """Take no record of the input from this offset on. None releases them."""
        self._queues[input].held_from = offset

    def reached_end(self, input: int) -> None:
        """The input has no more records for now. An end-of-partition event says so, or a position at the high
        watermark. Offsets of records do not show it, because control records take offsets too."""
        self._queues[input].is_at_end = True

    def has_end(self, input: int) -> bool:
        """Whether the merge would not wait for the input after its waiting records."""
        return self._queues[input].is_at_end

    def is_at_end(self, input: int) -> bool:
        """Whether the input has no waiting record and has probably reached its end."""
        return self._queues[input].is_at_end and not self._queues[input].records

    def doubt_end(self, input: int) -> None:
        """The input may have more records. The merge waits for one, or for another end."""
        self._queues[input].is_at_end = False

    def waiting_for(self) -> list[int]:
        """The inputs that the merge waits for: those with neither a record nor an end."""
        return [i for i, queue in enumerate(self._queues) if not queue.records and not queue.is_at_end]

    def buffered(self, input: int) -> tuple[int, int]:
        """The number and the size of an input's waiting records."""
        return len(self._queues[input].records), self._queues[input].bytes

    def take(self, limit: int) -> list[InputRecord]:
        """The next records in merge order, at most `limit`, as long as no input must be waited for."""
        taken: list[InputRecord] = []
        if self.waiting_for():
            return taken
        for queue in self._queues:
            queue.free = queue.count_free()
        heads = [queue for queue in self._queues if queue.free]
        while heads and len(taken) < limit:
            queue = _first(heads)
            record = queue.records[queue.taken]
            queue.taken += 1
            queue.bytes -= record.size
            taken.append(record)
            if queue.taken == queue.free:
                if not queue.is_at_end:
                    break
                heads.remove(queue)
        for queue in self._queues:
            if queue.taken:
                queue.last_taken_ms = queue.records[queue.taken - 1].timestamp_ms
                del queue.records[: queue.taken]
                queue.taken = 0
        return taken

    def put_back(self, records: list[InputRecord]) -> None:
        """Put back the last records of a `take`, which could not be decided yet."""
        for input, queue in enumerate(self._queues):
            own = [record for record in records if record.input == input]
            queue.records[:0] = own
            queue.bytes += sum(record.size for record in own)

    def clear(self, positions: Sequence[int]) -> None:
        """Drop all records. The inputs will be fetched again from these offsets."""
        self._queues = [_Queue(position) for position in positions]


def _first(heads: list[_Queue]) -> _Queue:
    """The queue with the next record."""
    first = heads[0]
    for queue in heads:
        if queue.next_order() < first.next_order():
            first = queue
    return first
