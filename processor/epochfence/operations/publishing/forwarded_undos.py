"""The topic `forwarded-undos`, through which shards spare each other from reading the whole log.

Order 7 is in partition 0, but its rollback, the call `undo/7`, hashes to partition 1. So the shard that reads partition
1 tells each other shard: "between the offsets 500 and 900, these decisions are about undos of your calls". Such a
*range* is sent even if it has no undo, so that its receiver knows how far it has got.

A range only repeats what the log says. Ranges may therefore overlap, repeat or be lost: see other_partitions.py.
"""

import io
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import fastavro
from confluent_kafka.admin import AdminClient

from epochfence.errors import ClusterError, LogError, UsageError
from epochfence.log.interface import CommittedRecord
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.reader import CommittedReader, fetch_earliest_offsets
from epochfence.log.topics import FORWARDED_UNDOS
from epochfence.operations.publishing.gapless_writer import BatchTooLargeError, GaplessWriter
from epochfence.operations.publishing.published_topic import PublishedTopic
from epochfence.operations.publishing.shards import Shard, find_shard_indexes
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.settings import Settings
from epochfence.wire.codec import encode_event

_EMPTY_RANGE_INTERVAL_S = 1.0
_UNDO_OVERHEAD_BYTES = 100  # for its numbers, and for those of its range
_MAX_FETCHED_RANGES = 10_000


class ForwardedUndo(NamedTuple):
    offset: int
    seq: int
    decision: bytes
    event: bytes | None  # None if it is not needed, or has been deleted


class UndoRange(NamedTuple):
    """All that one shard needs of the offsets from `start` to before `end`, in a partition of `decisions`."""

    partition: int
    start: int
    end: int
    last_seq: int | None  # of the decision before `end`, if it is known
    undos: list[ForwardedUndo]


def _build_record_schema(name: str, fields: tuple[str, ...], types: list[Any]) -> dict[str, Any]:
    typed = [{"name": field, "type": kind} for field, kind in zip(fields, types, strict=True)]
    return {"type": "record", "name": name, "fields": typed}


_UNDO_SCHEMA = _build_record_schema("Undo", ForwardedUndo._fields, ["long", "long", "bytes", ["null", "bytes"]])
_RANGE_TYPES = ["int", "long", "long", ["null", "long"], {"type": "array", "items": _UNDO_SCHEMA}]
_SCHEMA = fastavro.parse_schema(_build_record_schema("UndoRange", UndoRange._fields, _RANGE_TYPES))


class UndoExchange:
    """One shard's writer and reader of the topic. Raises ClusterError, UsageError and Stopped. Close it."""

    def __init__(
        self, settings: Settings, bootstrap: str, admin: AdminClient, shard: Shard, should_stop: Callable[[], bool]
    ) -> None:
        self._shard = shard
        topic = self._topic = PublishedTopic(FORWARDED_UNDOS, settings, bootstrap, admin)
        self._receivers = [index for index in range(shard.count) if index != shard.index]
        self._starts: dict[tuple[int, int], int] = {}  # of the next range, by partition and receiver
        self._unsent: dict[tuple[int, int], list[ForwardedUndo]] = defaultdict(list)
        self._next_empty_ranges_s = 0.0
        inbox = shard.index % topic.partition_count
        earliest = fetch_earliest_offsets(admin, [topic.name], [inbox])[topic.name, inbox]
        self._writer = GaplessWriter(settings, bootstrap, topic.name, topic.max_bytes, should_stop)
        self._reader = CommittedReader(reader_config(settings, bootstrap), topic.name)
        self._reader.assign({inbox: earliest})

    def _build_key(self, index: int) -> bytes:
        return f"{self._topic.described_ids.source} {Shard(index, self._shard.count)}".encode()

    def begin_at(self, positions: Mapping[int, int]) -> None:
        """Say from where this shard reads its own partitions."""
        self._starts = {(number, index): start for number, start in positions.items() for index in self._receivers}

    def add(self, record: CommittedRecord, decision: Decision, event: Event | None) -> None:
        """Queue the next decision about an undo for the other shards that need it."""
        indexes = find_shard_indexes(decision.call_id, self._shard.count, self._topic.log.partition_count)
        undo = ForwardedUndo(record.offset, decision.seq, record.value or b"", event and encode_event(event))
        for index in indexes:
            if index != self._shard.index:
                self._unsent[record.partition, index].append(undo)

    def send(self, positions: Mapping[int, int], seqs: Mapping[int, int], *, is_urgent: bool) -> None:
        """Send the ranges up to `positions`. Unless it `is_urgent`, those without undos are sent once a second."""
        self._topic.check_if_due()
        if time.monotonic() >= self._next_empty_ranges_s:
            self._next_empty_ranges_s = time.monotonic() + _EMPTY_RANGE_INTERVAL_S
            is_urgent = True
        try:
            for number, index in list(self._starts if is_urgent else self._unsent):
                start, self._starts[number, index] = self._starts[number, index], positions[number]
                undos = self._unsent.pop((number, index), [])
                self._write(index, UndoRange(number, start, positions[number], seqs.get(number), undos))
            self._writer.flush()
        except BatchTooLargeError as error:  # which would make the publisher shorten its outcomes
            raise UsageError(str(error)) from None

    def _write(self, index: int, whole: UndoRange) -> None:
        for part in _split(whole, self._topic.max_bytes):
            value = _encode(part)
            if len(value) <= self._topic.max_bytes:  # else the receiver finds a gap, and reads it in the log
                self._writer.write(index % self._topic.partition_count, self._build_key(index), value, [])

    def receive(self) -> list[UndoRange]:
        """Return the ranges for this shard that have arrived."""
        try:
            records = self._reader.fetch(_MAX_FETCHED_RANGES, timeout_s=0).records
        except LogError as error:  # they have expired, or the topic is new
            raise ClusterError(str(error)) from None
        key = self._build_key(self._shard.index)
        ranges = (_decode(record.value or b"") for record in records if record.key == key)
        return [found for found in ranges if found is not None]

    def close(self) -> None:
        self._writer.close()
        self._reader.consumer.close()


def _split(whole: UndoRange, max_bytes: int) -> Iterator[UndoRange]:
    """Yield adjoining ranges, each of which fits into `max_bytes` or has a single undo."""
    start, size = whole.start, 0
    undos: list[ForwardedUndo] = []
    for undo in whole.undos:
        undo_bytes = len(undo.decision) + len(undo.event or b"") + _UNDO_OVERHEAD_BYTES
        if undos and size + undo_bytes > max_bytes:
            yield UndoRange(whole.partition, start, undos[-1].offset + 1, undos[-1].seq, undos)
            start, size, undos = undos[-1].offset + 1, 0, []
        undos.append(undo)
        size += undo_bytes
    if start < whole.end:
        yield whole._replace(start=start, undos=undos)


def _encode(found: UndoRange) -> bytes:
    buffer = io.BytesIO()
    fastavro.schemaless_writer(buffer, _SCHEMA, found._asdict() | {"undos": [undo._asdict() for undo in found.undos]})
    return buffer.getvalue()


def _decode(value: bytes) -> UndoRange | None:
    """Return None for a record that no publisher has written."""
    with suppress(ValueError, LookupError, EOFError):
        fields: Any = fastavro.schemaless_reader(io.BytesIO(value), _SCHEMA)
        return UndoRange(**fields | {"undos": [ForwardedUndo(**undo) for undo in fields["undos"]]})
    return None
