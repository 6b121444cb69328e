"""Store the log's topics in a SQLite file. All of its SQL is here and in records.py.

Each topic-partition is a table, such as `tool-calls-0`, with the columns offset, timestamp, key and value. There are no
transaction markers, so a decision's offset is its sequence number minus 1. Only the processor writes; WAL mode lets
other processes read concurrently.

- `epoch-table` holds the latest state of each call, like a compacted topic: an update moves the row to a new offset.
  Its extra columns are `closed_at_ms`, `is_late` and `loan`. The last is a back-reference that replaces a closed call's
  arguments with their position in its ToolCall event.
- Older records of the other topics are compressed in batches, called *packs*.
- Archiving advances a partition's start offset, but *retains* earlier records that `epoch-table` still needs.

Format 1 (release 0.2.0) has no packs or back-references. The processor upgrades it unless pinned to rules version 2.
"""

import base64
import errno
import os
import resource
import sqlite3
import struct
import time
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.compat.log.file_format_1 import migrate_format_1
from epochfence.errors import ClusterError, EpochfenceError, LogError, UsageError
from epochfence.log.file.packs import Loan
from epochfence.log.file.packs import Row as Row
from epochfence.log.file.processor_lock import LOCK_ENDING
from epochfence.log.file.records import ALL, PACKS_FORMAT, InputEnds, Records
from epochfence.log.file.sqlite_fork_lock import sqlite_use
from epochfence.log.file.sqlite_side_files import SideFiles, has_unsaved_user
from epochfence.log.interface import TopicFacts
from epochfence.system.clock import wall_clock_ms
from epochfence.system.files import sync_to_disk
from epochfence.wire.data_files import earlier_schema_names, schema_names, schema_text
from epochfence.wire.fingerprint import schema_key
from epochfence.wire.schemas import INPUT_TOPICS

PARTITIONS = 4
"""Matches topics/*.yaml, so that the log can be moved to Kafka."""
TOPICS = (*INPUT_TOPICS, "decisions", "epoch-table")
SCHEMAS = "schemas"
_APPLICATION = 0x65706F63
"""ASCII `epoc`, stored in the SQLite header."""
FORMAT = PACKS_FORMAT
"""The format of a new file."""
_BUSY_S = 10.0
_READERS_MS = 100
"""Short, because the processor is stalled while it waits for readers."""
_WAL_PAGES = 4_000
"""WAL size, in 4 KiB pages, that triggers a SQLite checkpoint. Each checkpoint costs two extra syncs."""
_TOO_MANY_OPEN = (errno.EMFILE, errno.ENFILE)
_MOST_AT_ONCE = 100
"""Small, because a fetch blocks fork() and a row can be a megabyte."""
_CALLS = INPUT_TOPICS.index("tool-calls")
_FREE_AT_ONCE = 2_000
_LOAN_FROM_BYTES = 48


class TableRow(NamedTuple):
    """A row of `epoch-table`. Checkpoints and undecodable records set only the key and value."""

    key: bytes
    value: bytes
    closed_at_ms: int | None = None
    is_late: bool = False
    """Whether the effect of this closed call may still exist."""
    opened_with: tuple[int, bytes] | None = None
    """For a closed call: (offset of its ToolCall, the argument bytes that this row repeats)."""


class LogFile:
    """A connection to a log file. Not thread-safe.

    With `writable`, a missing file is created from `prefix`, `format` and `partitions`; otherwise it must exist. Raises
    UsageError if the file is not a log, LogError if it is corrupt, and ClusterError if the disk fails.
    """

    def __init__(
        self,
        path: Path,
        *,
        writable: bool = False,
        prefix: str | None = None,
        format: int = FORMAT,
        partitions: int | None = None,
    ) -> None:
        self.path = path
        with sqlite_use, errors_named(path):
            if writable:
                _make_private(path)
                _wait_until_saved(path)
            elif not path.exists():
                raise UsageError(f"there is no log at {path}: a client or `epochfence run` creates it")
            self._db = _open(path, writable)
            self._records = Records(self._db)
            self._side_files: SideFiles | None = None
            try:
                self._refuse_other_files()
                if writable:
                    self._create(prefix or "", format, partitions or PARTITIONS)
                    self._side_files = SideFiles(self._db, path, LOCK_ENDING)
                self._read_facts()
                if prefix is not None and self.prefix != prefix:
                    raise UsageError(
                        f"{path} has topics with the prefix {self.prefix!r}, and topic_prefix is {prefix!r}: name "
                        "another file, or that prefix"
                    )
            except BaseException:
                self._db.close()
                raise

    def __enter__(self) -> "LogFile":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. The last one to close checkpoints the WAL and deletes `-wal` and `-shm`."""
        with sqlite_use:
            (self._side_files or self._db).close()

    # ---- opening ----------------------------------------------------------------------------------------------------

    def _refuse_other_files(self) -> None:
        application = self._query_value("PRAGMA application_id")
        version = self._query_value("PRAGMA user_version")
        if application == 0 and version == 0 and self._query_value("SELECT count(*) FROM sqlite_master") == 0:
            return  # new, or its creation was interrupted
        if application != _APPLICATION:
            raise UsageError(f"{self.path} is a database of another program: name another file")
        if version > FORMAT:
            raise UsageError(f"{self.path} was written by a newer epochfence: use that version")

    def _create(self, prefix: str, format: int, partitions: int) -> None:
        """Configure commits to survive a power loss, and create any missing tables and Avro schemas."""
        if self._query_value("PRAGMA page_count") == 0:
            self._db.execute("PRAGMA auto_vacuum = INCREMENTAL")  # so that free pages can leave the file
        # Unlike FULL, EXTRA also syncs the directory. Otherwise a power loss could resurrect a new file's rollback
        # journal, and SQLite would roll back the entire file.
        self._db.execute("PRAGMA synchronous = EXTRA")
        if self._query_value("PRAGMA journal_mode = WAL") != "wal":
            raise UsageError(
                f"{self.path}: the file system has no shared memory, which the log needs: name another file"
            )
        self._db.execute("PRAGMA fullfsync = ON")  # on macOS a plain fsync does not reach the disk
        self._db.execute(f"PRAGMA wal_autocheckpoint = {_WAL_PAGES}")
        self._db.execute(f"PRAGMA journal_size_limit = {4 * _WAL_PAGES * 4096}")
        with self.transaction():
            if self._query_value("PRAGMA application_id") == 0:
                self._create_tables(prefix, partitions)
                if format > 1:
                    self.upgrade()
            self._write_schemas()

    def _write_schemas(self) -> None:
        """Store this release's Avro schemas, so that older readers can decode its records."""
        texts = [schema_text(name) for name in (*schema_names(), *earlier_schema_names())]
        written = sha256("".join(texts).encode()).hexdigest()
        # Skip if unchanged, since each fingerprint takes a millisecond to compute.
        if self.note("schemas of", written) == written:
            return
        there = {key for _, _, key, _ in self.rows(SCHEMAS, 0, 0, ALL)}
        by_key = {schema_key(text).encode(): text.encode() for text in texts}
        missing = [(key, text) for key, text in by_key.items() if key not in there]
        self.append(SCHEMAS, 0, [(len(there) + i, wall_clock_ms(), *pair) for i, pair in enumerate(missing)])

    def _create_tables(self, prefix: str, partitions: int) -> None:
        """Create a table for each partition of each topic, and mark the file as a log of format 1."""
        execute = self._db.execute
        execute("CREATE TABLE about (name TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID")
        execute("INSERT INTO about VALUES ('topic prefix', ?)", (prefix,))
        execute("CREATE TABLE topics (name TEXT PRIMARY KEY, id TEXT, partitions INTEGER) WITHOUT ROWID")
        for topic in (*TOPICS, SCHEMAS):
            count = 1 if topic == SCHEMAS else partitions
            execute("INSERT INTO topics VALUES (?, ?, ?)", (topic, _new_id(), count))
            for number in range(count):
                table = f'"{topic}-{number}"'
                columns = '"offset" INTEGER PRIMARY KEY, timestamp_ms INTEGER NOT NULL, "key" BLOB, value BLOB'
                if topic != "epoch-table":
                    execute(f"CREATE TABLE {table} ({columns})")
                    continue
                execute(f"CREATE TABLE {table} ({columns}, closed_at_ms INTEGER, is_late INTEGER NOT NULL)")
                execute(f'CREATE UNIQUE INDEX "newest-{number}" ON {table} ("key")')
                execute(f'CREATE INDEX "closed-{number}" ON {table} (closed_at_ms)')
                execute(f'CREATE INDEX "late-{number}" ON {table} (is_late) WHERE is_late')
        execute(f"PRAGMA application_id = {_APPLICATION}")
        execute("PRAGMA user_version = 1")

    @property
    def format(self) -> int:
        return int(self._query_value("PRAGMA user_version"))

    def upgrade(self) -> None:
        """Migrate the tables from format 1 to format 2 in the open transaction, without packing any records."""
        if self.format >= FORMAT:
            return
        partitions = self._query_value("SELECT partitions FROM topics WHERE name = 'decisions'")
        migrate_format_1(self._db, self._records, partitions)
        self._db.execute(f"PRAGMA user_version = {FORMAT}")

    def _read_facts(self) -> None:
        if self._query_value("PRAGMA application_id") == 0:
            raise UsageError(f"{self.path} holds no log yet")
        self.prefix: str = self._query_value("SELECT value FROM about WHERE name = 'topic prefix'")
        ids = dict(self._db.execute("SELECT name, id FROM topics"))
        self.facts = TopicFacts(
            tuple(self.prefix + topic for topic in INPUT_TOPICS),
            tuple(ids[topic] for topic in INPUT_TOPICS),
            f"{self.prefix}decisions",
            ids["decisions"],
            f"{self.prefix}epoch-table",
            self._query_value("SELECT partitions FROM topics WHERE name = 'decisions'"),
        )

    def note(self, name: str, value: str) -> str | None:
        """Store a metadata value and return the previous one."""
        before = self.noted(name)
        if before != value:
            self._db.execute("INSERT OR REPLACE INTO about VALUES (?, ?)", (name, value))
        return before

    def noted(self, name: str) -> str | None:
        selected = self._query_rows("SELECT value FROM about WHERE name = ?", name)
        if not selected:
            return None
        return str(selected[0][0])

    def _query_value(self, statement: str, *values: object) -> Any:
        with sqlite_use:
            return self._db.execute(statement, values).fetchone()[0]

    def _query_rows(self, statement: str, *values: object) -> list[Any]:
        with sqlite_use:
            return self._db.execute(statement, values).fetchall()

    def _stream_rows(self, statement: str, *values: object) -> Iterator[Any]:
        """Yield a query's rows from one consistent snapshot, releasing the fork lock between batches."""
        with sqlite_use:
            cursor = self._db.execute(statement, values)
        while True:
            with sqlite_use:
                batch = cursor.fetchmany(_MOST_AT_ONCE)
            if not batch:
                return
            yield from batch

    # ---- writing ----------------------------------------------------------------------------------------------------

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the block in a write transaction that is durable on exit."""
        with sqlite_use, errors_named(self.path):
            self._db.execute("BEGIN IMMEDIATE")
            try:
                # Check under the write lock, so that no other processor can start before the commit.
                self.require_side_files()
                yield
                self._db.execute("COMMIT")
            except BaseException:
                self._records.roll_back()
                if self._db.in_transaction:  # SQLite has already ended it if the disk is full
                    self._db.execute("ROLLBACK")
                raise

    def require_side_files(self) -> None:
        """If `-lock`, `-wal` or `-shm` was deleted, checkpoint the WAL to save its commits, and raise DiskError."""
        if self._side_files is not None and (deleted := self._side_files.deleted()) is not None:
            with sqlite_use, suppress(sqlite3.Error):  # `close` retries
                self._db.rollback()
                self._side_files.save()
            raise DiskError(f"{deleted} was deleted while the log was in use. Leave the files beside a log alone")

    def sync(self) -> None:
        """Make all visible records durable. Raises DiskError on failure.

        If a process is killed between writing a commit and syncing it, its successor can read that commit while it is
        still only in the page cache.
        """
        try:
            for path in (self.path.with_name(f"{self.path.name}-wal"), self.path.parent):
                with suppress(FileNotFoundError):
                    sync_to_disk(path)
        except OSError as error:
            if error.errno in _TOO_MANY_OPEN:
                raise _too_many_open(self.path) from None
            raise DiskError(f"the disk of {self.path} fails ({error.strerror}): see the system's log") from None

    def append(self, topic: str, number: int, rows: Iterable[Row]) -> None:
        """Write records of any topic but `epoch-table`."""
        self._db.executemany(f'INSERT INTO "{topic}-{number}" VALUES (?, ?, ?, ?)', rows)

    def write_table(self, number: int, timestamp_ms: int, rows: Iterable[TableRow], gone: list[bytes]) -> None:
        """Delete `deleted_keys` from `epoch-table`, then upsert `rows` in order, each at a new offset."""
        table = f'"epoch-table-{number}"'
        if gone:
            self._db.executemany(f'DELETE FROM {table} WHERE "key" = ?', ((key,) for key in gone))
        has_loans = self._records.has_packs
        stored = [(timestamp_ms, *(self._with_loan(number, row) if has_loans else row[:4])) for row in rows]
        end = f'SELECT ifnull(max("offset") + 1, 0) FROM {table}'
        self._db.executemany(
            f"INSERT OR REPLACE INTO {table} VALUES (({end}), ?, ?, ?, ?, ?{', ?' * has_loans})", stored
        )

    def _with_loan(self, number: int, row: TableRow) -> tuple[bytes, bytes, int | None, bool, bytes | None]:
        """Return the row's column values, replacing long arguments with a back-reference to the ToolCall."""
        if row.opened_with is not None and len(row.opened_with[1]) >= _LOAN_FROM_BYTES:
            offset, arguments = row.opened_with
            start = (self._records.value_at(INPUT_TOPICS[_CALLS], number, offset) or b"").find(arguments)
            loan = Loan(_CALLS, offset, start, len(arguments), row.value.find(arguments))
            if min(loan.start, loan.at) >= 0:
                return row.key, loan.cut(row.value), row.closed_at_ms, row.is_late, loan.to_bytes()
        return row.key, row.value, row.closed_at_ms, row.is_late, None

    def shorten_table(self, number: int, rows: Iterable[TableRow]) -> None:
        """Rewrite existing rows to use back-references, preserving their offsets and timestamps."""
        stored = [self._with_loan(number, row) for row in rows]
        self._db.executemany(
            f'UPDATE "epoch-table-{number}" SET value = ?, loan = ? WHERE "key" = ? AND loan IS NULL',
            ((value, loan, key) for key, value, _, _, loan in stored if loan is not None),
        )

    def pack(self, number: int, input_ends: InputEnds) -> bool:
        """Compress one batch of the oldest unpacked records. Return False if there are too few."""
        return self._records.pack(number, input_ends)

    def write_anew(self) -> bool:
        """Rebuild the file without free pages, and return the result of `truncate_wal`.

        Must run outside a transaction, and needs disk space for two more copies of the file.
        """
        self.require_side_files()
        with sqlite_use, errors_named(self.path):
            self._db.execute("PRAGMA auto_vacuum = INCREMENTAL")
            self._db.execute("VACUUM")
        return self.empty_wal()

    def empty_wal(self) -> bool:
        """Checkpoint and truncate the WAL. Return False if a reader blocked it."""
        with sqlite_use, errors_named(self.path):
            self._db.execute(f"PRAGMA busy_timeout = {_READERS_MS}")
            try:
                return not self._query_value("PRAGMA wal_checkpoint(TRUNCATE)")
            finally:
                self._db.execute(f"PRAGMA busy_timeout = {int(_BUSY_S * 1000)}")

    # ---- archiving --------------------------------------------------------------------------------------------------

    def drop(self, number: int, ends: Mapping[str, int], is_needed: Callable[[str, Row], bool]) -> None:
        """Advance each topic's start offset to `ends[topic]`, deleting earlier records unless `is_needed`."""
        self._records.drop(number, ends, is_needed)

    def delete_kept(self, topic: str, number: int, offsets: Iterable[int]) -> None:
        """Delete records that `drop_before` retained."""
        self._db.executemany(f'DELETE FROM "{topic}-{number}" WHERE "offset" = ?', ((offset,) for offset in offsets))

    def shrink(self) -> bool:
        """Release a batch of free pages, and return whether more remain. Must run outside a transaction."""
        with self.transaction():
            free = self._query_value("PRAGMA freelist_count")
            for _ in range(min(free, _FREE_AT_ONCE)):  # Python runs one step of this statement, and so frees one page
                self._db.execute("PRAGMA incremental_vacuum(1)").fetchall()
            left = self._query_value("PRAGMA freelist_count")
        with errors_named(self.path):
            self._query_rows("PRAGMA wal_checkpoint(PASSIVE)")
        return bool(0 < left < free)

    def is_in_table(self, number: int, key: bytes) -> bool:
        return bool(self._query_rows(f'SELECT 1 FROM "epoch-table-{number}" WHERE "key" = ?', key))

    def closed_at_ms(self, number: int, place: int) -> int | None:
        """Return the close time at `index` in ascending order, or None if there are too few closed rows."""
        rows = f'SELECT closed_at_ms FROM "epoch-table-{number}" WHERE closed_at_ms IS NOT NULL'
        selected = self._query_rows(f"{rows} ORDER BY 1 LIMIT 1 OFFSET ?", place)
        if not selected:
            return None
        return int(selected[0][0])

    def kept_decisions(self, number: int, start: int) -> list[Row]:
        """Return the retained decisions from offset `start` on whose calls are still in `epoch-table`."""
        in_table = f'"key" IN (SELECT "key" FROM "epoch-table-{number}")'
        statement = f'SELECT * FROM "decisions-{number}" WHERE "offset" >= ? AND "offset" < ? AND {in_table} ORDER BY 1'
        with self._records.one_moment():
            return self._query_rows(statement, start, self.begin("decisions", number))

    # ---- reading ----------------------------------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        """The file's size once the WAL is checkpointed."""
        return int(self._query_value("PRAGMA page_count") * self._query_value("PRAGMA page_size"))

    def begin(self, topic: str, number: int) -> int:
        """Return the first offset that is not archived."""
        return self._records.begin(topic, number)

    def end(self, topic: str, number: int) -> int:
        """Return the offset after the newest record."""
        return self._records.end(topic, number)

    def rows(self, topic: str, number: int, start: int, end: int, *, whole: bool = False) -> Iterator[Row]:
        """Yield the records in [start, end) of any topic but `epoch-table`.

        An archived range yields only its retained records, or raises LogError with `fail_if_archived`.
        """
        return self._named(self._records.rows(topic, number, start, end, whole=whole))

    def of_keys(
        self, topic: str, number: int, start: int, end: int, keys: Collection[bytes], *, whole: bool = True
    ) -> Iterator[Row]:
        return self._named(self._records.rows(topic, number, start, end, keys=keys, whole=whole))

    def containing(self, topic: str, number: int, start: int, end: int, parts: Collection[bytes]) -> Iterator[Row]:
        """Yield the records in [start, end) whose value contains one of the substrings."""
        return self._named(self._records.rows(topic, number, start, end, parts=parts, whole=True))

    def _named(self, rows: Iterator[Row]) -> Iterator[Row]:
        with errors_named(self.path):
            yield from rows

    def table_rows(self, number: int, start: int = 0, most: int = -1) -> Iterator[Row]:
        """Yield the `epoch-table` records from one snapshot, since updates move rows. A `limit` of -1 means all."""
        statement = f'SELECT * FROM "epoch-table-{number}" WHERE "offset" >= ? ORDER BY 1 LIMIT ?'
        return (self._whole(number, row) for row in self._stream_rows(statement, start, most))

    def unfinished_rows(self, number: int) -> Iterator[Row]:
        """Yield the `epoch-table` records, skipping closed calls unless they have a late effect."""
        rows = f'SELECT * FROM "epoch-table-{number}"'
        # UNION ALL lets each condition use its own index.
        selected = self._stream_rows(f"{rows} WHERE closed_at_ms IS NULL UNION ALL {rows} WHERE is_late")
        return (self._whole(number, row) for row in selected)

    def in_table(self, number: int, condition: str, *values: object) -> list[tuple[bytes, bytes, int | None]]:
        """Return (key, value, closed_at_ms) of the `epoch-table` rows that match an SQL condition."""
        selected = self._query_rows(f'SELECT * FROM "epoch-table-{number}" WHERE {condition}', *values)
        return [(row[2], self._whole(number, row)[3], row[4]) for row in selected]

    def _whole(self, number: int, row: tuple[Any, ...]) -> Row:
        """Resolve the row's back-reference. A broken one gives an empty value, which the decoder then reports."""
        offset, timestamp_ms, key, value, _, _, *more = row
        if more and more[0] is not None:
            with errors_named(self.path):
                try:
                    loan = Loan.of_bytes(more[0])
                    event = self._records.value_at(INPUT_TOPICS[_CALLS], number, loan.offset)
                    value = b"" if event is None else loan.restored(value, event)
                except struct.error:
                    value = b""
        return offset, timestamp_ms, key, value

    def closed_before(self, number: int, before_ms: int) -> list[tuple[int, bytes]]:
        """Return (closed_at_ms, key) of the calls that closed before `before_ms`, oldest first."""
        statement = f'SELECT closed_at_ms, "key" FROM "epoch-table-{number}" WHERE closed_at_ms < ? ORDER BY 1'
        return self._query_rows(statement, before_ms)

    def count_closed(self, number: int) -> int:
        """Count the closed calls. Ledgers (append-only lists) share the table, under keys that start with NUL."""
        count = f'SELECT count(*) FROM "epoch-table-{number}" WHERE'
        # The unary + disables the index on closed_at_ms, so SQLite uses the one on the key.
        ledgers = self._query_value(f"""{count} "key" < x'01' AND +closed_at_ms IS NOT NULL""")
        return int(self._query_value(f"{count} closed_at_ms IS NOT NULL") - ledgers)

    def count_closed_between(self, number: int, start_ms: int, end_ms: int) -> int:
        """Count the calls that closed in [start_ms, end_ms) of stream time and were not updated after that."""
        closed = """closed_at_ms >= ?1 AND closed_at_ms < ?2 AND time_ms < ?2 AND +"key" >= x'01'"""
        return int(self._query_value(f'SELECT count(*) FROM "epoch-table-{number}" WHERE {closed}', start_ms, end_ms))

    def of_key(self, topic: str, number: int, key: bytes, end: int = ALL) -> Iterator[Row]:
        """Yield the records with this key before offset `end`, newest first."""
        return self._named(self._records.newest_first(topic, number, key, end))

    def find(self, topic: str, number: int, start: int, key: bytes, value: bytes) -> int | None:
        rows = self._named(self._records.rows(topic, number, start, ALL, keys=[key]))
        return next((row[0] for row in rows if row[3] == value), None)

    def since(self, topic: str, number: int, timestamp_ms: int) -> int:
        """Return the first offset at or after this timestamp, or the end offset if there is none."""
        with errors_named(self.path):
            return self._records.since(topic, number, timestamp_ms)

    def damage(self) -> str:
        """Return the problems that SQLite's quick_check finds, or an empty string."""
        complaints = [str(row[0]) for row in self._query_rows("PRAGMA quick_check(3)")]
        if complaints == ["ok"]:
            return ""
        return "; ".join(complaints)


@contextmanager
def errors_named(path: Path) -> Iterator[None]:
    """Convert SQLite and OS exceptions to user-facing epochfence errors."""
    try:
        yield
    except OSError as error:
        raise _of_system(path, error) from None
    except sqlite3.OperationalError as error:
        raise _operational(path, error) from None
    except sqlite3.DatabaseError as error:
        what = "is no log" if "not a database" in str(error) else f"is damaged ({error})"
        kind: type[EpochfenceError] = UsageError if "not a database" in str(error) else LogError
        raise kind(f"{path} {what}: name another file, or restore this one from a copy") from None


class DiskError(ClusterError):
    """The disk failed or lost a file, so a transaction's outcome is unknown. A new processor must reload the log."""


def _operational(path: Path, error: sqlite3.OperationalError) -> EpochfenceError:
    name = getattr(error, "sqlite_errorname", "")
    if name.startswith("SQLITE_FULL"):
        return _full(path)
    if name.startswith("SQLITE_CANTOPEN") and _may_open(path):
        return _too_many_open(path)
    if name.startswith(("SQLITE_READONLY", "SQLITE_CANTOPEN", "SQLITE_PERM")):
        return _refused(path, error)
    if name.startswith("SQLITE_IOERR"):
        return DiskError(f"the disk of {path} fails ({error}, {name}): see the system's log")
    if name.startswith("SQLITE_BUSY"):
        return ClusterError(f"another program holds {path} ({error}): only epochfence may write to it")
    return ClusterError(f"{path}: {error}")


def _of_system(path: Path, error: OSError) -> EpochfenceError:
    if error.errno in _TOO_MANY_OPEN:
        return _too_many_open(path)
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return _full(path)
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return _refused(path, error)
    return ClusterError(f"{path}: {error}")


def _full(path: Path) -> ClusterError:
    return ClusterError(f"the disk of {path} is full: nothing more is written until there is room")


def _refused(path: Path, error: Exception) -> UsageError:
    return UsageError(f"{path} cannot be opened or written ({error}): see whose file and folder it is")


def _too_many_open(path: Path) -> ClusterError:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return ClusterError(
        f"{path} cannot be opened at the moment. Probably this process has too many open files: its limit is {limit:,} "
        "(see `ulimit -n`)"
    )


def _may_open(path: Path) -> bool:
    beside = [path.with_name(f"{path.name}{end}") for end in ("-wal", "-shm")]
    return os.access(path, os.R_OK) and all(os.access(file, os.R_OK) for file in beside if file.exists())


def _open(path: Path, writable: bool) -> sqlite3.Connection:
    # If possible, a reader also opens the file for writing. Otherwise it would leave a -wal and a -shm behind.
    may_write = os.access(path, os.W_OK) and os.access(path.parent, os.W_OK)
    # In a URI, special characters of a folder's name are escaped.
    db = sqlite3.connect(
        f"{path.as_uri()}?mode={'rw' if writable or may_write else 'ro'}{'' if may_write else _unchanging(path)}",
        uri=True,
        timeout=_BUSY_S,
        isolation_level=None,
        cached_statements=256,
        check_same_thread=False,  # one thread at a time uses it
    )
    if not writable:
        db.execute("PRAGMA query_only = ON")
    return db


def _unchanging(path: Path) -> str:
    """Return the URI parameter that SQLite needs in a read-only directory, unless the WAL still holds data."""
    log = path.with_name(f"{path.name}-wal")
    if log.exists() and log.stat().st_size:
        return ""
    return "&immutable=1"


def _make_private(path: Path) -> None:
    """Create the file durably with owner-only permissions, unless it exists."""
    try:
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    except FileExistsError:
        return
    sync_to_disk(path.parent)


def _wait_until_saved(path: Path) -> None:
    """If `-lock` and `-wal` were deleted, wait for the previous processor to save its commits and close the file."""
    until_s = time.monotonic() + _BUSY_S
    while has_unsaved_user(path):
        if time.monotonic() > until_s:
            raise ClusterError(f"{path}-wal was deleted, and another process still uses it: end that process")
        time.sleep(0.02)


def _new_id() -> str:
    return base64.urlsafe_b64encode(uuid.uuid4().bytes).rstrip(b"=").decode()
