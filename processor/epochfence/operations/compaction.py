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
from epochfence.log.file.processor_lock import ProcessorLock
from epochfence.log.file.starting import fetch_processor_pid
from epochfence.wire.codec import OutputDecoder

_ROUNDS_AT_ONCE = 32
_ROWS_AT_ONCE = 200


class Sizes(NamedTuple):
    """The file size in bytes, before and after compaction."""

    before: int
    after: int


@contextmanager
def alone_with(path: Path) -> Iterator[None]:
    """Hold the processor's lock on the log. Raises UsageError if it is taken, or if `path` cannot hold a log."""
    validate_log_path(path)
    with translate_file_errors(path):
        lock = ProcessorLock.try_acquire(path)
    if lock is None:
        process = fetch_processor_pid(path)
        holder = "another command works on" if process is None else f"a processor (process {process}) decides on"
        raise UsageError(f"{holder} {path}: end the programs that use it first, and wait five seconds")
    try:
        yield
    finally:
        lock.release()


def compact(path: Path, prefix: str | None = None, progress: Callable[[str], None] = lambda words: None) -> Sizes:
    """Pack the log's records into compressed batches, then vacuum the file.

    Raises UsageError if the log is missing or in use, and propagates LogFile's errors.
    """
    # Open read-only first: opening for writing would create a missing file.
    LogFile(path, prefix=prefix).close()
    decoder = OutputDecoder(FileSchemaLookup(path))
    with alone_with(path), LogFile(path, writable=True, prefix=prefix) as log:
        before = log.size_bytes
        with log.transaction():
            log.upgrade()
        for number in range(log.topic_metadata.partition_count):
            progress(f"partition {number}: its table")
            _shorten_table(log, number, decoder)
            progress(f"partition {number}: its records")
            has_more = True
            while has_more:
                with log.transaction():
                    has_more = all(log.pack(number, partial(parse_input_ends, decoder)) for _ in range(_ROUNDS_AT_ONCE))
        progress("writing the file again")
        log.vacuum()
        return Sizes(before, log.size_bytes)


def _shorten_table(log: LogFile, number: int, decoder: OutputDecoder) -> None:
    start = 0
    while rows := list(log.read_table(number, start, _ROWS_AT_ONCE)):
        with log.transaction():
            log.deduplicate_table(number, [parse_table_row(key, value, decoder) for _, _, key, value in rows])
        start = rows[-1][0] + 1
