"""Finds and groups the input records of misconfigured producers, for `audit rejected`, reports and `doctor`.

There are two sources: records that the processor rejected through the sender's fault, and *stray* records. Strays are
in partitions that were added after the partition count was pinned, so they never get a decision.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from epochfence.audit.archive import LogSource, read_checkpointed_records
from epochfence.audit.call_history import fetch_events
from epochfence.audit.export_reading import get_live_log
from epochfence.audit.live_sources import ClusterSource
from epochfence.audit.time_ranges import ALL_TIME, TimeRange, fetch_offset_bounds
from epochfence.errors import AccessError, ClusterError
from epochfence.log.interface import Bounds, LiveHistory, LogRecord, SearchableHistory
from epochfence.log.rejections import (
    EXTRA_PARTITION,
    MAX_ID_CHARS,
    MAX_KINDS,
    RejectionGroup,
    RejectionKind,
    classify_rejection,
    is_sender_fault,
)
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event, Input
from epochfence.protocol.vocabulary import Verdict
from epochfence.wire.codec import (
    FRAME_BYTES,
    OutputDecoder,
    build_event_decoders,
    fallback_call_id,
    get_recent_decision_frames,
)
from epochfence.wire.errors import DecodeError
from epochfence.wire.varint import read_length, read_long

if TYPE_CHECKING:
    from epochfence.log.kafka.extra_partitions import StrayRecords

MAX_EXAMPLE_CALLS = 10
_BATCH_SIZE = 1_000
_REJECT_AVRO_INDEX = list(Verdict).index(Verdict.REJECT)

OffsetRanges = Mapping[tuple[str, int], Bounds]
"""The offsets to scan per (topic, partition): in `decisions`, and in input partitions with stray records."""


class RejectedInput(NamedTuple):
    """`event` is None if the record is undecodable or deleted. `decision` is None for a stray record."""

    kind: RejectionKind
    call_id: str
    input: Input
    event: Event | None
    decision: Decision | None


def fetch_strays(log: LogSource) -> list["StrayRecords"]:
    live_log = get_live_log(log)
    return live_log.fetch_stray_records() if isinstance(live_log, ClusterSource) else []


def fetch_offset_ranges(log: LogSource, within: TimeRange = ALL_TIME) -> OffsetRanges:
    """Map a time range to offsets, capped at the last stable offset so that open transactions do not block reads."""
    histories = {(log.facts.decisions_topic, partition): log.partition(partition) for partition in log.partitions}
    for topic, partition, _ in fetch_strays(log):
        histories[topic, partition] = get_live_log(log).partition(partition)
    ranges = {}
    for (topic, partition), history in histories.items():
        start, end = fetch_offset_bounds(history, topic, within)
        if isinstance(history, LiveHistory):
            end = min(end, history.fetch_stable_offset(topic))
        ranges[topic, partition] = Bounds(min(start, end), end)
    return ranges


def limit_to_newest(ranges: OffsetRanges, max_offsets: int) -> OffsetRanges:
    return {key: Bounds(max(start, end - max_offsets), end) for key, (start, end) in ranges.items()}


def read_rejected(
    log: LogSource, ranges: OffsetRanges, call_ids: Collection[str] | None = None
) -> Iterator[RejectedInput]:
    """Yield the rejected inputs in `ranges`. With `call_ids`, those of other calls may be left out.

    Raises ClusterError, or LogError if decisions are missing.
    """
    for (topic, partition), bounds in ranges.items():
        if topic != log.facts.decisions_topic:
            yield from _read_strays(get_live_log(log), topic, partition, bounds)
            continue
        decisions = _read_sender_faults(log, partition, bounds, call_ids)
        while batch := list(islice(decisions, _BATCH_SIZE)):
            yield from _classify_batch(log, partition, batch)


def _read_sender_faults(
    log: LogSource, partition: int, bounds: Bounds, call_ids: Collection[str] | None
) -> Iterator[Decision]:
    decoder = OutputDecoder(log.lookup)
    history = log.partition(partition)
    if call_ids is not None and isinstance(history, SearchableHistory):
        records = history.read_by_keys(log.facts.decisions_topic, *bounds, {call_id.encode() for call_id in call_ids})
    else:
        records = read_checkpointed_records(log, partition, bounds).read_or_raise(partition)
    for record in records:
        try:
            if _may_be_rejection(record) and is_sender_fault(decision := decoder.decode_decision(record.value)):
                yield decision
        except (DecodeError, IndexError):
            continue


def _may_be_rejection(record: LogRecord) -> bool:
    """Check the verdict without decoding the whole record. In Avro it follows seq, call_id and call_seq."""
    value = record.value or b""
    if not value.startswith(get_recent_decision_frames()):
        return True
    _, position = read_long(value, FRAME_BYTES)
    length, position = read_length(value, position)
    _, position = read_long(value, position + length)
    return read_long(value, position)[0] == _REJECT_AVRO_INDEX


def _classify_batch(log: LogSource, partition: int, decisions: list[Decision]) -> Iterator[RejectedInput]:
    # Without its event, a rejection lacks only the sender's name.
    events = fetch_events(log, partition, decisions, ignore=(AccessError, ClusterError))
    for decision in decisions:
        event = events.get((decision.input.topic, decision.input.offset))
        kind = classify_rejection(decision.reason, decision.input.topic, event)
        yield RejectedInput(kind, decision.call_id, decision.input, event, decision)


def _read_strays(log: LogSource, topic: str, partition: int, bounds: Bounds) -> Iterator[RejectedInput]:
    decode = build_event_decoders(log.lookup)[log.facts.input_topics.index(topic)]
    for record in log.partition(partition).read(topic, *bounds):
        event = decode(record.key, record.value)
        call_id = fallback_call_id(record.key, record.value) if event is None else event.call_id
        input_ref = Input(topic, partition, record.offset, record.timestamp_ms, event_id="")
        yield RejectedInput(classify_rejection(EXTRA_PARTITION, topic, event), call_id, input_ref, event, None)


def add_to_groups(groups: dict[RejectionKind, RejectionGroup], rejected: RejectedInput, partition_count: int) -> None:
    """Count an input in its group. Beyond MAX_KINDS groups, senders are no longer distinguished."""
    kind = rejected.kind
    if kind not in groups and len(groups) >= MAX_KINDS:
        kind = kind.without_sender()
    if kind not in groups:
        groups[kind] = RejectionGroup(kind, kind.describe_fix(partition_count), rejected.input)
    group = groups[kind]
    group.count += 1
    if rejected.input.timestamp_ms >= group.newest.timestamp_ms:
        group.newest = rejected.input
    call_id = rejected.call_id[:MAX_ID_CHARS]
    if call_id and call_id not in group.call_ids:
        group.call_ids = [*group.call_ids, call_id][-MAX_EXAMPLE_CALLS:]
