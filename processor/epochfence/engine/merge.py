"""Merges the four inputs of a partition into one order (protocol, *Merge order*).

It keeps the next record of each input and waits until each input has one or is at its end. Then it takes the record
with the lowest broker timestamp. If two are equal, the order is ToolCall, Result, Compensation, Timeout. Without the
merge, a backlog would give every timeout before the result that was in time.
"""

from collections.abc import Sequence
from dataclasses import dataclass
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
        heads = [queue for queue in self._queues if queue.records]
        while heads and len(taken) < limit:
            queue = _first(heads)
            record = queue.records[queue.taken]
            queue.taken += 1
            queue.bytes -= record.size
            taken.append(record)
            if queue.taken == len(queue.records):
                if not queue.is_at_end:
                    break
                heads.remove(queue)
        for queue in self._queues:
            if queue.taken:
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
