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

from epochfence.audit.time_ranges import ALL_TIME, TimeRange, bounds_in
from epochfence.audit.verify_findings import ChainHead
from epochfence.errors import LogError, UsageError
from epochfence.log.file.archived import FOLDER_NOTE, checkpoint_note
from epochfence.log.file.database import LogFile
from epochfence.log.file.history import FileHistory, FileSchemaLookup
from epochfence.log.file.paths import is_file, path_of
from epochfence.log.interface import Bounds, LogRecord, PartitionHistory, SearchableHistory, TopicFacts
from epochfence.log.kafka.archive_location import noted_folder
from epochfence.log.kafka.extra_partitions import StrayRecords, stray_records
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.point_lookup import PointLookup
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_facts import topic_facts
from epochfence.log.sealed_range import SealedRange
from epochfence.protocol.decisions import Checkpoint, Decision
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.replay.sealed_runs import DecisionReader, LoggedDecision, logged_decision
from epochfence.settings import Settings
from epochfence.wire.codec import FRAME_BYTES, EventDecoder, OutputDecoder, SchemaLookup, event_decoders, frame
from epochfence.wire.errors import DecodeError
from epochfence.wire.varint import read_length, read_long

_NEAR: Final = 2_000
"""On a cluster, records at most this many offsets apart are fetched in one read."""


class Extent(NamedTuple):
    """Which part of a partition's history a file or export covers. A cluster uses the defaults."""

    begins_after: Checkpoint | None = None
    """The checkpoint before the first decision; None for the beginning of the log."""
    ends_at: ChainHead | None = None
    """The head of the hash chain according to the export's manifest, or None."""
    has_table: bool = True
    """Whether the epoch table is included. False for an export that ends before the log did."""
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


class ClusterArchive:
    """An `Archive` backed by Kafka. Reads poll `should_stop`, and raise `Stopped` once it returns True."""

    def __init__(self, settings: Settings, bootstrap: str, stop: Callable[[], bool] = lambda: False) -> None:
        """Raises UsageError if a topic is missing, ClusterError if the cluster is unreachable."""
        self._admin = open_admin(settings, bootstrap)
        self._reader = reader_config(settings, bootstrap)
        self._stop = stop
        self._settings = settings
        self._bootstrap = bootstrap
        self.prefix = settings.topic_prefix
        self.facts = topic_facts(self._admin, self._reader, settings.topic_prefix)
        self.partitions: Mapping[int, Extent] = all_partitions(self.facts)
        self.lookup: SchemaLookup = TopicSchemaLookup(settings, bootstrap, self._admin)

    def partition(self, number: int) -> PartitionHistory:
        return KafkaHistory(number, self._admin, self._reader, self._stop)

    def open_point_lookup(self) -> PointLookup:
        """Open a random-access reader for decisions. The caller must close it."""
        return PointLookup(self._settings, self._bootstrap, self.facts, self.lookup, self._admin)

    def stray_records(self) -> list[StrayRecords]:
        """Return the non-empty input partitions that were added after the partition count was pinned."""
        return stray_records(self._admin, self.facts)

    @property
    def archive_folder(self) -> Path | None:
        """Where `epochfence archive` moved the old records, or None if no decision was archived."""
        is_cut = any(self.partition(number).bounds(self.facts.decisions_topic).earliest for number in self.partitions)
        if not is_cut:
            return None
        return noted_folder(self._admin, self._reader, self.facts)


class FileArchive:
    """An `Archive` backed by a SQLite log file. Not thread-safe."""

    def __init__(self, path: Path, prefix: str | None = None) -> None:
        """Raises UsageError if `path` has no log with this prefix, LogError if the log is corrupt."""
        self.path = path
        self._log = LogFile(path, prefix=prefix)
        self.prefix, self.facts = self._log.prefix, self._log.facts
        self.lookup: SchemaLookup = FileSchemaLookup(path)
        self.partitions: Mapping[int, Extent] = {number: self._extent(number) for number in all_partitions(self.facts)}
        folder = self._log.noted(FOLDER_NOTE)
        self.archive_folder = None if folder is None else Path(folder)
        """Where `epochfence archive` moved the old records, or None."""

    def _extent(self, number: int) -> Extent:
        noted = self._log.noted(checkpoint_note(number))
        return Extent(None if noted is None else OutputDecoder(self.lookup).checkpoint(bytes.fromhex(noted)))

    def partition(self, number: int) -> PartitionHistory:
        return FileHistory(number, self._log)


def archive_of(settings: Settings, address: str, stop: Callable[[], bool] = lambda: False) -> Archive:
    """Open the log file or cluster at `address`, without its archived records."""
    if is_file(address):
        return FileArchive(path_of(address), settings.topic_prefix)
    return ClusterArchive(settings, address, stop)


def all_partitions(facts: TopicFacts) -> Mapping[int, Extent]:
    return dict.fromkeys(range(facts.partition_count), Extent())


def decision_reader(archive: Archive, number: int) -> DecisionReader:
    return DecisionReader(archive.partition(number), archive.facts.decisions_topic, OutputDecoder(archive.lookup))


def read_sealed(archive: Archive, number: int, bounds: Bounds) -> SealedRange:
    """Return the sealed records of `decisions` within `bounds`. Undecodable records are included."""
    return SealedRange(archive.partition(number), archive.facts.decisions_topic, OutputDecoder(archive.lookup), bounds)


def read_records_at(history: PartitionHistory, topic: str, offsets: Iterable[int]) -> Iterator[LogRecord]:
    """Yield the records at these offsets, skipping any that do not exist."""
    wanted = set(offsets)
    if not wanted:
        return
    earliest, end = history.bounds(topic)
    near = 1 if isinstance(history, SearchableHistory) else _NEAR
    runs: list[list[int]] = []
    for offset in sorted(offset for offset in wanted if earliest <= offset < end):
        if not runs or offset - runs[-1][1] > near:
            runs.append([offset, offset])
        runs[-1][1] = offset
    for first, last in runs:
        yield from (record for record in history.read(topic, first, last + 1) if record.offset in wanted)


# ---- gap detection ---------------------------------------------------------------------------------------------------


class Ends(NamedTuple):
    """The expected seq of the first and the last decision in a range of offsets. None means unknown."""

    first: int | None
    last: int | None


def known_ends(archive: Archive, number: int, bounds: Bounds) -> Ends:
    extent = archive.partitions[number]
    whole = archive.partition(number).bounds(archive.facts.decisions_topic)
    first = None
    if bounds.earliest <= whole.earliest:
        if extent.begins_after is not None:
            first = extent.begins_after.seq + 1
        elif whole.earliest == 0:
            # The topic was never truncated.
            first = 1
    last = None if extent.ends_at is None or bounds.high_watermark < whole.high_watermark else extent.ends_at.seq
    return Ends(first, last)


class MissingDecision(NamedTuple):
    """A decision that is missing or cannot be read. It is at `offset` or before it."""

    offset: int
    words: str


class LastGap:
    """Finds the last gap in a range of decisions. For speed, it parses only their seq and call_id."""

    def __init__(self, archive: Archive, number: int, bounds: Bounds) -> None:
        self._ends = known_ends(archive, number, bounds)
        self._expected = self._ends.first
        self._decoder = OutputDecoder(archive.lookup)
        self._frame = frame("decision")
        self.found: MissingDecision | None = None

    def see(self, record: LogRecord) -> None:
        seq = self._seq(record)
        if seq is None:
            self.found = MissingDecision(record.offset, f"the record at offset {record.offset} is no decision")
            self._expected = None
        elif self._expected is not None and seq != self._expected:
            self.found = MissingDecision(
                record.offset, f"offset {record.offset} has seq {seq}, where {self._expected} should be"
            )
        if seq is not None:
            self._expected = seq + 1

    def end(self, cut_off: int | None) -> None:
        """Check for a gap after the last record, which gets the sentinel offset 2**63.

        `first_missing_seq` is set if a gap has invalidated all later decisions.
        """
        if cut_off is not None:
            self.found = MissingDecision(2**63, f"seq {cut_off} is missing, and nothing after it counts")
        elif self._ends.last is not None and self._expected is not None and self._expected != self._ends.last + 1:
            words = f"the log ends with seq {self._expected - 1}, and ended with {self._ends.last} when it was exported"
            self.found = MissingDecision(2**63, words)

    def _seq(self, record: LogRecord) -> int | None:
        """Return the record's seq, or None if it is not a decision or its key differs from its call_id."""
        value = record.value or b""
        try:
            if not value.startswith(self._frame):
                decision = self._decoder.decision(value)
                if decision.call_id.encode() != record.key:
                    return None
                return decision.seq
            # In the current schema, the value starts with seq and call_id.
            seq, i = read_long(value, FRAME_BYTES)
            length, i = read_length(value, i)
        except (DecodeError, IndexError):
            return None
        if value[i : i + length] != record.key:
            return None
        return seq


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
    bounds = bounds_in(archive.partition(partition), topic, within)
    return read_decisions_in(archive, partition, bounds)


def read_decisions_in(archive: Archive, partition: int, bounds: Bounds) -> Iterator[Decided]:
    """Like `read_decisions`, but for a range of offsets."""
    topic = archive.facts.decisions_topic
    ends = known_ends(archive, partition, bounds)
    previous = None if ends.first is None else ends.first - 1
    decoder = OutputDecoder(archive.lookup)
    sealed = read_sealed(archive, partition, bounds)
    for record in sealed:
        logged = logged_decision(record, decoder)
        decision = believed(logged, topic, partition)
        if previous is not None and decision.seq != previous + 1:
            raise LogError(
                f"{topic}[{partition}]@{logged.offset} has seq {decision.seq}, where {previous + 1} should be: the log "
                "is not whole there. `epochfence audit verify` lists all faults"
            )
        previous = decision.seq
        yield Decided(partition, logged.offset, logged.timestamp_ms, decision)
    if sealed.cut_off is not None:
        raise LogError(
            f"{topic}[{partition}]: seq {sealed.cut_off} is missing, and nothing after it counts: the log is not "
            "whole. `epochfence audit verify` lists all faults"
        )
    if None not in (previous, ends.last) and previous != ends.last:
        raise LogError(
            f"{topic}[{partition}] ends with seq {previous}, and ended with seq {ends.last} when it was exported: it "
            "is not whole. `epochfence audit verify` lists all faults"
        )


def believed(logged: LoggedDecision, topic: str, partition: int) -> Decision:
    """Return the decoded decision. Raises LogError if the record is invalid, UsageError for a newer rules version."""
    decision = logged.decision
    if decision is None:
        raise LogError(
            f"{topic}[{partition}]@{logged.offset} is no decision: {logged.wrong}. Only the processor may write there. "
            "`epochfence audit verify` lists all faults"
        )
    if decision.rules_version > RULES_VERSION:
        raise UsageError(
            f"{topic}[{partition}]@{logged.offset} was decided under rules_version {decision.rules_version}, and this "
            f"version knows {RULES_VERSION}: use a newer epochfence"
        )
    return decision


def read_inputs(archive: Archive, partition: int, within: TimeRange = ALL_TIME) -> Iterator[Said]:
    """Yield a partition's input events, decided or not, merged by broker timestamp.

    Ties are broken by topic, so the order may differ from that of the decisions. Buffers one record per topic. Raises
    ClusterError if the cluster is unreachable.
    """
    decoders = event_decoders(archive.lookup)
    topics = zip(archive.facts.input_topics, decoders, strict=True)
    streams = [_said(archive, partition, topic, decoder, within) for topic, decoder in topics]
    return heapq.merge(*streams, key=lambda said: said.timestamp_ms)


def _said(archive: Archive, partition: int, topic: str, decoder: EventDecoder, within: TimeRange) -> Iterator[Said]:
    history = archive.partition(partition)
    for record in history.read(topic, *bounds_in(history, topic, within)):
        event = decoder(record.key, record.value)
        yield Said(topic, partition, record.offset, record.timestamp_ms, record.key, event)


# ---- describing an incomplete log ------------------------------------------------------------------------------------


def absent_partitions(archive: Archive) -> str:
    return _in_words(number for number in range(archive.facts.partition_count) if number not in archive.partitions)


def lacking(archive: Archive, partitions: Iterable[int], within: TimeRange = ALL_TIME) -> list[str]:
    """Describe what is missing from the requested range: whole partitions, or their first or last decisions.

    Raises UsageError for an unknown partition, ClusterError if the cluster is unreachable.
    """
    topic = archive.facts.decisions_topic
    numbers = sorted(partitions)
    log_starts = {number: archive.partition(number).bounds(topic).earliest for number in numbers}
    extents = {number: archive.partitions[number] for number in numbers}
    absent = ""
    if numbers == sorted(archive.partitions):
        absent = absent_partitions(archive)
    begun = _in_words(n for n in numbers if extents[n].begins_after is not None or log_starts[n] > 0)
    ended = _in_words(n for n in numbers if not extents[n].has_table)
    words = []
    if absent:
        words.append(f"partitions {absent} are missing")
    if begun and within.since_ms is None:
        words.append(f"the first decisions of partitions {begun} are missing")
    if ended and within.until_ms is None:
        words.append(f"the last decisions of partitions {ended} are missing")
    return words


def _in_words(numbers: Iterable[int]) -> str:
    """Format sorted numbers as `1, 2, 5 to 90`."""
    words: list[str] = []
    # Consecutive numbers have the same difference between value and index.
    for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0]):
        first, *rest = (number for _, number in run)
        if len(rest) > 1:
            words.append(f"{first} to {rest[-1]}")
        else:
            words += map(str, (first, *rest))
    return ", ".join(words)


Gap = MissingDecision
"""Legacy alias, used up to release 0.3.0."""
