"""The interface of the log: its records, how to read them, and where a task writes."""

from collections.abc import Collection, Iterator
from typing import NamedTuple, Protocol, runtime_checkable

from epochfence.errors import UsageError

BESIDE_BODIES_BYTES = 128 << 10
"""The room that a record has for ids, names and labels."""
INPUT_MESSAGE_MAX_BYTES = 1 << 20
"""Largest record of an input topic, as in topics/*.yaml."""


def decision_message_bytes(max_body_bytes: int) -> int:
    """The room for a decision or a row of the table, which hold up to three bodies."""
    return BESIDE_BODIES_BYTES + 3 * max_body_bytes


class TooLargeError(UsageError):
    """The event is larger than its topic allows. It is not in the log."""


class LogRecord(NamedTuple):
    """A committed record. `timestamp_ms` is the broker's."""

    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None


SNAPSHOT_HEADER = "epochfence.snapshot"


class RecordWithSnapshot(LogRecord):
    """A record of `decisions` with a snapshot in its header (protocol, *Snapshots*)."""

    snapshot: bytes


def with_snapshot(record: LogRecord, snapshot: bytes) -> LogRecord:
    """The record together with this header."""
    carrier = RecordWithSnapshot(*record)
    carrier.snapshot = snapshot
    return carrier


class Rows(NamedTuple):
    """The keys and values of committed records that follow each other. A missing key is empty."""

    first_offset: int
    pairs: list[tuple[bytes, bytes | None]]


class Bounds(NamedTuple):
    """The first offset of a partition that still exists, and the high watermark.

    The high watermark must be read as read_uncommitted. With the last stable offset a start would miss the records that
    a dead process left in an open transaction. (Measured: 6 contradictory calls and 93 wrong decisions in 9,000.)
    """

    earliest: int
    high_watermark: int


LOOK_BACK = 64
"""A reader that begins in the middle of `decisions` reads this many offsets before its start. There it finds the
checkpoint that the first run continues (protocol, *The seal*)."""
_FIRST_STEP_BACK = 64
_STEP_GROWTH = 8


def look_back_from(start: int, earliest: int) -> int:
    """The offset of `decisions` at which a reader begins if it wants the decisions from `start` on.

    A `start` before the partition's `earliest` offset stays as it is, so that the reading reports the missing records.
    """
    return min(start, max(earliest, start - LOOK_BACK))


def further_back(bounds: Bounds) -> Iterator[int]:
    """The offsets at which to begin a search near the end, each further back than the one before.

    The last records may belong to aborted transactions. The earliest offset is the last one. An empty partition gives
    none.
    """
    start = bounds.high_watermark
    step = _FIRST_STEP_BACK
    while start > bounds.earliest:
        start = max(bounds.earliest, bounds.high_watermark - step)
        yield start
        step *= _STEP_GROWTH


class PartitionHistory(Protocol):
    """The committed records of one partition of the topics."""

    def bounds(self, topic: str) -> Bounds:
        """The bounds of a topic. Raises ClusterError if the cluster does not answer."""

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """The committed records from offset `start` to before `end`. Waits until open transactions there have ended."""


@runtime_checkable
class LiveHistory(Protocol):
    """A history whose topics may have open transactions."""

    def stable_end(self, topic: str) -> int:
        """The offset up to which `read` does not wait. Raises ClusterError if the cluster does not answer."""


@runtime_checkable
class TimedHistory(Protocol):
    """A history that can find a time without reading all records before it."""

    def offset_at(self, topic: str, timestamp_ms: int) -> int:
        """The offset of the first record with this broker timestamp or a later one; otherwise the high watermark.

        The record there may not be committed. Raises ClusterError if the cluster does not answer.
        """


@runtime_checkable
class SearchableHistory(Protocol):
    """A history that finds records faster than a reader of all records. It has no void decisions.

    Each method may also give records that were not asked for, so the caller checks them.
    """

    def with_keys(self, topic: str, start: int, end: int, keys: Collection[bytes]) -> Iterator[LogRecord]:
        """The records from offset `start` to before `end` that have one of these keys."""

    def containing(self, topic: str, start: int, end: int, parts: Collection[bytes]) -> Iterator[LogRecord]:
        """The records from offset `start` to before `end` whose value contains one of these parts."""

    def unfinished(self) -> Iterator[LogRecord]:
        """The records of `epoch-table`, without the closed calls that have no late effect."""


class Sink(Protocol):
    """The open transaction, as a task sees it."""

    def decision(self, partition: int, key: bytes, value: bytes) -> None:
        """Append to `decisions`."""

    def table(self, partition: int, key: bytes, value: bytes | None) -> None:
        """Write to `epoch-table`. None deletes the key."""


@runtime_checkable
class SnapshotSink(Protocol):
    """A sink whose records can have headers."""

    def decision_with_snapshot(self, partition: int, key: bytes, value: bytes, snapshot: bytes) -> None:
        """Append to `decisions`, with a snapshot in the header."""


class TopicFacts(NamedTuple):
    """Names and ids of the topics, and the pinned partition count. A topic may have more partitions."""

    input_topics: tuple[str, ...]
    """Full names, in the order of INPUT_TOPICS."""
    input_topic_ids: tuple[str, ...]
    decisions_topic: str
    decisions_topic_id: str
    table_topic: str
    partition_count: int


TABLE_MAX_BEHIND = 20_000
"""A table is behind by fewer decisions than this (protocol, *Checkpoint*). A start folds as many in a second."""


class CommittedRecord(NamedTuple):
    """A committed record with its place. `timestamp_ms` is the broker's."""

    partition: int
    offset: int
    timestamp_ms: int
    key: bytes | None
    value: bytes | None


class Span(NamedTuple):
    """The offsets of one partition from `start` to before `end`."""

    start: int
    end: int
