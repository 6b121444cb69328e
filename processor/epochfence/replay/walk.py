"""Match logged decisions to their input records, so that recovery and audits can decide them again.

Each decision stores the topic, partition and offset of its input. The processor consumes each input topic in order, so
one forward cursor per topic is enough. Records that a cursor has to skip were never decided, and are returned for the
caller to report. A `topic_index` is a position in INPUT_TOPICS; the *fold* is the processor's state machine.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from enum import Enum, auto
from functools import cache
from itertools import chain
from typing import NamedTuple

from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, TopicFacts
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Input
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Reason
from epochfence.wire.codec import (
    CONFLUENT_MAGIC,
    FRAME_BYTES,
    SINGLE_OBJECT_MAGIC,
    EventDecoder,
    SchemaLookup,
    frame,
    undecodable_call_id,
)
from epochfence.wire.data_files import earlier_schema_names, schema_in, schema_names
from epochfence.wire.fingerprint import fingerprint_key
from epochfence.wire.routing import lies_in
from epochfence.wire.schemas import EVENT_SCHEMAS

_SKIPPED_NAMED = 3
_LOOKS_AHEAD = 100
"""Limits random reads ahead of the cursors, because each opens a Kafka consumer."""


class Skipped(NamedTuple):
    """Input records that have no decision."""

    topic: str
    first_offsets: list[int]
    """The offsets of the first few records."""
    last_offset: int
    records: int


class Inputs:
    """One forward cursor per input topic of a partition, each buffering a single record."""

    def __init__(self, history: PartitionHistory, topics: Sequence[str], bounds: Sequence[Bounds]) -> None:
        self._history, self._topics = history, topics
        self.earliest = [bound.earliest for bound in bounds]
        """Per topic, the first offset that has not been deleted."""
        self.next_offsets = [0] * len(topics)
        """Per topic, the offset after the last consumed record."""
        self.taken = 0
        self._ends = [bound.high_watermark for bound in bounds]
        self._looks_left = _LOOKS_AHEAD
        self._iterators: list[Iterator[LogRecord]] = []
        self._heads: list[LogRecord | None] = []
        self._read(self.earliest)

    def _read(self, starts: Sequence[int]) -> None:
        self._iterators = [
            iter(self._history.read(topic, start, end))
            for topic, start, end in zip(self._topics, starts, self._ends, strict=True)
        ]
        self._heads = [next(iterator, None) for iterator in self._iterators]

    def begin_at(self, next_offsets: Sequence[int]) -> None:
        """Reposition all cursors without reading the records in between."""
        self.next_offsets = list(next_offsets)
        self._read([max(pair) for pair in zip(self.earliest, next_offsets, strict=True)])

    def extend(self) -> None:
        """Extend the cursors to the current high watermarks, to cover a transaction that was still open."""
        for number, topic in enumerate(self._topics):
            start, self._ends[number] = self._ends[number], self._history.bounds(topic).high_watermark
            more = self._history.read(topic, start, self._ends[number])
            self._iterators[number] = chain(self._iterators[number], more)
            if self._heads[number] is None:
                self._heads[number] = next(self._iterators[number], None)

    def take(self, number: int) -> LogRecord | None:
        head = self._heads[number]
        if head is not None:
            self.taken += 1
            self.next_offsets[number] = head.offset + 1
            self._heads[number] = next(self._iterators[number], None)
        return head

    def head_offset(self, number: int) -> int | None:
        head = self._heads[number]
        return None if head is None else head.offset

    def go_to(self, number: int, offset: int) -> Skipped | None:
        """Skip ahead to `offset` only if a record exists there, so a corrupt offset cannot skip valid records."""
        head = self._heads[number]
        if head is None or head.offset >= offset or not self._is_ahead(number, offset):
            return None
        return self.skip(number, offset)

    def _is_ahead(self, number: int, offset: int) -> bool:
        if offset >= self._ends[number]:
            return False
        if self._looks_left == 0:
            # Assume that it exists. The log is badly corrupted, and the first problems were already reported.
            return True
        self._looks_left -= 1
        return self.look_up(number, offset) is not None

    def look_up(self, number: int, offset: int) -> LogRecord | None:
        """Read the record at `offset`, if any, without moving the cursor."""
        if not self.earliest[number] <= offset < self._ends[number]:
            # An out-of-range read would block on Kafka.
            return None
        record = next(iter(self._history.read(self._topics[number], offset, offset + 1)), None)
        return record if record is not None and record.offset == offset else None

    def pass_by(self, number: int, offset: int) -> None:
        self.next_offsets[number] = offset + 1

    def skip(self, number: int, before: int | None) -> Skipped | None:
        """Consume the records before `end_offset` (all of them if None) and summarize them as undecided."""
        offsets: list[int] = []
        last_offset, count = 0, 0
        while (at := self.head_offset(number)) is not None and (before is None or at < before):
            self.take(number)
            last_offset, count = at, count + 1
            if count <= _SKIPPED_NAMED:
                offsets.append(at)
        return Skipped(self._topics[number], offsets, last_offset, count) if count else None


class InputSearch(Enum):
    """The result of searching for a decision's input record."""

    NEXT = auto()
    DELETED = auto()
    DECIDED = auto()
    """An earlier decision consumed or skipped this offset."""
    NOWHERE = auto()
    NO_INPUT = auto()


class FoldInput(NamedTuple):
    """An input record, decoded for replay."""

    number: int
    record: LogRecord
    event: Event | None
    call_id: str
    """Taken from the event, or from the record key if the value is undecodable."""
    in_its_partition: bool

    def fold_again(self, partition: Partition, logged: Decision) -> Decision:
        """Decide the record again under the logged decision's rules version."""
        at, event_id = logged.input, "" if self.event is None else self.event.event_id
        if at.event_id != event_id:
            at = replace(at, event_id=event_id)
        return partition.replay_decision(logged, self.event, self.record.key, self.call_id, self.in_its_partition, at)


class Answered(NamedTuple):
    """A decision's input record. `fold_input` is set only if `status` is FOUND."""

    place: InputSearch
    said: FoldInput | None = None
    skipped: Skipped | None = None
    """Records before it that have no decision."""


class Walk:
    """Finds the inputs of one partition's decisions, which must be supplied in seq order."""

    def __init__(
        self,
        number: int,
        facts: TopicFacts,
        inputs: Inputs,
        decoders: Sequence[EventDecoder],
        *,
        doubts_undecodable: bool = False,
    ) -> None:
        """By default a logged UNDECODABLE verdict is trusted, since the schema may have been registered later.

        With `recheck_undecodable` it is verified if the record uses the schema bundled with that rules version.
        """
        self._number, self._facts, self._decoders = number, facts, decoders
        self._doubts_undecodable = doubts_undecodable
        self.inputs = inputs

    def answer(self, decision: Decision) -> Answered:
        """Advance to the decision's input record. Do not pass REPAIRED decisions."""
        at, inputs = decision.input, self.inputs
        number = self.number_of(at)
        if number is None:
            return Answered(InputSearch.NO_INPUT)
        if 0 <= at.offset < inputs.next_offsets[number]:
            return Answered(InputSearch.DECIDED)
        if 0 <= at.offset < inputs.earliest[number]:
            inputs.pass_by(number, at.offset)
            return Answered(InputSearch.DELETED)
        skipped = inputs.go_to(number, at.offset) if inputs.head_offset(number) != at.offset else None
        if inputs.head_offset(number) != at.offset:
            return Answered(InputSearch.NOWHERE, None, skipped)
        record = inputs.take(number)
        assert record is not None
        return Answered(InputSearch.NEXT, self._said(number, record, decision), skipped)

    def number_of(self, at: Input) -> int | None:
        """Return the topic's index, or None if `position` is not in an input of this partition."""
        topics = self._facts.input_topics
        return topics.index(at.topic) if at.topic in topics and at.partition == self._number else None

    def look_up(self, topic: str, offset: int) -> FoldInput | None:
        """Read and decode one record without moving the cursors."""
        number = self._facts.input_topics.index(topic)
        record = self.inputs.look_up(number, offset)
        return None if record is None else self._said(number, record, None)

    def _said(self, number: int, record: LogRecord, decision: Decision | None) -> FoldInput:
        event = self._decoders[number](record.key, record.value)
        if decision is not None and decision.reason is Reason.UNDECODABLE and not self._is_judged(record, decision):
            event = None
        call_id = undecodable_call_id(record.key, record.value) if event is None else event.call_id
        in_its_partition = lies_in(self._number, record.key, self._facts.partition_count)
        return FoldInput(number, record, event, call_id, in_its_partition)

    def _is_judged(self, record: LogRecord, decision: Decision) -> bool:
        number = self._facts.input_topics.index(decision.input.topic)
        return self._doubts_undecodable and (record.value or b"")[:FRAME_BYTES] == _frame_in(
            decision.rules_version, number
        )


_REGISTRY_ID = slice(1, 5)


@cache
def _frame_in(rules_version: int, number: int) -> bytes:
    """Return the schema header that every processor of this rules version could decode on the topic."""
    return frame(schema_in(rules_version, tuple(EVENT_SCHEMAS.values())[number]))


@cache
def _own_frames() -> frozenset[bytes]:
    return frozenset(map(frame, (*schema_names(), *earlier_schema_names())))


def unknown_schema(value: bytes | None, lookup: SchemaLookup) -> str | None:
    """Return the fingerprint or registry id of the value's schema if it cannot be found, otherwise None.

    Raises ClusterError if the schema source is unavailable.
    """
    if value is None or value[:FRAME_BYTES] in _own_frames():
        return None
    if value[:2] == SINGLE_OBJECT_MAGIC and len(value) >= FRAME_BYTES:
        named = value[2:FRAME_BYTES]
        return None if lookup.by_fingerprint(named) is not None else f"fingerprint {fingerprint_key(named)}"
    if value[:1] == CONFLUENT_MAGIC and len(value) >= _REGISTRY_ID.stop:
        number = int.from_bytes(value[_REGISTRY_ID], "big")
        return None if lookup.by_registry_id(number) is not None else f"id {number} of the schema registry"
    return None
