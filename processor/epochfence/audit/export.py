"""Implements `epochfence audit export`: copies a range of the log into Avro files that can be verified offline.

An export has one file per topic-partition, and a manifest that is written last. It contains only whole transactions,
each of which ends with a checkpoint (the input offsets and hash chain at that point).

The processor may be running, so each partition is read in this order: epoch table (the current state of each call),
decisions, inputs. Whatever one of them refers to is then present in the next.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from epochfence import __version__
from epochfence.audit.archive import Archive, decision_reader
from epochfence.audit.export_files import ContainerWriter, RecordEncoder, record_schema
from epochfence.audit.export_manifest import (
    ExportedFile,
    ExportedPartition,
    Manifest,
    RequestedRange,
    can_be_noted,
    file_path,
    head_of,
    standing_of,
    write_manifest,
)
from epochfence.audit.time_ranges import TimeRange, bounds_in
from epochfence.audit.verify_table import has_lost_its_end
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import Bounds, LogRecord, TopicFacts
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, INPUT_TOPICS, SCHEMAS, topic_name
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.seal import Head
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.system.files import sync_to_disk
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, SchemaLookup
from epochfence.wire.errors import DecodeError

_LOOK_BACK = 256

Progress = Callable[[int, str, int], None]
"""Called periodically with (partition, topic without prefix, records written)."""
_PROGRESS_EVERY = 2_000


def export(
    archive: Archive,
    directory: Path,
    asked: RequestedRange | None = None,
    progress: Progress = lambda partition, topic, records: None,
    on_unknown_schema: Callable[[str], None] = lambda name: None,
) -> Manifest:
    """Export the log, or the requested part of it, into a new or empty directory.

    The range is widened to whole transactions. If it has an upper bound, the export omits undecided inputs and the
    epoch table, which reflects the end of the log.

    Raises UsageError if the directory is not empty or not writable, or the partition does not exist; ClusterError if
    the cluster is unreachable; LogError if records are deleted during the export or the checkpoint before the range is
    corrupt.
    """
    asked = asked or RequestedRange()
    if asked.partition is not None and asked.partition not in archive.partitions:
        raise UsageError(
            f"there is no partition {asked.partition}: there are {', '.join(map(str, archive.partitions))}"
        )
    TimeRange(asked.since_ms, asked.until_ms).checked()
    numbers = list(archive.partitions) if asked.partition is None else [asked.partition]
    lookup = _NotingLookup(archive.lookup, on_unknown_schema)
    try:
        _make_empty(directory)
        files = _ExportWriters(directory, lookup, progress)
        partitions = [_PartitionExport(archive, number, asked, files).run() for number in numbers]
        history = archive.partition(0)
        topic = topic_name(archive.prefix, SCHEMAS)
        files.write(SCHEMAS, 0, history.bounds(topic), history.read(topic, *history.bounds(topic)))
        manifest = Manifest(
            program_version=__version__,
            rules_version=max((exported.rules_version for exported in partitions), default=RULES_VERSION),
            prefix=archive.prefix,
            partition_count=archive.facts.partition_count,
            topic_ids=_topic_ids(archive.facts),
            asked=asked,
            registry_schemas=lookup.registered,
            partitions=[exported.described for exported in partitions],
            files=files.written,
        )
        write_manifest(directory, manifest)
    except OSError as error:
        raise UsageError(f"cannot write {error.filename or directory}: {error.strerror}") from None
    return manifest


def _topic_ids(facts: TopicFacts) -> dict[str, str]:
    return {**dict(zip(INPUT_TOPICS, facts.input_topic_ids, strict=True)), DECISIONS: facts.decisions_topic_id}


def _make_empty(directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    if any(directory.iterdir()):
        raise UsageError(f"{directory} is not empty: give a directory that is, or is not there yet")


class _NotingLookup:
    """Records the schemas fetched from the registry, because an export must be readable without it."""

    def __init__(self, lookup: SchemaLookup, on_unknown: Callable[[str], None]) -> None:
        self._on_unknown = on_unknown
        self._lookup = lookup
        self.registered: dict[str, str] = {}

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        text = self._lookup.by_fingerprint(fingerprint)
        if text is None:
            self._on_unknown(f"fingerprint {fingerprint.hex()}")
        return text

    def by_registry_id(self, schema_id: int) -> str | None:
        text = self._lookup.by_registry_id(schema_id)
        if text is None:
            self._on_unknown(f"registry id {schema_id}")
        else:
            self.registered[str(schema_id)] = text
        return text


class _ExportWriters:
    """Writes the Avro files and collects their manifest entries."""

    def __init__(self, directory: Path, lookup: SchemaLookup, progress: Progress) -> None:
        self._directory = directory
        self._lookup = lookup
        self._progress = progress
        self.written: list[ExportedFile] = []

    def write(self, topic: str, partition: int, bounds: Bounds, records: Iterable[LogRecord]) -> None:
        """Write one file. `topic` has no prefix. `records` may run past `bounds` to complete a transaction."""
        path = self._directory / file_path(topic, partition)
        path.parent.mkdir(exist_ok=True)
        encoder = RecordEncoder(topic, self._lookup)
        next_offset = bounds.high_watermark
        with path.open("xb") as file:
            container = ContainerWriter(file, record_schema(topic))
            for count, record in enumerate(records):
                if count % _PROGRESS_EVERY == 0:
                    self._progress(partition, topic, count)
                container.append(encoder(record))
                next_offset = max(next_offset, record.offset + 1)
            written = container.end()
            file.flush()
            os.fsync(file.fileno())
        sync_to_disk(path.parent)
        self.written.append(
            ExportedFile(
                topic=topic,
                partition=partition,
                first_offset=bounds.earliest,
                next_offset=next_offset,
                records=written.records,
                size_bytes=written.size_bytes,
                sha256=written.sha256,
            )
        )


class _PartitionExport:
    def __init__(self, archive: Archive, number: int, asked: RequestedRange, files: _ExportWriters) -> None:
        self._archive = archive
        self._number = number
        self._asked = asked
        self._files = files
        self._history = archive.partition(number)
        self._facts = archive.facts
        self._begins_after: Checkpoint | None = None
        self._last: Checkpoint | None = None
        self._table_seq: int | None = None
        self.rules_version = 1

    @property
    def described(self) -> ExportedPartition:
        begins_after = None
        if self._begins_after is not None:
            begins_after = standing_of(self._begins_after)
        ends_at = None
        if self._last is not None and can_be_noted(self._last, self._facts):
            ends_at = head_of(self._last)
        return ExportedPartition(
            number=self._number,
            begins_after=begins_after,
            ends_at=ends_at,
            table_seq=self._table_seq,
        )

    def run(self) -> "_PartitionExport":
        to_the_end = self._asked.until_ms is None and self._asked.to_offset is None
        table = self._history.bounds(self._facts.table_topic)
        if to_the_end:
            self._files.write(EPOCH_TABLE, self._number, table, self._table(table))
        bounds = self._range()
        self._files.write(DECISIONS, self._number, bounds, self._decisions(bounds))
        if self._table_seq is not None and self._last is not None:
            read_to = table.high_watermark
            last_seq = self._last.seq
            if has_lost_its_end(self._history, self._facts.table_topic, read_to, self._table_seq, last_seq):
                # Store the seq that the table should have, so that verifying the export reports the loss.
                self._table_seq = last_seq
        for number, (topic, name) in enumerate(zip(self._facts.input_topics, INPUT_TOPICS, strict=True)):
            bounds = self._input_bounds(number, topic, to_the_end)
            self._files.write(name, self._number, bounds, self._history.read(topic, *bounds))
        return self

    def _table(self, bounds: Bounds) -> Iterator[LogRecord]:
        """Yield the epoch table's records, then set `_table_seq` from its checkpoint."""
        stands: bytes | None = None
        for record in self._history.read(self._facts.table_topic, *bounds):
            if record.key == CHECKPOINT_KEY:
                stands = record.value
            yield record
        with suppress(DecodeError):
            self._table_seq = OutputDecoder(self._archive.lookup).checkpoint(stands).seq

    def _range(self) -> Bounds:
        """Return the offsets to export, widened back to a transaction boundary, and set the start checkpoint."""
        asked = self._asked
        topic = self._facts.decisions_topic
        earliest, end = self._history.bounds(topic)
        start, stop = bounds_in(self._history, topic, TimeRange(asked.since_ms, asked.until_ms))
        start = min(end, max(start, asked.from_offset or 0))
        if asked.until_ms is None:
            stop = end
        if asked.to_offset is not None:
            stop = min(stop, asked.to_offset)
        before = self._last_checkpoint(earliest, start)
        if before is None:
            self._begins_after = self._last = self._archive.partitions[self._number].begins_after
            return Bounds(earliest, max(start, stop))
        if not can_be_noted(before[1], self._facts):
            raise LogError(
                f"{topic}[{self._number}]@{before[0]}: the checkpoint before the range is damaged, so the beginning of "
                "the range is unknown. Export the whole partition. `epochfence audit verify` shows more"
            )
        self._begins_after = self._last = before[1]
        return Bounds(before[0] + 1, max(start, stop))

    def _last_checkpoint(self, earliest: int, before: int) -> tuple[int, Checkpoint] | None:
        """Return (offset, checkpoint) for the last valid checkpoint before `end_offset`. Scans a growing window."""
        back = _LOOK_BACK
        while before > earliest:
            newest = None
            for run in decision_reader(self._archive, self._number).runs(Bounds(max(earliest, before - back), before)):
                last = run.decisions[-1]
                if run.counts and last.decision is not None and last.decision.checkpoint:
                    newest = (last.offset, last.decision.checkpoint)
            if newest is not None or before - back <= earliest:
                return newest
            back *= 8
        return None

    def _decisions(self, bounds: Bounds) -> Iterator[LogRecord]:
        """Yield every record of `decisions`, valid or not, while tracking `rules_version` and the end checkpoint."""
        head = None
        if self._begins_after is not None:
            head = Head(self._begins_after.seq, self._begins_after.chain.decisions)
        for logged, seals_a_run in decision_reader(self._archive, self._number).whole_transactions(bounds, head):
            if logged.decision is not None:
                self.rules_version = max(self.rules_version, logged.decision.rules_version)
                if seals_a_run:
                    self._last = logged.decision.checkpoint
            yield logged.record

    def _input_bounds(self, number: int, topic: str, to_the_end: bool) -> Bounds:
        """Return the input offsets that the exported decisions cover, plus any undecided ones if `is_open_ended`."""
        earliest, end = self._history.bounds(topic)
        first = earliest if self._begins_after is None else max(earliest, self._begins_after.inputs[number].next_offset)
        first = min(first, end)
        if not to_the_end:
            end = first if self._last is None else max(first, min(end, self._last.inputs[number].next_offset))
        return Bounds(first, end)
