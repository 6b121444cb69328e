"""`epochfence import` for SQLite. The log is built under a temporary name and renamed, so the import is atomic."""

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import cast

from epochfence.engine.file.table import parse_input_ends, parse_table_row
from epochfence.errors import UsageError
from epochfence.log.file.database import SCHEMAS, TOPICS, LogFile, Row, translate_file_errors
from epochfence.log.file.history import REGISTRY_KEY_PREFIX
from epochfence.log.file.records import MAX_OFFSET, PACKED_TOPICS
from epochfence.log.interface import LogRecord
from epochfence.log.topics import DECISIONS, EPOCH_TABLE
from epochfence.operations.compaction import alone_with
from epochfence.operations.import_source import ImportSource
from epochfence.system.clock import wall_clock_ms
from epochfence.system.files import sync_to_disk

_BATCH_RECORDS = 5_000
_BATCH_BYTES = 8 << 20
_SIDE_FILES = ("-wal", "-shm", "-journal")


def refuse_used_file(path: Path) -> None:
    """Raise UsageError if `path` holds a log with records. A missing file is fine."""
    if path.exists() and path.stat().st_size:
        with LogFile(path) as log:
            numbers = range(log.topic_metadata.partition_count)
            if any(log.end_offset(topic, number) for topic in TOPICS for number in numbers):
                raise UsageError(f"the log {path} is not empty: name a new file. Nothing was written")


def import_to_file(source: ImportSource, path: Path) -> None:
    """Write the export to `path`. Raises UsageError if that log is in use or not empty, and LogFile's errors."""
    unfinished = path.with_name(f"{path.name}-importing")
    with alone_with(path), translate_file_errors(path):
        refuse_used_file(path)
        _refuse_side_files(path)
        # Remove the leftovers of an interrupted import.
        for ending in ("", *_SIDE_FILES):
            unfinished.with_name(unfinished.name + ending).unlink(missing_ok=True)
        count = source.facts.partition_count
        with LogFile(unfinished, writable=True, prefix=source.manifest.prefix, partitions=count) as log:
            _write_schemas(source, log)
            for number in range(count):
                _write_partition(source, log, number)
            log.vacuum()
        _refuse_side_files(unfinished)
        _refuse_side_files(path)
        unfinished.replace(path)
        sync_to_disk(path.parent)


def _refuse_side_files(path: Path) -> None:
    """Reject a leftover write-ahead log, which SQLite would apply to the new file."""
    if path.with_name(f"{path.name}-wal").exists():
        raise UsageError(f"{path}-wal exists: a program has this log open, or its main file is lost. Name a new file")


def _write_schemas(source: ImportSource, log: LogFile) -> None:
    there = {key for _, _, key, _ in log.read_rows(SCHEMAS, 0, 0, MAX_OFFSET)}
    missing = [pair for pair in source.schemas().items() if pair[0] not in there]
    missing += [
        (REGISTRY_KEY_PREFIX + name.encode(), text.encode()) for name, text in source.manifest.registry_schemas.items()
    ]
    with log.transaction():
        log.append(SCHEMAS, 0, [(offset, wall_clock_ms(), *pair) for offset, pair in enumerate(missing, len(there))])


def _write_partition(source: ImportSource, log: LogFile, number: int) -> None:
    """Write a partition's events and decisions, pack (compress) the old ones, then write its epoch table."""
    # Decisions come last, because packing them also packs their events.
    for topic in PACKED_TOPICS:
        for batch in _batches(source.records(topic, number, log.topic_metadata)):
            with log.transaction():
                log.append(topic, number, cast(list[Row], batch))
                while topic == DECISIONS and log.pack(number, partial(parse_input_ends, source.decoder)):
                    pass
    for batch in _batches(source.records(EPOCH_TABLE, number, log.topic_metadata)):
        with log.transaction():
            for timestamp_ms, records in groupby(batch, attrgetter("timestamp_ms")):
                newest: dict[bytes, bytes | None] = {}
                for _, _, key, value in records:
                    newest.pop(key or b"", None)
                    newest[key or b""] = value
                rows = [
                    parse_table_row(key, value, source.decoder) for key, value in newest.items() if value is not None
                ]
                log.write_table(number, timestamp_ms, rows, [key for key, value in newest.items() if value is None])


def _batches(records: Iterable[LogRecord]) -> Iterator[list[LogRecord]]:
    batch = []
    size = 0
    for record in records:
        batch.append(record)
        size += len(record.value or b"")
        if len(batch) >= _BATCH_RECORDS or size >= _BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch
