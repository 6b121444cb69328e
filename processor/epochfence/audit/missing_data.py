"""Finds and describes what is missing from a log, so that a command can warn that its output is incomplete.

The processor numbers the decisions of each partition by a gapless `seq`, so a gap means damage. An intact log can be
incomplete too: its oldest records were deleted, or it is an export of only some partitions or of a time range.
"""

from collections.abc import Iterable
from itertools import groupby
from typing import Final

from epochfence.audit.archive import LogSource, MissingDecision, fetch_expected_seqs
from epochfence.audit.time_ranges import ALL_TIME, TimeRange
from epochfence.log.interface import Bounds, LogRecord
from epochfence.wire.codec import FRAME_BYTES, OutputDecoder, get_recent_decision_frames
from epochfence.wire.errors import DecodeError
from epochfence.wire.varint import read_length, read_long

_AFTER_LAST_OFFSET: Final = 2**63


class GapDetector:
    """Finds the last gap in a range of decisions. For speed, it parses only their seq and call_id."""

    def __init__(self, log: LogSource, partition: int, bounds: Bounds) -> None:
        self._seq_range = fetch_expected_seqs(log, partition, bounds)
        self._next_seq = self._seq_range.first
        self._decoder = OutputDecoder(log.lookup)
        self._headers = get_recent_decision_frames()
        self.last_gap: MissingDecision | None = None

    def add(self, record: LogRecord) -> None:
        seq = self._parse_seq(record)
        if seq is None:
            self.last_gap = MissingDecision(record.offset, f"the record at offset {record.offset} is not a decision")
        elif self._next_seq is not None and seq != self._next_seq:
            description = f"offset {record.offset} has seq {seq}, where {self._next_seq} should be"
            self.last_gap = MissingDecision(record.offset, description)
        self._next_seq = None if seq is None else seq + 1

    def finish(self, first_missing_seq: int | None) -> None:
        """Check the end of the range. `first_missing_seq` is set if a gap invalidated all later decisions."""
        last_seq = self._seq_range.last
        if first_missing_seq is not None:
            description = f"seq {first_missing_seq} is missing, and nothing after it counts"
            self.last_gap = MissingDecision(_AFTER_LAST_OFFSET, description)
        elif last_seq is not None and self._next_seq is not None and self._next_seq != last_seq + 1:
            description = f"the log ends with seq {self._next_seq - 1}, and ended with {last_seq} when it was exported"
            self.last_gap = MissingDecision(_AFTER_LAST_OFFSET, description)

    def _parse_seq(self, record: LogRecord) -> int | None:
        """Return the record's seq, or None if it is not a decision or its key differs from its call_id."""
        value = record.value or b""
        try:
            if not value.startswith(self._headers):
                decision = self._decoder.decode_decision(value)
                return decision.seq if decision.call_id.encode() == record.key else None
            # In these schemas, the value starts with seq and call_id.
            seq, position = read_long(value, FRAME_BYTES)
            length, position = read_length(value, position)
        except (DecodeError, IndexError):
            return None
        return seq if value[position : position + length] == record.key else None


def format_missing_partitions(log: LogSource) -> str:
    return _format_number_ranges(p for p in range(log.facts.partition_count) if p not in log.partitions)


def describe_missing_data(log: LogSource, partitions: Iterable[int], within: TimeRange = ALL_TIME) -> list[str]:
    """Describe what is missing from the requested range: whole partitions, or their first or last decisions.

    Raises UsageError for an unknown partition, ClusterError if the cluster is unreachable.
    """
    topic = log.facts.decisions_topic
    ids = sorted(partitions)
    log_starts = {partition: log.partition(partition).bounds(topic).earliest for partition in ids}
    extents = {partition: log.partitions[partition] for partition in ids}
    missing_partitions = format_missing_partitions(log) if ids == sorted(log.partitions) else ""
    missing_start = _format_number_ranges(p for p in ids if extents[p].begins_after is not None or log_starts[p] > 0)
    # An export includes the table of call states only if it reaches the end of the log.
    missing_end = _format_number_ranges(p for p in ids if not extents[p].has_table)
    descriptions = []
    if missing_partitions:
        descriptions.append(f"partitions {missing_partitions} are missing")
    if missing_start and within.since_ms is None:
        descriptions.append(f"the first decisions of partitions {missing_start} are missing")
    if missing_end and within.until_ms is None:
        descriptions.append(f"the last decisions of partitions {missing_end} are missing")
    return descriptions


def _format_number_ranges(numbers: Iterable[int]) -> str:
    """Format sorted numbers as `1, 2, 5 to 90`."""
    parts: list[str] = []
    # Consecutive numbers have the same difference between value and index.
    for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0]):
        first, *rest = (number for _, number in run)
        if len(rest) > 1:
            parts.append(f"{first} to {rest[-1]}")
        else:
            parts += map(str, (first, *rest))
    return ", ".join(parts)
