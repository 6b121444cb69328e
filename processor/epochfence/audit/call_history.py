"""Reads the decisions and input events of selected calls, and finds out whether any are missing.

A booking whose undo was lost from the log would look as if it had never been undone. Two counters expose such a loss:
`seq` numbers all decisions of a partition, and `call_seq` those of one call, from 1. If a call_id is reused after it
expires, `call_seq` starts again for that new incarnation. It is 0 if the processor has no record of the call.
"""

from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from itertools import pairwise

from epochfence.audit.archive import (
    LogSource,
    MissingDecision,
    read_checkpointed_records,
    read_records_at,
    require_decision,
)
from epochfence.audit.missing_data import GapDetector
from epochfence.audit.time_ranges import TimeRange, fetch_offset_bounds
from epochfence.log.interface import LogRecord
from epochfence.log.replay.sealed_runs import decode_logged_decision
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.wire.codec import OutputDecoder, build_event_decoders


def read_call_decisions(
    log: LogSource, partition: int, keys: Container[bytes | None], within: TimeRange
) -> tuple[list[tuple[LogRecord, Decision]], MissingDecision | None]:
    """Return the decisions with these keys, and the last gap in the scanned range."""
    topic = log.facts.decisions_topic
    bounds = fetch_offset_bounds(log.partition(partition), topic, within.checked())
    decoder = OutputDecoder(log.lookup)
    gap_detector = GapDetector(log, partition, bounds)
    records = read_checkpointed_records(log, partition, bounds)
    decisions = []
    for record in records:
        gap_detector.add(record)
        if record.key in keys:
            decisions.append((record, require_decision(decode_logged_decision(record, decoder), topic, partition)))
    gap_detector.finish(records.trailing_gap_seq)
    return decisions, gap_detector.last_gap


def fetch_events(
    log: LogSource, partition: int, decisions: Sequence[Decision], ignore: tuple[type[Exception], ...] = ()
) -> dict[tuple[str, int], Event | None]:
    """Return the decisions' input events by (topic, offset). A deleted one is left out, and an undecodable one is None.

    An error in `ignore` leaves out the remaining events of its topic.
    """
    events = {}
    for topic, decode in zip(log.facts.input_topics, build_event_decoders(log.lookup), strict=True):
        offsets = [decision.input.offset for decision in decisions if decision.input.topic == topic]
        with suppress(*ignore):
            for record in read_records_at(log.partition(partition), topic, offsets):
                events[topic, record.offset] = decode(record.key, record.value)
    return events


def has_first_decision(log: LogSource, partition: int) -> bool:
    start_checkpoint = log.partitions[partition].begins_after
    earliest_offset = log.partition(partition).bounds(log.facts.decisions_topic).earliest
    return start_checkpoint is None and earliest_offset == 0


def has_last_decision(log: LogSource, partition: int) -> bool:
    # An export includes the table of call states only if it reaches the end of the log.
    return log.partitions[partition].has_table


def describe_missing_start(decisions: Iterable[Decision]) -> str | None:
    first_call_seq = next((decision.call_seq for decision in decisions if decision.call_seq), 1)
    return None if first_call_seq == 1 else f"its decisions before call_seq {first_call_seq} are missing"


def describe_numbering_gaps(decisions: Iterable[Decision]) -> list[str]:
    """Describe each place where the decisions of one call_id are not consecutive."""
    problems = []
    call_decisions = [decision for decision in decisions if decision.call_seq]
    for previous, decision in pairwise(call_decisions):
        is_next = decision.call_seq == previous.call_seq + 1 and decision.incarnation == previous.incarnation
        starts_incarnation = decision.call_seq == 1
        if decision.seq <= previous.seq or not (is_next or starts_incarnation):
            suffix = "" if decision.incarnation == previous.incarnation else f" of {_format_incarnation(previous)}"
            current = f"call_seq {decision.call_seq} of {_format_incarnation(decision)}"
            problems.append(f"{current} follows call_seq {previous.call_seq}{suffix}")
    return problems


def _format_incarnation(decision: Decision) -> str:
    return "no incarnation" if decision.incarnation is None else f"incarnation {decision.incarnation}"
