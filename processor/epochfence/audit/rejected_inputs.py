"""Finds and groups the input records of misconfigured producers, for `audit rejected`, reports and `doctor`.

There are two sources: records that the processor rejected through the sender's fault, and *stray* records. Strays are
in partitions that were added after the partition count was pinned, so they never get a decision.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from epochfence.audit.archive import Archive, ClusterArchive, read_records_at, read_sealed
from epochfence.audit.export_reading import LogWithArchive
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, bounds_in
from epochfence.errors import AccessError, ClusterError
from epochfence.log.interface import Bounds, LiveHistory, LogRecord
from epochfence.log.kafka.extra_partitions import StrayRecords
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Input
from epochfence.protocol.vocabulary import Verdict
from epochfence.stories.rejections import EXTRA_PARTITION, MAX_KINDS, RejectionKind, is_sender_fault, rejection_kind
from epochfence.text.printable import printable
from epochfence.wire.codec import FRAME_BYTES, OutputDecoder, event_decoders, frame, undecodable_call_id
from epochfence.wire.errors import DecodeError
from epochfence.wire.varint import read_length, read_long

NAMED_CALLS = 10
_ID_CHARACTERS = 256
_BATCH = 1_000
_REJECT = list(Verdict).index(Verdict.REJECT)

Ranges = Mapping[tuple[str, int], Bounds]
"""The offsets to scan per (topic, partition): in `decisions`, and in input partitions with stray records."""


class RejectedInput(NamedTuple):
    """`event` is None if the record is undecodable or deleted. `decision` is None for a stray record."""

    kind: RejectionKind
    call_id: str
    at: Input
    event: Event | None
    decision: Decision | None


def _live_log(archive: Archive) -> Archive:
    return archive.log if isinstance(archive, LogWithArchive) else archive


def strays_of(archive: Archive) -> list[StrayRecords]:
    log = _live_log(archive)
    return log.stray_records() if isinstance(log, ClusterArchive) else []


def ranges_in(archive: Archive, within: TimeRange = ALL_TIME) -> Ranges:
    """Map a time range to offsets, capped at the last stable offset so that open transactions do not block reads."""
    histories = {(archive.facts.decisions_topic, number): archive.partition(number) for number in archive.partitions}
    for topic, number, _ in strays_of(archive):
        histories[topic, number] = _live_log(archive).partition(number)
    ranges = {}
    for (topic, number), history in histories.items():
        start, end = bounds_in(history, topic, within)
        if isinstance(history, LiveHistory):
            end = min(end, history.stable_end(topic))
        ranges[topic, number] = Bounds(min(start, end), end)
    return ranges


def newest_of(ranges: Ranges, offsets: int) -> Ranges:
    return {place: Bounds(max(start, end - offsets), end) for place, (start, end) in ranges.items()}


def read_rejected(archive: Archive, ranges: Ranges) -> Iterator[RejectedInput]:
    """Yield the rejected inputs in `ranges`. Corrupt decisions are left to `audit verify`. Raises ClusterError."""
    for (topic, number), bounds in ranges.items():
        if topic != archive.facts.decisions_topic:
            yield from _read_strays(_live_log(archive), topic, number, bounds)
            continue
        decisions = _sender_faults(archive, number, bounds)
        while batch := list(islice(decisions, _BATCH)):
            yield from _with_events(archive, number, batch)


def _sender_faults(archive: Archive, number: int, bounds: Bounds) -> Iterator[Decision]:
    decoder = OutputDecoder(archive.lookup)
    for record in read_sealed(archive, number, bounds):
        try:
            if _may_be_rejection(record) and is_sender_fault(decision := decoder.decision(record.value)):
                yield decision
        except (DecodeError, IndexError):
            continue


def _may_be_rejection(record: LogRecord) -> bool:
    """Check the verdict without decoding the whole record. In Avro it follows seq, call_id and call_seq."""
    value = record.value or b""
    if not value.startswith(frame("decision")):
        return True
    _, at = read_long(value, FRAME_BYTES)
    length, at = read_length(value, at)
    _, at = read_long(value, at + length)
    return read_long(value, at)[0] == _REJECT


def _with_events(archive: Archive, number: int, decisions: list[Decision]) -> Iterator[RejectedInput]:
    events: dict[tuple[str, int], Event | None] = {}
    for topic, decode in zip(archive.facts.input_topics, event_decoders(archive.lookup), strict=True):
        offsets = [decision.input.offset for decision in decisions if decision.input.topic == topic]
        with suppress(AccessError, ClusterError):  # without the event, only the sender's name is missing
            for record in read_records_at(archive.partition(number), topic, offsets):
                events[topic, record.offset] = decode(record.key, record.value)
    for decision in decisions:
        at = decision.input
        event = events.get((at.topic, at.offset))
        yield RejectedInput(rejection_kind(decision.reason, at.topic, event), decision.call_id, at, event, decision)


def _read_strays(log: Archive, topic: str, number: int, bounds: Bounds) -> Iterator[RejectedInput]:
    decode = event_decoders(log.lookup)[log.facts.input_topics.index(topic)]
    for record in log.partition(number).read(topic, *bounds):
        event = decode(record.key, record.value)
        call_id = undecodable_call_id(record.key, record.value) if event is None else event.call_id
        at = Input(topic, number, record.offset, record.timestamp_ms, "")
        yield RejectedInput(rejection_kind(EXTRA_PARTITION, topic, event), call_id, at, event, None)


@dataclass
class RejectionGroup:
    """The rejected inputs of one kind."""

    kind: RejectionKind
    fix: str
    newest: Input
    count: int = 0
    call_ids: list[str] = field(default_factory=list)
    """The most recently read examples."""

    def __str__(self) -> str:
        records = "1 record" if self.count == 1 else f"{self.count:,} records"
        sender = f"the sender {self.kind.sender}" if self.kind.sender else "an unknown sender"
        place = f"{self.newest.topic}[{self.newest.partition}]@{self.newest.offset}"
        calls = f" Calls include {named(self.call_ids)}." if self.call_ids else ""
        return f"{self.kind.reason}: {records} from {sender}, the newest at {place}.{calls} Fix: {self.fix}"

    def to_json(self) -> dict[str, Any]:
        facts = {"count": self.count, "newest_ms": self.newest.timestamp_ms, "call_ids": self.call_ids}
        return {**self.kind._asdict(), **facts, "fix": self.fix}


def add_to_groups(groups: dict[RejectionKind, RejectionGroup], rejected: RejectedInput, partition_count: int) -> None:
    """Count an input in its group. Beyond MAX_KINDS groups, senders are no longer distinguished."""
    kind = rejected.kind
    if kind not in groups and len(groups) >= MAX_KINDS:
        kind = kind.without_sender()
    if kind not in groups:
        groups[kind] = RejectionGroup(kind, kind.fix(partition_count), rejected.at)
    group = groups[kind]
    group.count += 1
    if rejected.at.timestamp_ms >= group.newest.timestamp_ms:
        group.newest = rejected.at
    call_id = rejected.call_id[:_ID_CHARACTERS]
    if call_id and call_id not in group.call_ids:
        group.call_ids = [*group.call_ids, call_id][-NAMED_CALLS:]


def named(call_ids: Iterable[str]) -> str:
    """Join untrusted call ids, truncated and escaped for a terminal."""
    return ", ".join(printable(call_id[:_ID_CHARACTERS]) for call_id in call_ids)
