"""Merges the four inputs of a partition into one order (protocol, *Merge order*).

It keeps the next record of each input and waits until each input has one or is at its end. Then it takes the record
with the lowest broker timestamp. If two are equal, the order is ToolCall, Result, Compensation, Timeout. Without the
merge, a backlog would give every timeout before the result that was in time.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from mypy_extensions import mypyc_attr

from epochfence.wire.schemas import INPUT_TOPICS

_TIE_ORDER: Final = ("tool-calls", "results", "compensations", "timeouts")
_RANK: Final = tuple(_TIE_ORDER.index(topic) for topic in INPUT_TOPICS)
"""The order of the inputs for equal timestamps, by their index in INPUT_TOPICS."""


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

    def __init__(
        self, order: int, timestamp_ms: int, input: int, offset: int, key: bytes | None, value: bytes | None
    ) -> None:
        self.order = order
        self.timestamp_ms = timestamp_ms
        self.input = input
        self.offset = offset
        self.key = key
        self.value = value


class Merge:
    """The queues of the four inputs of a partition. Offer records as they are fetched, and take them in merge order."""

    def __init__(self, positions: Sequence[int]) -> None:
        """`positions` has the first offset to fetch of each input."""
        self._queues: tuple[deque[InputRecord], ...] = tuple(deque() for _ in INPUT_TOPICS)
        self._at_end = [False] * len(INPUT_TOPICS)
        self._bytes = [0] * len(INPUT_TOPICS)
        self._positions = list(positions)

    def offer(self, input: int, timestamp_ms: int, offset: int, key: bytes | None, value: bytes | None) -> None:
        """Add a fetched record. Its input may have more now."""
        order = timestamp_ms * len(_RANK) + _RANK[input]
        self._queues[input].append(InputRecord(order, timestamp_ms, input, offset, key, value))
        self._bytes[input] += len(key or b"") + len(value or b"")
        self._at_end[input] = False
        self._positions[input] = offset + 1

    def position(self, input: int) -> int:
        """The offset after the newest record that was offered."""
        return self._positions[input]

    def has_records(self) -> bool:
        """Whether any input has a waiting record."""
        return any(self._queues)

    def reached_end(self, input: int) -> None:
        """The input has no more records for now. An end-of-partition event says so, or a position at the high
        watermark. Offsets of records do not show it, because control records take offsets too."""
        self._at_end[input] = True

    def has_end(self, input: int) -> bool:
        """Whether the merge would not wait for the input after its waiting records."""
        return self._at_end[input]

    def is_at_end(self, input: int) -> bool:
        """Whether the input has no waiting record and has probably reached its end."""
        return self._at_end[input] and not self._queues[input]

    def doubt_end(self, input: int) -> None:
        """The input may have more records. The merge waits for one, or for another end."""
        self._at_end[input] = False

    def waiting_for(self) -> list[int]:
        """The inputs that the merge waits for: those with neither a record nor an end."""
        return [i for i, queue in enumerate(self._queues) if not queue and not self._at_end[i]]

    def buffered(self, input: int) -> tuple[int, int]:
        """The number and the size of an input's waiting records."""
        return len(self._queues[input]), self._bytes[input]

    def take(self, limit: int) -> list[InputRecord]:
        """The next records in merge order, at most `limit`, as long as no input must be waited for."""
        taken: list[InputRecord] = []
        if self.waiting_for():
            return taken
        heads = [queue for queue in self._queues if queue]
        while heads and len(taken) < limit:
            queue = _first(heads)
            record = queue.popleft()
            self._bytes[record.input] -= len(record.key or b"") + len(record.value or b"")
            taken.append(record)
            if not queue:
                if not self._at_end[record.input]:
                    break
                heads.remove(queue)
        return taken

    def put_back(self, records: list[InputRecord]) -> None:
        """Put back the last records of a `take`, which could not be decided yet."""
        for record in reversed(records):
            self._queues[record.input].appendleft(record)
            self._bytes[record.input] += len(record.key or b"") + len(record.value or b"")

    def clear(self, positions: Sequence[int]) -> None:
        """Drop all records. The inputs will be fetched again from these offsets."""
        for queue in self._queues:
            queue.clear()
        self._at_end = [False] * len(INPUT_TOPICS)
        self._bytes = [0] * len(INPUT_TOPICS)
        self._positions = list(positions)


def _first(heads: list[deque[InputRecord]]) -> deque[InputRecord]:
    """The queue with the next record."""
    first = heads[0]
    for queue in heads:
        if queue[0].order < first[0].order:
            first = queue
    return first
