"""Match logged decisions to their input records, so that recovery and audits can decide them again.

Each decision stores the topic, partition and offset of its input. The processor consumes each input topic in order, so
one forward cursor per topic is enough. Records that a cursor has to skip were never decided, and are returned for the
caller to report. A `topic_index` is a position in INPUT_TOPICS.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from enum import Enum, auto
from functools import cache
from itertools import chain
from typing import Final, NamedTuple

from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, TopicLayout
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Input
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason
from epochfence.wire import codec
from epochfence.wire.codec import FRAME_BYTES, EventDecoder, SchemaLookup, fallback_call_id, get_frame
from epochfence.wire.data_files import legacy_schema_names, schema_names, versioned_schema_name
from epochfence.wire.fingerprint import fingerprint_key
from epochfence.wire.routing import is_in_partition
from epochfence.wire.schemas import EVENT_SCHEMAS

_MAX_REPORTED_OFFSETS: Final = 3
_MAX_LOOKAHEADS: Final = 100
"""Limits random reads ahead of the cursors, because each opens a Kafka consumer."""


class SkippedRecords(NamedTuple):
    topic: str
    first_offsets: list[int]
    last_offset: int
    record_count: int


class InputCursors:
    """One forward cursor per input topic of a partition, each buffering a single record."""

    def __init__(self, history: PartitionHistory, topics: Sequence[str], bounds: Sequence[Bounds]) -> None:
        self._history, self._topics = history, topics
        self.earliest_offsets = [bound.earliest for bound in bounds]
        """Per topic, the first offset that has not been deleted."""
        self.next_offsets = [0] * len(topics)
        """Per topic, the offset after the last consumed record."""
        self.consumed_count = 0
        self._end_offsets = [bound.high_watermark for bound in bounds]
        self._lookaheads_left = _MAX_LOOKAHEADS
        self._open_iterators(self.earliest_offsets)

    def _open_iterators(self, starts: Sequence[int]) -> None:
        self._iterators: list[Iterator[LogRecord]] = [
            iter(self._history.read(topic, start, end))
            for topic, start, end in zip(self._topics, starts, self._end_offsets, strict=True)
        ]
        self._heads = [next(iterator, None) for iterator in self._iterators]

    def seek(self, next_offsets: Sequence[int]) -> None:
        """Reposition all cursors without reading the records in between."""
        self.next_offsets = list(next_offsets)
        self._open_iterators([max(pair) for pair in zip(self.earliest_offsets, next_offsets, strict=True)])

    def refresh_end_offsets(self) -> None:
        """Extend the cursors to the current high watermarks, to cover a transaction that was still open."""
        for topic_index, topic in enumerate(self._topics):
            old_end = self._end_offsets[topic_index]
            new_end = self._end_offsets[topic_index] = self._history.bounds(topic).high_watermark
            new_records = self._history.read(topic, old_end, new_end)
            self._iterators[topic_index] = chain(self._iterators[topic_index], new_records)
            if self._heads[topic_index] is None:
                self._heads[topic_index] = next(self._iterators[topic_index], None)

    def consume(self, topic_index: int) -> LogRecord | None:
        head = self._heads[topic_index]
        if head is not None:
            self.consumed_count += 1
            self.next_offsets[topic_index] = head.offset + 1
            self._heads[topic_index] = next(self._iterators[topic_index], None)
        return head

    def peek_offset(self, topic_index: int) -> int | None:
        head = self._heads[topic_index]
        return None if head is None else head.offset

    def advance_to(self, topic_index: int, offset: int) -> SkippedRecords | None:
        """Skip ahead to `offset` only if a record exists there, so a corrupt offset cannot skip valid records."""
        head = self._heads[topic_index]
        if head is None or head.offset >= offset or not self._exists_ahead(topic_index, offset):
            return None
        return self.skip_until(topic_index, offset)

    def _exists_ahead(self, topic_index: int, offset: int) -> bool:
        if offset >= self._end_offsets[topic_index]:
            return False
        if self._lookaheads_left == 0:
            # Assume that it exists. The log is badly corrupted, and the first problems were already reported.
            return True
        self._lookaheads_left -= 1
        return self.fetch_record(topic_index, offset) is not None

    def fetch_record(self, topic_index: int, offset: int) -> LogRecord | None:
        """Read the record at `offset`, if any, without moving the cursor."""
        if not self.earliest_offsets[topic_index] <= offset < self._end_offsets[topic_index]:
            return None  # an out-of-range read would block on Kafka
        record = next(iter(self._history.read(self._topics[topic_index], offset, offset + 1)), None)
        return record if record is not None and record.offset == offset else None

    def skip_deleted(self, topic_index: int, offset: int) -> None:
        self.next_offsets[topic_index] = offset + 1

    def skip_until(self, topic_index: int, end_offset: int | None) -> SkippedRecords | None:
        """Consume the records before `end_offset` (all of them if None) and summarize them as undecided."""
        offsets: list[int] = []
        last_offset, count = 0, 0
        while (offset := self.peek_offset(topic_index)) is not None and (end_offset is None or offset < end_offset):
            self.consume(topic_index)
            last_offset, count = offset, count + 1
            if count <= _MAX_REPORTED_OFFSETS:
                offsets.append(offset)
        return SkippedRecords(self._topics[topic_index], offsets, last_offset, count) if count else None


class InputStatus(Enum):
    FOUND = auto()
    DELETED = auto()
    ALREADY_CONSUMED = auto()
    """An earlier decision consumed or skipped this offset."""
    MISSING = auto()
    WRONG_TOPIC_PARTITION = auto()


class ReplayInput:
    """An input record. `call_id` is taken from the event, or from the record key if the value is undecodable."""

    def __init__(
        self, topic_index: int, record: LogRecord, event: Event | None, call_id: str, is_routed_correctly: bool
    ) -> None:
        self.topic_index = topic_index
        self.record = record
        self.event = event
        self.call_id = call_id
        self.is_routed_correctly = is_routed_correctly

    def replay(self, partition: Partition, logged: Decision) -> Decision:
        """Decide the record again under the logged decision's rules version."""
        position = logged.input
        event_id = "" if self.event is None else self.event.event_id
        if position.event_id != event_id:
            position = replace(position, event_id=event_id)
        return partition.replay_decision(
            logged, self.event, self.record.key, self.call_id, self.is_routed_correctly, position
        )


InputMatch = tuple[InputStatus, ReplayInput | None, SkippedRecords | None]
"""The status of a decision's input, the input if it is FOUND, and the records before it that have no decision."""


class InputMatcher:
    """Finds the inputs of one partition's decisions, which must be supplied in seq order."""

    def __init__(
        self,
        partition_id: int,
        topic_metadata: TopicLayout,
        inputs: InputCursors,
        decoders: Sequence[EventDecoder],
        *,
        recheck_undecodable: bool = False,
    ) -> None:
        """By default a logged UNDECODABLE verdict is trusted, since the schema may have been registered later.

        With `recheck_undecodable` it is verified if the record uses the schema of the decision's rules version.
        """
        self._partition_id = partition_id
        self._partition_count = topic_metadata.partition_count
        self._index_by_topic = {topic: index for index, topic in enumerate(topic_metadata.input_topics)}
        self._decoders = tuple(decoders)
        self._recheck_undecodable = recheck_undecodable
        self.inputs = inputs

    def match(self, decision: Decision) -> InputMatch:
        """Advance to the decision's input record. Do not pass REPAIRED decisions, which stand for deleted inputs."""
        position, inputs = decision.input, self.inputs
        topic_index = self.find_topic_index(position)
        if topic_index is None:
            return InputStatus.WRONG_TOPIC_PARTITION, None, None
        if 0 <= position.offset < inputs.next_offsets[topic_index]:
            return InputStatus.ALREADY_CONSUMED, None, None
        if 0 <= position.offset < inputs.earliest_offsets[topic_index]:
            inputs.skip_deleted(topic_index, position.offset)
            return InputStatus.DELETED, None, None
        skipped = inputs.advance_to(topic_index, position.offset)
        if inputs.peek_offset(topic_index) != position.offset:
            return InputStatus.MISSING, None, skipped
        record = inputs.consume(topic_index)
        assert record is not None
        return InputStatus.FOUND, self._decode_input(topic_index, record, decision), skipped

    def find_topic_index(self, position: Input) -> int | None:
        """Return the topic's index, or None if `position` is not in an input of this partition."""
        return self._index_by_topic.get(position.topic) if position.partition == self._partition_id else None

    def fetch_input(self, topic: str, offset: int) -> ReplayInput | None:
        """Read and decode one record without moving the cursors."""
        topic_index = self._index_by_topic[topic]
        record = self.inputs.fetch_record(topic_index, offset)
        return None if record is None else self._decode_input(topic_index, record, logged=None)

    def _decode_input(self, topic_index: int, record: LogRecord, logged: Decision | None) -> ReplayInput:
        event = self._decoders[topic_index](record.key, record.value)
        if logged is not None and logged.reason is Reason.UNDECODABLE:
            frame = (record.value or b"")[:FRAME_BYTES]
            should_recheck = self._recheck_undecodable and frame == _get_known_frame(logged.rules_version, topic_index)
            if not should_recheck:
                event = None
        call_id = fallback_call_id(record.key, record.value) if event is None else event.call_id
        is_routed_correctly = is_in_partition(self._partition_id, record.key, self._partition_count)
        return ReplayInput(topic_index, record, event, call_id, is_routed_correctly)


@cache
def _get_known_frame(rules_version: int, topic_index: int) -> bytes:
    """Return the frame (schema header) that every processor of this rules version could decode on the topic."""
    return get_frame(versioned_schema_name(rules_version, tuple(EVENT_SCHEMAS.values())[topic_index]))


@cache
def _get_bundled_frames() -> frozenset[bytes]:
    return frozenset(map(get_frame, (*schema_names(), *legacy_schema_names())))


def describe_unknown_schema(value: bytes | None, lookup: SchemaLookup) -> str | None:
    """Return the fingerprint or registry id of the value's schema if it cannot be found, otherwise None.

    Raises ClusterError if the schema source is unavailable.
    """
    if value is None or value[:FRAME_BYTES] in _get_bundled_frames():
        return None
    if value[:2] == codec.SINGLE_OBJECT_MAGIC and len(value) >= FRAME_BYTES:
        fingerprint = value[2:FRAME_BYTES]
        return None if lookup.by_fingerprint(fingerprint) is not None else f"fingerprint {fingerprint_key(fingerprint)}"
    schema_id = codec.parse_registry_id(value)
    if schema_id != codec.NO_REGISTRY_ID:
        return None if lookup.by_registry_id(schema_id) is not None else f"id {schema_id} of the schema registry"
    return None
