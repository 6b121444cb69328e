"""`epochfence compact`: upgrade a SQLite log to the current format and minimize its size.

Each step is a transaction that leaves a valid log, so the command can be killed at any time and run again.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from epochfence.engine.file.table import parse_input_ends, parse_table_row
from epochfence.errors import UsageError
from epochfence.log.file.database import LogFile, translate_file_errors
from epochfence.log.file.file_system_checks import validate_log_path
from epochfence.log.file.history import FileSchemaLookup
from epochfence.log.file.processor_launcher import fetch_processor_pid
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.wire.codec import OutputDecoder

_PACKS_PER_TRANSACTION = 32
_ROWS_PER_TRANSACTION = 200


class FileSizes(NamedTuple):
    """The file size in bytes, before and after compaction."""

    before: int
    after: int


@contextmanager
def exclusive_access(path: Path) -> Iterator[None]:
    """Hold the processor's lock on the log. Raises UsageError if it is taken, or if `path` cannot hold a log."""
    validate_log_path(path)
    with translate_file_errors(path):
        lock = ProcessorLock.try_acquire(path)
    if lock is None:
        pid = fetch_processor_pid(path)
        holder = "another command" if pid is None else f"a processor (process {pid})"
        raise UsageError(f"{path} is locked by {holder}: stop the programs that use it, wait five seconds, then retry")
    try:
        yield
    finally:
        lock.release()


def compact(path: Path, prefix: str | None = None, progress: Callable[[str], None] = lambda message: None) -> FileSizes:
    """Pack the log's records into compressed batches, then vacuum the file.

    Raises UsageError if the log is missing or in use, and propagates LogFile's errors.
    """
    # Open read-only first: opening for writing would create a missing file.
    LogFile(path, prefix=prefix).close()
    decoder = OutputDecoder(FileSchemaLookup(path))
    parse_ends = partial(parse_input_ends, decoder)
    with exclusive_access(path), LogFile(path, writable=True, prefix=prefix) as log:
        size_before = log.size_bytes
        with log.transaction():
            log.upgrade()
        for partition in range(log.topic_metadata.partition_count):
            progress(f"partition {partition}: its table")
            _compact_table(log, partition, decoder)
            progress(f"partition {partition}: its records")
            has_more = True
            while has_more:
                with log.transaction():
                    # `pack` compresses one batch, and returns False if too few records are left.
                    has_more = all(log.pack(partition, parse_ends) for _ in range(_PACKS_PER_TRANSACTION))
        progress("writing the file again")
        log.vacuum()
        return FileSizes(size_before, log.size_bytes)


def _compact_table(log: LogFile, partition: int, decoder: OutputDecoder) -> None:
    start = 0
    while rows := list(log.read_table(partition, start, _ROWS_PER_TRANSACTION)):
        with log.transaction():
            log.deduplicate_table(partition, [parse_table_row(key, value, decoder) for _, _, key, value in rows])
        start = rows[-1][0] + 1  # after the last row's offset
