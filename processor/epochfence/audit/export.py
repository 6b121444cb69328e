"""Implements `epochfence audit export`: copies a range of the log into Avro files that can be verified offline.

The processor reads events from the input topics, writes a numbered (`seq`) decision for each, and keeps the state of
every call in the epoch table. The last decision of each transaction carries a *checkpoint*: the input offsets consumed
so far, and a running hash. An export must begin and end at checkpoints to be verifiable:

    decisions, * has a checkpoint:   1  2* 3  4  5* 6  7* 8
    requested:                                4  5  6
    exported:                              3  4  5  6  7     with the inputs between checkpoints 2 and 7

`export` runs a `_PartitionExport` for each partition, which writes one file per topic. It then copies the schemas, and
writes the manifest last, so an interrupted export has none.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from epochfence import __version__
from epochfence.audit.archive import LogSource, create_decision_reader
from epochfence.audit.export_datums import RecordEncoder, build_record_schema
from epochfence.audit.export_files import ContainerWriter
from epochfence.audit.export_manifest import (
    ExportedFile,
    ExportedPartition,
    Manifest,
    RequestedRange,
    get_file_path,
    is_valid_checkpoint,
    to_manifest_checkpoint,
    to_manifest_head,
    write_manifest,
)
from epochfence.audit.time_ranges import TimeRange, fetch_offset_bounds
from epochfence.audit.verification.table import is_table_truncated
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import Bounds, LogRecord
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, INPUT_TOPICS, SCHEMAS, topic_name
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.seal import SealHead
from epochfence.protocol.vocabulary import RULES_VERSION
from epochfence.system.files import open_private, sync_to_disk
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, SchemaLookup
from epochfence.wire.errors import DecodeError

_INITIAL_LOOKBACK_OFFSETS = 256

ProgressCallback = Callable[[int, str, int], None]
"""Called periodically with (partition, topic without prefix, records written)."""
_PROGRESS_INTERVAL_RECORDS = 2_000


def export(
    log: LogSource,
    directory: Path,
    requested: RequestedRange | None = None,
    progress: ProgressCallback = lambda partition, topic, records: None,
    on_unknown_schema: Callable[[str], None] = lambda name: None,
) -> Manifest:
    """Export the log, or the requested part of it, into a new or empty directory.

    The range is widened to whole transactions. If it has an upper bound, the export omits undecided inputs and the
    epoch table, which reflects the end of the log.

    Raises UsageError if the directory is not empty or not writable, or the partition does not exist; ClusterError if
    the cluster is unreachable; LogError if records are deleted during the export or the checkpoint before the range is
    corrupt.
    """
    requested = requested or RequestedRange()
    if requested.partition is not None and requested.partition not in log.partitions:
        available = ", ".join(map(str, log.partitions))
        raise UsageError(f"there is no partition {requested.partition}: there are {available}")
    TimeRange(requested.since_ms, requested.until_ms).checked()
    partition_ids = list(log.partitions) if requested.partition is None else [requested.partition]
    input_topic_ids = dict(zip(INPUT_TOPICS, log.facts.input_topic_ids, strict=True))
    lookup = _RecordingSchemaLookup(log.lookup, on_unknown_schema)
    try:
        _create_empty_directory(directory)
        writer = _ExportFileWriter(directory, lookup, progress)
        partition_exports = [_PartitionExport(log, partition, requested, writer).run() for partition in partition_ids]
        history = log.partition(0)
        topic = topic_name(log.prefix, SCHEMAS)
        writer.write(SCHEMAS, 0, history.bounds(topic), history.read(topic, *history.bounds(topic)))
        manifest = Manifest(
            program_version=__version__,
            rules_version=max((exported.rules_version for exported in partition_exports), default=RULES_VERSION),
            prefix=log.prefix,
            partition_count=log.facts.partition_count,
            topic_ids={**input_topic_ids, DECISIONS: log.facts.decisions_topic_id},
            asked=requested,
            registry_schemas=lookup.registry_schemas,
            partitions=[exported.manifest_entry for exported in partition_exports],
            files=writer.files,
        )
        write_manifest(directory, manifest)
    except OSError as error:
        raise UsageError(f"cannot write {error.filename or directory}: {error.strerror}") from None
    return manifest


def _create_empty_directory(directory: Path) -> None:
    if directory.is_file():
        raise UsageError(f"{directory} is not a directory: specify a new or empty directory")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if any(directory.iterdir()):
        raise UsageError(f"{directory} is not empty: specify a new or empty directory")


class _RecordingSchemaLookup:
    """Records the schemas fetched from the registry, because an export must be readable without it."""

    def __init__(self, lookup: SchemaLookup, on_unknown: Callable[[str], None]) -> None:
        self._on_unknown = on_unknown
        self._lookup = lookup
        self.registry_schemas: dict[str, str] = {}

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        schema_json = self._lookup.by_fingerprint(fingerprint)
        if schema_json is None:
            self._on_unknown(f"fingerprint {fingerprint.hex()}")
        return schema_json

    def by_registry_id(self, schema_id: int) -> str | None:
        schema_json = self._lookup.by_registry_id(schema_id)
        if schema_json is None:
            self._on_unknown(f"registry id {schema_id}")
        else:
            self.registry_schemas[str(schema_id)] = schema_json
        return schema_json


class _ExportFileWriter:
    def __init__(self, directory: Path, lookup: SchemaLookup, progress: ProgressCallback) -> None:
        self._directory = directory
        self._lookup = lookup
        self._progress = progress
        self.files: list[ExportedFile] = []

    def write(self, topic: str, partition: int, bounds: Bounds, records: Iterable[LogRecord]) -> None:
        """Write one file. `topic` has no prefix. `records` may run past `bounds` to complete a transaction."""
        path = self._directory / get_file_path(topic, partition)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        encoder = RecordEncoder(topic, self._lookup)
        next_offset = bounds.high_watermark
        with open_private(path, exclusive=True) as file:
            container = ContainerWriter(file, build_record_schema(topic))
            for count, record in enumerate(records):
                if count % _PROGRESS_INTERVAL_RECORDS == 0:
                    self._progress(partition, topic, count)
                container.append(encoder(record))
                next_offset = max(next_offset, record.offset + 1)
            stats = container.finish()
            file.flush()
            os.fsync(file.fileno())
        sync_to_disk(path.parent)
        self.files.append(
            ExportedFile(
                topic=topic,
                partition=partition,
                first_offset=bounds.earliest,
                next_offset=next_offset,
                records=stats.records,
                size_bytes=stats.size_bytes,
                sha256=stats.sha256,
            )
        )


class _PartitionExport:
    """Exports one partition. `manifest_entry` and `rules_version` are valid after `run`."""

    def __init__(self, log: LogSource, partition: int, requested: RequestedRange, writer: _ExportFileWriter) -> None:
        self._log = log
        self._partition = partition
        self._requested = requested
        self._writer = writer
        self._history = log.partition(partition)
        self._layout = log.facts
        self._required_table_seq: int | None = None  # the manifest's `table_seq`
        self._start_checkpoint: Checkpoint | None = None  # just before the exported decisions
        self._end_checkpoint: Checkpoint | None = None  # advances as the writer consumes `_read_decisions`
        self.rules_version = 1  # the highest among the exported decisions

    @property
    def manifest_entry(self) -> ExportedPartition:
        start, end = self._start_checkpoint, self._end_checkpoint
        return ExportedPartition(
            number=self._partition,
            begins_after=None if start is None else to_manifest_checkpoint(start),
            ends_at=to_manifest_head(end) if end is not None and is_valid_checkpoint(end, self._layout) else None,
            table_seq=self._required_table_seq,
        )

    def run(self) -> "_PartitionExport":
        """Copy each topic before the one that it derives from.

        The processor may be appending meanwhile, so otherwise a file could refer to records that the export lacks.
        """
        is_open_ended = self._requested.until_ms is None and self._requested.to_offset is None
        table_bounds = self._history.bounds(self._layout.table_topic)
        if is_open_ended:
            self._writer.write(EPOCH_TABLE, self._partition, table_bounds, self._read_table(table_bounds))
        bounds, self._start_checkpoint = self._find_decision_range()
        self._end_checkpoint = self._start_checkpoint
        self._writer.write(DECISIONS, self._partition, bounds, self._read_decisions(bounds))
        self._record_table_truncation(table_bounds)
        self._export_inputs(is_open_ended)
        return self

    def _record_table_truncation(self, table_bounds: Bounds) -> None:
        """If the table has lost its newest records, make sure that verifying the export reports it.

        An exported table may be far behind the decisions just because it was read first, so the verifier only requires
        it to reach the manifest's `table_seq`. If the table in the log itself is too far behind, require the last seq.
        """
        if self._required_table_seq is None or self._end_checkpoint is None:
            return
        topic = self._layout.table_topic
        last_seq = self._end_checkpoint.seq
        if is_table_truncated(self._history, topic, table_bounds.high_watermark, self._required_table_seq, last_seq):
            self._required_table_seq = last_seq

    def _export_inputs(self, is_open_ended: bool) -> None:
        for topic_index, (topic, name) in enumerate(zip(self._layout.input_topics, INPUT_TOPICS, strict=True)):
            bounds = self._fetch_input_bounds(topic_index, topic, is_open_ended)
            self._writer.write(name, self._partition, bounds, self._history.read(topic, *bounds))

    def _read_table(self, bounds: Bounds) -> Iterator[LogRecord]:
        checkpoint_bytes: bytes | None = None
        for record in self._history.read(self._layout.table_topic, *bounds):
            if record.key == CHECKPOINT_KEY:
                checkpoint_bytes = record.value
            yield record
        with suppress(DecodeError):
            self._required_table_seq = OutputDecoder(self._log.lookup).decode_checkpoint(checkpoint_bytes).seq

    def _find_decision_range(self) -> tuple[Bounds, Checkpoint | None]:
        """Return the offsets to export, widened back to the start of a transaction, and the checkpoint before them."""
        requested = self._requested
        topic = self._layout.decisions_topic
        earliest, end = self._history.bounds(topic)
        start, stop = fetch_offset_bounds(self._history, topic, TimeRange(requested.since_ms, requested.until_ms))
        start = min(end, max(start, requested.from_offset or 0))
        if requested.until_ms is None:
            stop = end
        if requested.to_offset is not None:
            stop = min(stop, requested.to_offset)
        preceding = self._find_checkpoint_before(earliest, start)
        if preceding is None:
            # `begins_after` is None unless the source itself lacks the beginning of the log, e.g. after archiving.
            return Bounds(earliest, max(start, stop)), self._log.partitions[self._partition].begins_after
        offset, checkpoint = preceding
        if not is_valid_checkpoint(checkpoint, self._layout):
            raise LogError(
                f"{topic}[{self._partition}]@{offset}: the checkpoint before the range is damaged, so the beginning of "
                "the range is unknown. Export the whole partition. `epochfence audit verify` shows more"
            )
        return Bounds(offset + 1, max(start, stop)), checkpoint

    def _find_checkpoint_before(self, earliest: int, end_offset: int) -> tuple[int, Checkpoint] | None:
        """Return (offset, checkpoint) for the end of the last complete transaction before `end_offset`.

        A topic can only be read forwards, so scan a growing window that ends there.
        """
        lookback = _INITIAL_LOOKBACK_OFFSETS
        while end_offset > earliest:
            newest = None
            reader = create_decision_reader(self._log, self._partition)
            for transaction in reader.read_runs(Bounds(max(earliest, end_offset - lookback), end_offset)):
                last = transaction.decisions[-1]
                if transaction.is_sealed and last.decision is not None and last.decision.checkpoint:
                    newest = (last.offset, last.decision.checkpoint)
            if newest is not None or end_offset - lookback <= earliest:
                return newest
            lookback *= 8
        return None

    def _read_decisions(self, bounds: Bounds) -> Iterator[LogRecord]:
        """Yield the records in `bounds`, and any more that complete the last transaction.

        Invalid records are included, so that an audit of the export finds them too.
        """
        chain_start = None
        if self._start_checkpoint is not None:
            chain_start = SealHead(self._start_checkpoint.seq, self._start_checkpoint.chain.decisions)
        reader = create_decision_reader(self._log, self._partition)
        for logged, ends_transaction in reader.read_complete_transactions(bounds, chain_start):
            if logged.decision is not None:
                self.rules_version = max(self.rules_version, logged.decision.rules_version)
                if ends_transaction:
                    self._end_checkpoint = logged.decision.checkpoint
            yield logged.record

    def _fetch_input_bounds(self, topic_index: int, topic: str, is_open_ended: bool) -> Bounds:
        """Return the input offsets that the exported decisions cover, plus any undecided ones if `is_open_ended`."""
        first, end = self._history.bounds(topic)
        if self._start_checkpoint is not None:
            first = max(first, self._start_checkpoint.inputs[topic_index].next_offset)
        first = min(first, end)
        if is_open_ended:
            return Bounds(first, end)
        decided_end = first if self._end_checkpoint is None else self._end_checkpoint.inputs[topic_index].next_offset
        return Bounds(first, max(first, min(end, decided_end)))
