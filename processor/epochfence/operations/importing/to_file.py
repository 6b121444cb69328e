"""`epochfence import` for SQLite. The log is built under a temporary name and renamed, so the import is atomic."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import cast

from epochfence.audit.backups.scratch import ScratchDirectory, translate_scratch_errors
from epochfence.engine.file.table import parse_input_ends, parse_table_row
from epochfence.errors import LogError, UsageError
from epochfence.log.file.database import SCHEMAS, TOPICS, LogFile, translate_file_errors
from epochfence.log.file.file_system_checks import validate_log_path
from epochfence.log.file.history import REGISTRY_KEY_PREFIX
from epochfence.log.file.packs import Row
from epochfence.log.file.paths import to_import_path
from epochfence.log.file.records import MAX_OFFSET
from epochfence.log.interface import LogRecord, TopicLayout
from epochfence.log.topics import DECISIONS, EPOCH_TABLE, INPUT_TOPICS
from epochfence.operations.compaction import exclusive_access
from epochfence.operations.importing.partition_records import PartitionRecords
from epochfence.operations.importing.source import ImportSource
from epochfence.operations.importing.workers import ProgressCallback
from epochfence.protocol.decisions import Checkpoint
from epochfence.system.clock import wall_clock_ms
from epochfence.system.files import create_private, sync_to_disk
from epochfence.wire.codec import OutputDecoder

_BATCH_RECORDS = 5_000
_BATCH_BYTES = 8 << 20
_SIDECAR_SUFFIXES = ("-wal", "-shm", "-journal")


def require_empty_log(path: Path) -> None:
    """Raise UsageError if `path` holds a log with records. A missing file is fine."""
    if path.exists() and path.stat().st_size:
        with LogFile(path) as log:
            partitions = range(log.topic_metadata.partition_count)
            if any(log.end_offset(topic, partition) for topic in TOPICS for partition in partitions):
                raise UsageError(
                    f"the log {path} is not empty: specify a new file with --log file:PATH. Nothing was written"
                )


def require_unpruned(cuts: Mapping[int, Checkpoint]) -> None:
    if cuts:
        raise UsageError(
            "this backup begins at an archive's cut, and a file log cannot: restore it to Kafka. To read it, use "
            "`epochfence audit` with --from. Nothing was written"
        )


@contextmanager
def reserve_path(path: Path) -> Iterator[None]:
    """Keep programs from creating a log at `path`, also after a kill. A refusal that wrote nothing frees the path."""
    validate_log_path(path)
    temp_path = to_import_path(path)
    with translate_file_errors(path):
        is_first_attempt = create_private(temp_path)
    try:
        yield
    except (UsageError, LogError):
        if is_first_attempt and temp_path.exists() and not temp_path.stat().st_size:
            temp_path.unlink()
        raise


def import_to_file(source: ImportSource, path: Path) -> None:
    """Write the export to `path`. Raises UsageError if that log is in use or not empty, and LogFile's errors."""
    require_unpruned(source.cuts)
    temp_path = to_import_path(path)
    with exclusive_access(path), translate_file_errors(path):
        require_empty_log(path)
        _require_no_wal(path)
        # Remove the leftovers of an interrupted import.
        for suffix in _SIDECAR_SUFFIXES:
            temp_path.with_name(temp_path.name + suffix).unlink(missing_ok=True)
        if not create_private(temp_path):
            temp_path.write_bytes(b"")
        partition_count = source.topic_metadata.partition_count
        with LogFile(temp_path, writable=True, prefix=source.manifest.prefix, partitions=partition_count) as log:
            _write_schemas(source, log)
            _write_partitions(source, log)
            log.vacuum()
        _require_no_wal(temp_path)
        _require_no_wal(path)
        temp_path.replace(path)
        sync_to_disk(path.parent)


def _require_no_wal(path: Path) -> None:
    """Reject a leftover write-ahead log, which SQLite would apply to the new file."""
    if path.with_name(f"{path.name}-wal").exists():
        raise UsageError(
            f"{path}-wal exists: a program has this log open, or its main file is lost. Specify a new file with --log "
            "file:PATH"
        )


def _write_schemas(source: ImportSource, log: LogFile) -> None:
    existing = {key for _, _, key, _ in log.read_rows(SCHEMAS, partition=0, start=0, end=MAX_OFFSET)}
    schemas = source.read_schemas(log.topic_metadata)
    missing = [(key, schema) for key, schema in schemas.items() if key not in existing]
    for name, text in source.manifest.registry_schemas.items():
        missing.append((REGISTRY_KEY_PREFIX + name.encode(), text.encode()))
    with log.transaction():
        rows = [(offset, wall_clock_ms(), key, schema) for offset, (key, schema) in enumerate(missing, len(existing))]
        log.append(SCHEMAS, 0, rows)


def _write_partitions(source: ImportSource, log: LogFile) -> None:
    """A file has one writer. So each worker writes and compresses its partition in a file of its own."""
    if source.workers.count == 1:
        for records in source.partitions:
            _write_partition(log, log.topic_metadata, records, source.report_progress)
        return
    with translate_scratch_errors():
        scratch = ScratchDirectory()
    with closing(scratch):
        paths = source.workers.map(partial(_write_own_file, scratch.path, log.topic_metadata), source.partitions)
        for partition, path in enumerate(paths):
            source.report_progress(f"partition {partition}: copying")
            log.copy_partition(path, partition)
            path.unlink()


def _write_own_file(folder: Path, target: TopicLayout, records: PartitionRecords, progress: ProgressCallback) -> Path:
    path = folder / f"partition-{records.number}"
    with LogFile(path, writable=True, prefix=records.export.prefix, partitions=target.partition_count) as log:
        _write_partition(log, target, records, progress)
    return path


def _write_partition(log: LogFile, target: TopicLayout, records: PartitionRecords, progress: ProgressCallback) -> None:
    """Decisions come last, because they are packed (compressed) with their events, which the table's rows look up."""
    partition, decoder = records.number, OutputDecoder(records.export.lookup)
    for topic in (*INPUT_TOPICS, EPOCH_TABLE, DECISIONS):
        for batch in _iter_batches(records.read(topic, target, progress)):
            with log.transaction():
                if topic == EPOCH_TABLE:
                    _write_table_rows(log, partition, batch, decoder)
                else:
                    log.append(topic, partition, cast(list[Row], batch))
                while topic == DECISIONS and log.pack(partition, partial(parse_input_ends, decoder)):
                    pass


def _write_table_rows(log: LogFile, partition: int, batch: list[LogRecord], decoder: OutputDecoder) -> None:
    for timestamp_ms, records in groupby(batch, attrgetter("timestamp_ms")):
        latest: dict[bytes, bytes | None] = {}
        for _, _, key, value in records:
            latest.pop(key or b"", None)  # so that the rows are ordered by their last write
            latest[key or b""] = value
        rows = [parse_table_row(key, value, decoder) for key, value in latest.items() if value is not None]
        deleted_keys = [key for key, value in latest.items() if value is None]
        log.write_table(partition, timestamp_ms, rows, deleted_keys)


def _iter_batches(records: Iterable[LogRecord]) -> Iterator[list[LogRecord]]:
    batch = []
    size_bytes = 0
    for record in records:
        batch.append(record)
        size_bytes += len(record.value or b"")
        if len(batch) >= _BATCH_RECORDS or size_bytes >= _BATCH_BYTES:
            yield batch
            batch = []
            size_bytes = 0
    if batch:
        yield batch
