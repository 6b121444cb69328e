"""Read-only access to the committed records of a log, shared by all audit commands.

Despite its name, an `Archive` is any readable log: a Kafka cluster, a SQLite file or an export. `read_inputs` yields
its input events (`Said`), and `read_decisions` the processor's decisions on them (`Decided`).

Decisions are numbered per partition by a gapless `seq`. A decision is *sealed*, and so valid, once the checkpoint that
ends its transaction follows it. Unsealed decisions are skipped.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from epochfence.audit.time_ranges import ALL_TIME, TimeRange, fetch_offset_bounds
from epochfence.audit.verification.findings import ChainHead
from epochfence.errors import LogError, UsageError
from epochfence.log.file.archive_commands import ARCHIVE_DIRECTORY_KEY, archived_checkpoint_key
from epochfence.log.file.database import LogFile
from epochfence.log.file.history import FileHistory, FileSchemaLookup
from epochfence.log.file.paths import is_file_address, resolve_log_path
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, SearchableHistory, TopicFacts
from epochfence.log.kafka.archive_location import fetch_archive_directory
from epochfence.log.kafka.extra_partitions import StrayRecords, find_stray_records
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.point_lookup import PointLookup
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_metadata import fetch_topic_metadata
from epochfence.log.sealed_range import SealedRange
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.replay.sealed_runs import DecisionReader, LoggedDecision, decode_logged_decision
from epochfence.settings import Settings
from epochfence.wire.codec import (
    FRAME_BYTES,
    EventDecoder,
    OutputDecoder,
    SchemaLookup,
    build_event_decoders,
    get_frame,
)
from epochfence.wire.errors import DecodeError
from epochfence.wire.varint import read_length, read_long

_MAX_FETCH_GAP: Final = 2_000
"""On a cluster, records at most this many offsets apart are fetched in one read."""
_AFTER_LAST_OFFSET: Final = 2**63


class Extent(NamedTuple):
    """Which part of a partition's history a file or export covers. A cluster uses the defaults."""

    begins_after: Checkpoint | None = None
    """The checkpoint before the first decision; None for the beginning of the log."""
    ends_at: ChainHead | None = None
    """The head of the hash chain according to the export's manifest, or None."""
    has_table: bool = True
    """Whether the epoch table (the calls' states) is included. False for an export that ends before the log did."""
    table_seq: int | None = None
    """The minimum seq that the epoch table must have reached. None for a live log, whose topic is checked instead."""


class Archive(Protocol):
    """A read-only view of a log: a Kafka cluster, a SQLite file or an export."""

    @property
    def prefix(self) -> str:
        """The prefix of every topic."""

    @property
    def facts(self) -> TopicFacts:
        """The topics' names, ids and partition count."""

    @property
    def partitions(self) -> Mapping[int, Extent]:
        """The available partitions. An export may have only some of them."""

    @property
    def lookup(self) -> SchemaLookup:
        """Resolves the Avro writer schemas of the records."""

    def partition(self, number: int) -> PartitionHistory:
        """Return a reader for the committed records of one partition."""


class ClusterSource:
    """An `Archive` backed by Kafka. Reads poll `should_stop`, and raise `Stopped` once it returns True."""

    def __init__(self, settings: Settings, bootstrap: str, should_stop: Callable[[], bool] = lambda: False) -> None:
        """Raises UsageError if a topic is missing, ClusterError if the cluster is unreachable."""
        self._admin = open_admin(settings, bootstrap)
        self._reader_config = reader_config(settings, bootstrap)
        self._should_stop = should_stop
        self._settings = settings
        self._bootstrap = bootstrap
        self.prefix = settings.topic_prefix
        self.facts = fetch_topic_metadata(self._admin, self._reader_config, settings.topic_prefix)
        self.partitions: Mapping[int, Extent] = default_extents(self.facts)
        self.lookup: SchemaLookup = TopicSchemaLookup(settings, bootstrap, self._admin)

    def partition(self, number: int) -> PartitionHistory:
        return KafkaHistory(number, self._admin, self._reader_config, self._should_stop)

    def open_point_lookup(self) -> PointLookup:
        """Open a random-access reader for decisions. The caller must close it."""
        return PointLookup(self._settings, self._bootstrap, self.facts, self.lookup, self._admin)

    def fetch_stray_records(self) -> list[StrayRecords]:
        """Return the non-empty input partitions that were added after the partition count was pinned."""
        return find_stray_records(self._admin, self.facts)

    @property
    def archive_directory(self) -> Path | None:
        """Where `epochfence archive` moved the old records, or None if no decision was archived."""
        topic = self.facts.decisions_topic
        is_truncated = any(self.partition(partition).bounds(topic).earliest for partition in self.partitions)
        return fetch_archive_directory(self._admin, self._reader_config, self.facts) if is_truncated else None


class FileSource:
    """An `Archive` backed by a SQLite log file. Not thread-safe."""

    def __init__(self, path: Path, prefix: str | None = None) -> None:
        """Raises UsageError if `path` has no log with this prefix, LogError if the log is corrupt."""
        self.path = path
        self._log = LogFile(path, prefix=prefix)
        self.prefix, self.facts = self._log.prefix, self._log.topic_metadata
        self.lookup: SchemaLookup = FileSchemaLookup(path)
        self.partitions: Mapping[int, Extent] = {
            partition: self._read_extent(partition) for partition in default_extents(self.facts)
        }
        directory = self._log.get_metadata(ARCHIVE_DIRECTORY_KEY)
        self.archive_directory = None if directory is None else Path(directory)
        """Where `epochfence archive` moved the old records, or None."""

    def _read_extent(self, partition: int) -> Extent:
        checkpoint_hex = self._log.get_metadata(archived_checkpoint_key(partition))
        if checkpoint_hex is None:
            return Extent()
        return Extent(begins_after=OutputDecoder(self.lookup).decode_checkpoint(bytes.fromhex(checkpoint_hex)))

    def partition(self, number: int) -> PartitionHistory:
        return FileHistory(number, self._log)


def open_source_log(settings: Settings, address: str, should_stop: Callable[[], bool] = lambda: False) -> Archive:
    """Open the log file or cluster at `address`, without its archived records."""
    if is_file_address(address):
        return FileSource(resolve_log_path(address), settings.topic_prefix)
    return ClusterSource(settings, address, should_stop)


def default_extents(topic_metadata: TopicFacts) -> Mapping[int, Extent]:
    return dict.fromkeys(range(topic_metadata.partition_count), Extent())


def create_decision_reader(log: Archive, partition: int) -> DecisionReader:
    return DecisionReader(log.partition(partition), log.facts.decisions_topic, OutputDecoder(log.lookup))


def read_sealed(log: Archive, partition: int, bounds: Bounds) -> SealedRange:
    """Return the sealed records of `decisions` within `bounds`. Undecodable records are included."""
    return SealedRange(log.partition(partition), log.facts.decisions_topic, OutputDecoder(log.lookup), bounds)


def read_records_at(history: PartitionHistory, topic: str, offsets: Iterable[int]) -> Iterator[LogRecord]:
    """Yield the records at these offsets, skipping any that do not exist."""
    requested_offsets = set(offsets)
    if not requested_offsets:
        return
    earliest, end = history.bounds(topic)
    max_gap = 1 if isinstance(history, SearchableHistory) else _MAX_FETCH_GAP
    fetch_ranges: list[list[int]] = []
    for offset in sorted(offset for offset in requested_offsets if earliest <= offset < end):
        if not fetch_ranges or offset - fetch_ranges[-1][1] > max_gap:
            fetch_ranges.append([offset, offset])
        fetch_ranges[-1][1] = offset
    for first, last in fetch_ranges:
        yield from (record for record in history.read(topic, first, last + 1) if record.offset in requested_offsets)


# ---- gap detection ---------------------------------------------------------------------------------------------------


class SeqRange(NamedTuple):
    """The expected seq of the first and the last decision in a range of offsets. None means unknown."""

    first: int | None
    last: int | None


def fetch_expected_seqs(log: Archive, partition: int, bounds: Bounds) -> SeqRange:
    extent = log.partitions[partition]
    topic_bounds = log.partition(partition).bounds(log.facts.decisions_topic)
    first = None
    if bounds.earliest <= topic_bounds.earliest:
        if extent.begins_after is not None:
            first = extent.begins_after.seq + 1
        elif topic_bounds.earliest == 0:
            first = 1  # the topic was never truncated
    last = None if extent.ends_at is None or bounds.high_watermark < topic_bounds.high_watermark else extent.ends_at.seq
    return SeqRange(first, last)


class MissingDecision(NamedTuple):
    """A decision that is missing or cannot be read. It is at `offset` or before it."""

    offset: int
    description: str


class GapDetector:
    """Finds the last gap in a range of decisions. For speed, it parses only their seq and call_id."""

    def __init__(self, log: Archive, partition: int, bounds: Bounds) -> None:
        self._seq_range = fetch_expected_seqs(log, partition, bounds)
        self._next_seq = self._seq_range.first
        self._decoder = OutputDecoder(log.lookup)
        self._header = get_frame("decision")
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
        """Check for a gap after the last record. `first_missing_seq` is set if one invalidated all later decisions."""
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
            if not value.startswith(self._header):
                decision = self._decoder.decode_decision(value)
                return decision.seq if decision.call_id.encode() == record.key else None
            # In the current schema, the value starts with seq and call_id.
            seq, position = read_long(value, FRAME_BYTES)
            length, position = read_length(value, position)
        except (DecodeError, IndexError):
            return None
        return seq if value[position : position + length] == record.key else None


# ---- reading decisions and inputs ------------------------------------------------------------------------------------
# These readers raise on a corrupt or missing decision, because a partial result would look complete.


class Decided(NamedTuple):
    """A decision with its offset in `decisions` and the broker's timestamp in ms."""

    partition: int
    offset: int
    timestamp_ms: int
    decision: Decision


class Said(NamedTuple):
    """A record of an input topic, with the broker's timestamp. `event` is None if the value is undecodable."""

    topic: str
    partition: int
    offset: int
    timestamp_ms: int
    key: bytes | None
    event: Event | None


def read_decisions(archive: Archive, partition: int, within: TimeRange = ALL_TIME) -> Iterator[Decided]:
    """Yield a partition's sealed decisions within a range of broker time, in seq order.

    Buffers one transaction. Raises LogError if a decision is corrupt or missing, UsageError if it has a newer rules
    version, and ClusterError if the cluster is unreachable.
    """
    topic = archive.facts.decisions_topic
    bounds = fetch_offset_bounds(archive.partition(partition), topic, within)
    return read_decisions_in(archive, partition, bounds)


def read_decisions_in(log: Archive, partition: int, bounds: Bounds) -> Iterator[Decided]:
    topic = log.facts.decisions_topic
    expected_seqs = fetch_expected_seqs(log, partition, bounds)
    previous_seq = None if expected_seqs.first is None else expected_seqs.first - 1
    decoder = OutputDecoder(log.lookup)
    sealed = read_sealed(log, partition, bounds)
    for record in sealed:
        logged = decode_logged_decision(record, decoder)
        decision = require_decision(logged, topic, partition)
        if previous_seq is not None and decision.seq != previous_seq + 1:
            raise LogError(
                f"{topic}[{partition}]@{logged.offset} has seq {decision.seq}, expected {previous_seq + 1}: the log is "
                "damaged. `epochfence audit verify` lists all faults"
            )
        previous_seq = decision.seq
        yield Decided(partition, logged.offset, logged.timestamp_ms, decision)
    if sealed.cut_off_seq is not None:
        raise LogError(
            f"{topic}[{partition}]: seq {sealed.cut_off_seq} is missing, so later decisions are ignored: the log is "
            "incomplete. `epochfence audit verify` lists all faults"
        )
    if None not in (previous_seq, expected_seqs.last) and previous_seq != expected_seqs.last:
        raise LogError(
            f"{topic}[{partition}] ends with seq {previous_seq}, but ended with seq {expected_seqs.last} when it was "
            "exported: it is incomplete. `epochfence audit verify` lists all faults"
        )


def require_decision(logged: LoggedDecision, topic: str, partition: int) -> Decision:
    """Return the decoded decision. Raises LogError if the record is invalid, UsageError for a newer rules version."""
    decision = logged.decision
    if decision is None:
        raise LogError(
            f"{topic}[{partition}]@{logged.offset} is not a valid decision: {logged.error}. Only the processor may "
            "write there. `epochfence audit verify` lists all faults"
        )
    if decision.rules_version > RULES_VERSION:
        raise UsageError(
            f"{topic}[{partition}]@{logged.offset} was decided under rules_version {decision.rules_version}, but this "
            f"version supports up to {RULES_VERSION}: use a newer epochfence"
        )
    return decision


def read_inputs(archive: Archive, partition: int, within: TimeRange = ALL_TIME) -> Iterator[Said]:
    """Yield a partition's input events, decided or not, merged by broker timestamp.

    Ties are broken by topic, so the order may differ from that of the decisions. Buffers one record per topic. Raises
    ClusterError if the cluster is unreachable.
    """
    decoders = build_event_decoders(archive.lookup)
    topics = zip(archive.facts.input_topics, decoders, strict=True)
    streams = [_read_input_topic(archive, partition, topic, decoder, within) for topic, decoder in topics]
    return heapq.merge(*streams, key=lambda record: record.timestamp_ms)


def _read_input_topic(
    log: Archive, partition: int, topic: str, decoder: EventDecoder, within: TimeRange
) -> Iterator[Said]:
    history = log.partition(partition)
    for record in history.read(topic, *fetch_offset_bounds(history, topic, within)):
        event = decoder(record.key, record.value)
        yield Said(topic, partition, record.offset, record.timestamp_ms, record.key, event)


# ---- describing an incomplete log ------------------------------------------------------------------------------------


def format_missing_partitions(log: Archive) -> str:
    return _format_number_ranges(p for p in range(log.facts.partition_count) if p not in log.partitions)


def describe_missing_data(log: Archive, partitions: Iterable[int], within: TimeRange = ALL_TIME) -> list[str]:
    """Describe what is missing from the requested range: whole partitions, or their first or last decisions.

    Raises UsageError for an unknown partition, ClusterError if the cluster is unreachable.
    """
    topic = log.facts.decisions_topic
    ids = sorted(partitions)
    log_starts = {partition: log.partition(partition).bounds(topic).earliest for partition in ids}
    extents = {partition: log.partitions[partition] for partition in ids}
    missing_partitions = format_missing_partitions(log) if ids == sorted(log.partitions) else ""
    missing_start = _format_number_ranges(p for p in ids if extents[p].begins_after is not None or log_starts[p] > 0)
    missing_end = _format_number_ranges(p for p in ids if not extents[p].has_table)  # the export ends early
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


Gap = MissingDecision
"""Legacy alias, used up to release 0.3.0."""
