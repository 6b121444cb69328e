"""Finds the input record of each decision, decodes its event, and folds it again."""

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

# ---- the inputs -------------------------------------------------------------------------------------------------


_SKIPPED_NAMED = 3
_LOOKS_AHEAD = 100
"""How often a record ahead of the cursor may be looked up. On a cluster each look opens a consumer."""


class Skipped(NamedTuple):
    """Records of an input that no decision answers."""

    topic: str
    first_offsets: list[int]
    """The offsets of the first few records."""
    last_offset: int
    records: int


class Inputs:
    """A cursor for each input of a partition. Holds one record of each in memory.

    `bounds` has, for each input, the first offset that still exists and the end.
    """

    def __init__(self, history: PartitionHistory, topics: Sequence[str], bounds: Sequence[Bounds]) -> None:
        self._history, self._topics = history, topics
        self.earliest = [bound.earliest for bound in bounds]
        """The first offset of each input that still exists. Earlier records were deleted."""
        self.next_offsets = [0] * len(topics)
        """For each input, the offset after the last record that was taken."""
        self.taken = 0
        """How many records were taken from all inputs."""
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
        """Begin at these offsets, without a look at earlier records."""
        self.next_offsets = list(next_offsets)
        self._read([max(pair) for pair in zip(self.earliest, next_offsets, strict=True)])

    def extend(self) -> None:
        """Continue to the present end of the inputs. A transaction that was open answers the new records."""
        for number, topic in enumerate(self._topics):
            start, self._ends[number] = self._ends[number], self._history.bounds(topic).high_watermark
            more = self._history.read(topic, start, self._ends[number])
            self._iterators[number] = chain(self._iterators[number], more)
            if self._heads[number] is None:
                self._heads[number] = next(self._iterators[number], None)

    def take(self, number: int) -> LogRecord | None:
        """The next record of an input; None at its end."""
        head = self._heads[number]
        if head is not None:
            self.taken += 1
            self.next_offsets[number] = head.offset + 1
            self._heads[number] = next(self._iterators[number], None)
        return head

    def head_offset(self, number: int) -> int | None:
        """The offset of the next record of an input; None at its end."""
        head = self._heads[number]
        return None if head is None else head.offset

    def go_to(self, number: int, offset: int) -> Skipped | None:
        """Skip the records before this offset, but only if it has a record.

        If it has none, the offset is wrong, not the records before it.
        """
        head = self._heads[number]
        if head is None or head.offset >= offset or not self._is_ahead(number, offset):
            return None
        return self.skip(number, offset)

    def _is_ahead(self, number: int, offset: int) -> bool:
        if offset >= self._ends[number]:
            return False
        if self._looks_left == 0:
            return True  # the log is damaged in many places, and the first ones were reported
        self._looks_left -= 1
        return self.look_up(number, offset) is not None

    def look_up(self, number: int, offset: int) -> LogRecord | None:
        """The record at an offset, independent of the cursor, or None."""
        if not self.earliest[number] <= offset < self._ends[number]:
            return None  # a cluster would wait for this record
        record = next(iter(self._history.read(self._topics[number], offset, offset + 1)), None)
        return record if record is not None and record.offset == offset else None

    def pass_by(self, number: int, offset: int) -> None:
        """Move past a record that was deleted."""
        self.next_offsets[number] = offset + 1

    def skip(self, number: int, before: int | None) -> Skipped | None:
        """Take the records before an offset that no decision answers. `before` None means: to the end of the input."""
        offsets: list[int] = []
        last_offset, count = 0, 0
        while (at := self.head_offset(number)) is not None and (before is None or at < before):
            self.take(number)
            last_offset, count = at, count + 1
            if count <= _SKIPPED_NAMED:
                offsets.append(at)
        return Skipped(self._topics[number], offsets, last_offset, count) if count else None


# ---- the record that a decision answers -------------------------------------------------------------------------


class InputSearch(Enum):
    """The result of looking for the input record that a decision names."""

    NEXT = auto()
    """The record exists, and the decisions before have not passed it."""
    DELETED = auto()
    DECIDED = auto()
    """An earlier decision has answered or passed it."""
    NOWHERE = auto()
    NO_INPUT = auto()
    """The topic or partition is not an input of this partition."""


class FoldInput(NamedTuple):
    """An input record with what the fold needs."""

    number: int
    """The index of its topic in INPUT_TOPICS."""
    record: LogRecord
    event: Event | None
    call_id: str
    """The call_id of the event. If the bytes do not decode, it comes from the key."""
    in_its_partition: bool

    def fold_again(self, partition: Partition, logged: Decision) -> Decision:
        """Decide the record again, under the rules of the decision in the log."""
        at, event_id = logged.input, "" if self.event is None else self.event.event_id
        if at.event_id != event_id:
            at = replace(at, event_id=event_id)
        return partition.decide_again(logged, self.event, self.record.key, self.call_id, self.in_its_partition, at)


class Answered(NamedTuple):
    """The record that a decision answers. `said` is set if `place` is NEXT."""

    place: InputSearch
    said: FoldInput | None = None
    skipped: Skipped | None = None
    """Records before it that have no decision."""


class Walk:
    """Walks over the inputs of one partition. Its decisions, in the order of seq, lead the way."""

    def __init__(
        self,
        number: int,
        facts: TopicFacts,
        inputs: Inputs,
        decoders: Sequence[EventDecoder],
        *,
        doubts_undecodable: bool = False,
    ) -> None:
        """`doubts_undecodable`: decode again the records that the log calls undecodable, if every processor of those
        rules had their schema. Otherwise the log is right, because the schema may have become known later."""
        self._number, self._facts, self._decoders = number, facts, decoders
        self._doubts_undecodable = doubts_undecodable
        self.inputs = inputs

    def answer(self, decision: Decision) -> Answered:
        """Find the input of the next decision, which must not be REPAIRED."""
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
        """The index of the input topic that a decision names; None if it is not an input of this partition."""
        topics = self._facts.input_topics
        return topics.index(at.topic) if at.topic in topics and at.partition == self._number else None

    def look_up(self, topic: str, offset: int) -> FoldInput | None:
        """A record of an input, independent of the walk, or None."""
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


# ---- schemas of writers -----------------------------------------------------------------------------------------


_REGISTRY_ID = slice(1, 5)


@cache
def _frame_in(rules_version: int, number: int) -> bytes:
    """The header of an input's schema, in the form that every processor of these rules knew."""
    return frame(schema_in(rules_version, tuple(EVENT_SCHEMAS.values())[number]))


@cache
def _own_frames() -> frozenset[bytes]:
    return frozenset(map(frame, (*schema_names(), *earlier_schema_names())))


def unknown_schema(value: bytes | None, lookup: SchemaLookup) -> str | None:
    """The name of the writer's schema if no source has this schema. Otherwise None.

    Raises ClusterError if the source of the schemas does not answer.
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
