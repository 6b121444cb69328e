"""Store the log's topics in a SQLite file. records.py handles the events and decisions.

Each topic-partition is a table, such as `tool-calls-0`, with the columns offset, timestamp, key and value. There are no
transaction markers, so a decision's offset is its sequence number minus 1. Only the processor writes; WAL mode lets
other processes read concurrently.

- `epoch-table` holds the latest state of each call, like a compacted topic: an update moves the row to a new offset.
  Its extra columns are `closed_at_ms`, `is_late` (`TableRow.has_late_effect`) and `loan`, a back-reference that
  replaces a closed (finished) call's arguments with their position in its ToolCall event.
- Older records of the other topics are compressed in batches, called *packs*.
- Archiving advances a partition's start offset, but *retains* earlier records that `epoch-table` still needs.

Format 1 (release 0.2.0) has no packs or back-references. The processor upgrades it when it starts.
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
from contextlib import AbstractContextManager, contextmanager, suppress
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

from epochfence.errors import ClusterError, EpochfenceError, LogError, UsageError, tag_not_found
from epochfence.log.file.packs import BackReference, Row
from epochfence.log.file.paths import require_no_unfinished_import
from epochfence.log.file.processor_lock import LOCK_SUFFIX
from epochfence.log.file.records import MAX_OFFSET, PACKED_TOPICS, PACKS_FORMAT, InputOffsetsParser, RecordStore
from epochfence.log.file.sqlite_fork_lock import sqlite_fork_guard
from epochfence.log.file.sqlite_side_files import SideFiles, is_deleted_wal_in_use
from epochfence.log.interface import TopicLayout
from epochfence.system.clock import wall_clock_ms
from epochfence.system.files import create_private, sync_to_disk
from epochfence.wire.data_files import legacy_schema_names, read_schema_text, schema_names
from epochfence.wire.fingerprint import schema_key
from epochfence.wire.schemas import INPUT_TOPICS

DEFAULT_PARTITIONS = 4
"""Matches topics/*.yaml, so that the log can be moved to Kafka."""
TOPICS = (*INPUT_TOPICS, "decisions", "epoch-table")
SCHEMAS = "schemas"
_SCHEMAS_DIGEST_KEY = "schemas of"
_APPLICATION_ID = 0x65706F63
"""ASCII `epoc`, stored in the SQLite header."""
FORMAT = PACKS_FORMAT
"""The format of a new file."""
_BUSY_TIMEOUT_S = 10.0
_READER_WAIT_MS = 100
"""Short, because the processor is stalled while it waits for readers."""
_WAL_PAGES = 4_000
"""WAL size, in 4 KiB pages, that triggers a SQLite checkpoint. Each checkpoint costs two extra syncs."""
_TOO_MANY_OPEN = (errno.EMFILE, errno.ENFILE)
_FETCH_BATCH_SIZE = 100
"""Small, because a fetch blocks fork() and a row can be a megabyte."""
_TOOL_CALLS_INDEX = INPUT_TOPICS.index("tool-calls")
_VACUUM_BATCH_PAGES = 2_000
_MIN_BACKREF_BYTES = 48
_CLOSED_AT_COLUMN = 4
_BACKREF_COLUMN = 6


class TableRow(NamedTuple):
    """A row of `epoch-table`. The processor's checkpoint and undecodable records set only the key and value."""

    key: bytes
    value: bytes
    closed_at_ms: int | None = None
    has_late_effect: bool = False
    """Whether the effect of this closed call may still exist."""
    arguments_source: tuple[int, bytes] | None = None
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
        with sqlite_fork_guard, translate_file_errors(path):  # the guard delays fork() while SQLite is in use
            if writable:
                require_no_unfinished_import(path)
                if create_private(path):
                    sync_to_disk(path.parent)
                _wait_for_deleted_wal(path)
            elif not path.exists():
                message = (
                    f"there is no log at {path}: check the path. A client or `epochfence run` creates the log on "
                    "first use"
                )
                raise tag_not_found("log_file", UsageError(message))
            self._db = _connect(path, writable)
            self._records = RecordStore(self._db)
            self._side_files: SideFiles | None = None
            try:
                self._validate_file_type()
                if writable:
                    self._initialize(prefix or "", format, partitions or DEFAULT_PARTITIONS)
                    self._side_files = SideFiles(self._db, path, LOCK_SUFFIX)
                self._load_topic_metadata()
                if prefix is not None and self.prefix != prefix:
                    message = (
                        f"{path} has topics with the prefix {self.prefix!r}, but topic_prefix (--prefix) is "
                        f"{prefix!r}: use the file's prefix, or choose another file"
                    )
                    raise tag_not_found("usable_log", UsageError(message))
            except BaseException:
                self._db.close()
                raise

    def __enter__(self) -> "LogFile":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. The last one to close checkpoints the WAL and deletes `-wal` and `-shm`."""
        with sqlite_fork_guard:
            (self._side_files or self._db).close()

    # ---- opening ----------------------------------------------------------------------------------------------------

    def _validate_file_type(self) -> None:
        application = self._query_value("PRAGMA application_id")
        version = self._query_value("PRAGMA user_version")
        if application == 0 and version == 0 and self._query_value("SELECT count(*) FROM sqlite_master") == 0:
            return  # new, or its creation was interrupted
        if application != _APPLICATION_ID:
            message = f"{self.path} is a database of another program: choose another file"
            raise tag_not_found("usable_log", UsageError(message))
        if version > FORMAT:
            raise UsageError(f"{self.path} was written by a newer epochfence: use that version")

    def _initialize(self, prefix: str, format: int, partitions: int) -> None:
        """Configure commits to survive a power loss, and create any missing tables and Avro schemas."""
        if self._query_value("PRAGMA page_count") == 0:
            self._db.execute("PRAGMA auto_vacuum = INCREMENTAL")  # so that free pages can leave the file
        # Unlike FULL, EXTRA also syncs the directory. Otherwise a power loss could resurrect a new file's rollback
        # journal, and SQLite would roll back the entire file.
        self._db.execute("PRAGMA synchronous = EXTRA")
        if self._query_value("PRAGMA journal_mode = WAL") != "wal":
            raise UsageError(
                f"{self.path}: the file system has no shared memory, which the log needs: choose another file"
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
        texts = [read_schema_text(name) for name in (*schema_names(), *legacy_schema_names())]
        digest = sha256("".join(texts).encode()).hexdigest()
        # Skip if unchanged, since each fingerprint takes a millisecond to compute.
        if self.set_metadata(_SCHEMAS_DIGEST_KEY, digest) == digest:
            return
        stored_keys = {key for _, _, key, _ in self.read_rows(SCHEMAS, partition=0, start=0, end=MAX_OFFSET)}
        by_key = {schema_key(text).encode(): text.encode() for text in texts}
        missing = [(key, text) for key, text in by_key.items() if key not in stored_keys]
        self.append(SCHEMAS, 0, [(len(stored_keys) + i, wall_clock_ms(), *pair) for i, pair in enumerate(missing)])

    def _create_tables(self, prefix: str, partitions: int) -> None:
        execute = self._db.execute
        execute("CREATE TABLE about (name TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID")
        execute("INSERT INTO about VALUES ('topic prefix', ?)", (prefix,))
        execute("CREATE TABLE topics (name TEXT PRIMARY KEY, id TEXT, partitions INTEGER) WITHOUT ROWID")
        for topic in (*TOPICS, SCHEMAS):
            count = 1 if topic == SCHEMAS else partitions
            execute("INSERT INTO topics VALUES (?, ?, ?)", (topic, _generate_topic_id(), count))
            for partition in range(count):
                table = f'"{topic}-{partition}"'
                columns = '"offset" INTEGER PRIMARY KEY, timestamp_ms INTEGER NOT NULL, "key" BLOB, value BLOB'
                if topic != "epoch-table":
                    execute(f"CREATE TABLE {table} ({columns})")
                    continue
                execute(f"CREATE TABLE {table} ({columns}, closed_at_ms INTEGER, is_late INTEGER NOT NULL)")
                execute(f'CREATE UNIQUE INDEX "newest-{partition}" ON {table} ("key")')
                execute(f'CREATE INDEX "closed-{partition}" ON {table} (closed_at_ms)')
                execute(f'CREATE INDEX "late-{partition}" ON {table} (is_late) WHERE is_late')
        execute(f"PRAGMA application_id = {_APPLICATION_ID}")
        execute("PRAGMA user_version = 1")  # the format

    @property
    def format(self) -> int:
        return int(self._query_value("PRAGMA user_version"))

    def upgrade(self) -> None:
        """Migrate from format 1 to format 2 in the open transaction. Packs nothing."""
        if self.format >= FORMAT:
            return
        for partition in range(self._query_value("SELECT partitions FROM topics WHERE name = 'decisions'")):
            self._records.create_pack_tables(partition)
            self._db.execute(f'ALTER TABLE "epoch-table-{partition}" ADD COLUMN loan BLOB')
            # A 0.2.0 reader may still have the file open. Renaming a column makes it fail instead of silently missing
            # the packed records.
            for topic in (*PACKED_TOPICS, "epoch-table"):
                self._db.execute(f'ALTER TABLE "{topic}-{partition}" RENAME COLUMN timestamp_ms TO time_ms')
        self._db.execute(f"PRAGMA user_version = {FORMAT}")

    def _load_topic_metadata(self) -> None:
        if self._query_value("PRAGMA application_id") == 0:
            message = f"{self.path} holds no log yet: a client or `epochfence run` creates it"
            raise tag_not_found("log_content", UsageError(message))
        self.prefix: str = self._query_value("SELECT value FROM about WHERE name = 'topic prefix'")
        ids = dict(self._db.execute("SELECT name, id FROM topics"))
        self.topic_metadata = TopicLayout(
            tuple(self.prefix + topic for topic in INPUT_TOPICS),
            tuple(ids[topic] for topic in INPUT_TOPICS),
            f"{self.prefix}decisions",
            ids["decisions"],
            f"{self.prefix}epoch-table",
            self._query_value("SELECT partitions FROM topics WHERE name = 'decisions'"),
        )

    def set_metadata(self, name: str, value: str) -> str | None:
        """Store a metadata value and return the previous one."""
        previous = self.get_metadata(name)
        if previous != value:
            self._db.execute("INSERT OR REPLACE INTO about VALUES (?, ?)", (name, value))
        return previous

    def get_metadata(self, name: str) -> str | None:
        selected = self._query_rows("SELECT value FROM about WHERE name = ?", name)
        return str(selected[0][0]) if selected else None

    def _query_value(self, statement: str, *values: object) -> Any:
        return self._query_rows(statement, *values)[0][0]

    def _query_rows(self, statement: str, *values: object) -> list[Any]:
        try:  # runs for each event, where `translate_file_errors` would cost a generator
            with sqlite_fork_guard:
                return self._db.execute(statement, values).fetchall()
        except sqlite3.DatabaseError as error:
            raise _translate_sqlite_error(self.path, error) from None

    def _stream_rows(self, statement: str, *values: object) -> Iterator[Any]:
        """Yield a query's rows from one consistent snapshot, releasing the fork lock between batches."""
        with sqlite_fork_guard, translate_file_errors(self.path):
            cursor = self._db.execute(statement, values)
        while True:
            with sqlite_fork_guard, translate_file_errors(self.path):
                batch = cursor.fetchmany(_FETCH_BATCH_SIZE)
            if not batch:
                return
            yield from batch

    # ---- writing ----------------------------------------------------------------------------------------------------

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Run the block in a write transaction that is durable on exit."""
        with sqlite_fork_guard, translate_file_errors(self.path):
            self._db.execute("BEGIN IMMEDIATE")
            try:
                # Check under the write lock, so that no other processor can start before the commit.
                self.require_side_files()
                yield
                self._db.execute("COMMIT")
            except BaseException:
                self._records.invalidate_caches()
                if self._db.in_transaction:  # SQLite has already ended it if the disk is full
                    self._db.execute("ROLLBACK")
                raise

    def require_side_files(self) -> None:
        """If `-lock`, `-wal` or `-shm` was deleted, checkpoint the WAL to save its commits, and raise DiskError."""
        if self._side_files is not None and (deleted := self._side_files.find_deleted()) is not None:
            with sqlite_fork_guard, suppress(sqlite3.Error):  # `close` retries
                self._db.rollback()
                self._side_files.checkpoint_wal()
            raise DiskError(
                f"{deleted} was deleted while the log was in use. Do not delete a log's -wal, -shm, -lock or -socket "
                "files"
            )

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
                raise _too_many_files_error(self.path) from None
            raise DiskError(f"disk I/O error on {self.path} ({error.strerror}): check the system log") from None

    def append(self, topic: str, partition: int, rows: Iterable[Row]) -> None:
        """Write records of any topic but `epoch-table`."""
        self._db.executemany(f'INSERT INTO "{topic}-{partition}" VALUES (?, ?, ?, ?)', rows)

    def write_table(
        self, partition: int, timestamp_ms: int, rows: Iterable[TableRow], deleted_keys: list[bytes]
    ) -> None:
        """Delete `deleted_keys` from `epoch-table`, then upsert `rows` in order, each at a new offset."""
        table = f'"epoch-table-{partition}"'
        if deleted_keys:
            self._db.executemany(f'DELETE FROM {table} WHERE "key" = ?', ((key,) for key in deleted_keys))
        stored: list[tuple[object, ...]]
        if self._records.has_packs:  # format 2, which also has back-references
            stored = [(timestamp_ms, *self._deduplicate_arguments(partition, row)) for row in rows]
            placeholders = "?, ?, ?, ?, ?, ?"
        else:
            stored = [(timestamp_ms, row.key, row.value, row.closed_at_ms, row.has_late_effect) for row in rows]
            placeholders = "?, ?, ?, ?, ?"
        next_offset_sql = f'SELECT ifnull(max("offset") + 1, 0) FROM {table}'
        self._db.executemany(f"INSERT OR REPLACE INTO {table} VALUES (({next_offset_sql}), {placeholders})", stored)

    def _deduplicate_arguments(
        self, partition: int, row: TableRow
    ) -> tuple[bytes, bytes, int | None, bool, bytes | None]:
        """Return the row's column values, replacing long arguments with a back-reference to the ToolCall."""
        offset, arguments = row.arguments_source or (0, b"")
        if len(arguments) >= _MIN_BACKREF_BYTES:
            event = self._records.read_value("tool-calls", partition, offset) or b""
            start = event.find(arguments)
            insert_at = row.value.find(arguments)
            if start >= 0 and insert_at >= 0:
                ref = BackReference(_TOOL_CALLS_INDEX, offset, start, len(arguments), insert_at)
                return row.key, ref.remove_from(row.value), row.closed_at_ms, row.has_late_effect, ref.to_bytes()
        return row.key, row.value, row.closed_at_ms, row.has_late_effect, None

    def deduplicate_table(self, partition: int, rows: Iterable[TableRow]) -> None:
        """Rewrite existing rows to use back-references, preserving their offsets and timestamps."""
        stored = [self._deduplicate_arguments(partition, row) for row in rows]
        self._db.executemany(
            f'UPDATE "epoch-table-{partition}" SET value = ?, loan = ? WHERE "key" = ? AND loan IS NULL',
            ((value, backref, key) for key, value, _, _, backref in stored if backref is not None),
        )

    def pack(self, partition: int, parse_input_offsets: InputOffsetsParser) -> bool:
        """Compress one batch of the oldest unpacked records. Return False if there are too few."""
        return self._records.pack(partition, parse_input_offsets)

    def copy_partition(self, other: Path, partition: int) -> None:
        """Fill an empty partition with that of a closed log of the same format. Must run outside a transaction."""
        tables = [f'"{topic}-{partition}"' for topic in (*PACKED_TOPICS, "epoch-table")]
        tables += [f'"{topic}-{partition}-packs"' for topic in PACKED_TOPICS]
        with sqlite_fork_guard, translate_file_errors(other):
            self._db.execute("ATTACH ? AS other", (str(other),))
        with self.transaction():
            for table in tables:
                self._db.execute(f"INSERT INTO main.{table} SELECT * FROM other.{table}")
        with sqlite_fork_guard, translate_file_errors(other):
            self._db.execute("DETACH other")

    def vacuum(self) -> bool:
        """Rebuild the file without free pages, and return the result of `truncate_wal`.

        Must run outside a transaction, and needs disk space for two more copies of the file.
        """
        self.require_side_files()
        with sqlite_fork_guard, translate_file_errors(self.path):
            self._db.execute("PRAGMA auto_vacuum = INCREMENTAL")
            self._db.execute("VACUUM")
        return self.truncate_wal()

    def truncate_wal(self) -> bool:
        """Checkpoint and truncate the WAL. Return False if a reader blocked it."""
        with sqlite_fork_guard, translate_file_errors(self.path):
            self._db.execute(f"PRAGMA busy_timeout = {_READER_WAIT_MS}")
            try:
                return not self._query_value("PRAGMA wal_checkpoint(TRUNCATE)")
            finally:
                self._db.execute(f"PRAGMA busy_timeout = {int(_BUSY_TIMEOUT_S * 1000)}")

    # ---- archiving --------------------------------------------------------------------------------------------------

    def drop_before(self, partition: int, ends: Mapping[str, int], is_needed: Callable[[str, Row], bool]) -> None:
        """Advance each topic's start offset to `ends[topic]`, deleting earlier records unless `is_needed`."""
        self._records.drop_before(partition, ends, is_needed)

    def delete_retained(self, topic: str, partition: int, offsets: Iterable[int]) -> None:
        """Delete records that `drop_before` retained."""
        self._db.executemany(f'DELETE FROM "{topic}-{partition}" WHERE "offset" = ?', ((offset,) for offset in offsets))

    def shrink(self) -> bool:
        """Release a batch of free pages, and return whether more remain. Must run outside a transaction."""
        with self.transaction():
            free_pages = self._query_value("PRAGMA freelist_count")
            # Python runs only one step of this pragma, so each execution frees one page.
            for _ in range(min(free_pages, _VACUUM_BATCH_PAGES)):
                self._db.execute("PRAGMA incremental_vacuum(1)").fetchall()
            remaining = self._query_value("PRAGMA freelist_count")
        self._query_rows("PRAGMA wal_checkpoint(PASSIVE)")
        return bool(0 < remaining < free_pages)

    def is_in_table(self, partition: int, key: bytes) -> bool:
        return bool(self._query_rows(f'SELECT 1 FROM "epoch-table-{partition}" WHERE "key" = ?', key))

    def read_nth_close_time(self, partition: int, index: int) -> int | None:
        """Return the close time at `index` in ascending order, or None if there are too few closed rows."""
        select = f'SELECT closed_at_ms FROM "epoch-table-{partition}" WHERE closed_at_ms IS NOT NULL'
        selected = self._query_rows(f"{select} ORDER BY 1 LIMIT 1 OFFSET ?", index)
        return int(selected[0][0]) if selected else None

    def read_retained_decisions(self, partition: int, start: int) -> list[Row]:
        """Return the retained decisions from offset `start` on whose calls are still in `epoch-table`."""
        in_table = f'"key" IN (SELECT "key" FROM "epoch-table-{partition}")'
        sql = f'SELECT * FROM "decisions-{partition}" WHERE "offset" >= ? AND "offset" < ? AND {in_table} ORDER BY 1'
        with translate_file_errors(self.path), self._records.read_transaction():
            return self._query_rows(sql, start, self.start_offset("decisions", partition))

    # ---- reading ----------------------------------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        """The file's size once the WAL is checkpointed."""
        return int(self._query_value("PRAGMA page_count") * self._query_value("PRAGMA page_size"))

    def start_offset(self, topic: str, partition: int) -> int:
        """Return the first offset that is not archived."""
        with translate_file_errors(self.path):
            return self._records.start_offset(topic, partition)

    def end_offset(self, topic: str, partition: int) -> int:
        with translate_file_errors(self.path):
            return self._records.end_offset(topic, partition)

    def read_snapshot(self) -> AbstractContextManager[None]:
        """Within this block, all reads see the log at one moment."""
        return self._records.read_transaction()

    def read_rows(
        self, topic: str, partition: int, start: int, end: int, *, fail_if_archived: bool = False
    ) -> Iterator[Row]:
        """Yield the records in [start, end) of any topic but `epoch-table`.

        An archived range yields only its retained records, or raises LogError with `fail_if_archived`.
        """
        rows = self._records.read_rows(topic, partition, start, end, fail_if_archived=fail_if_archived)
        return self._with_translated_errors(rows)

    def read_by_keys(
        self,
        topic: str,
        partition: int,
        start: int,
        end: int,
        keys: Collection[bytes],
        *,
        fail_if_archived: bool = True,
    ) -> Iterator[Row]:
        rows = self._records.read_rows(topic, partition, start, end, keys=keys, fail_if_archived=fail_if_archived)
        return self._with_translated_errors(rows)

    def read_containing(
        self, topic: str, partition: int, start: int, end: int, substrings: Collection[bytes]
    ) -> Iterator[Row]:
        rows = self._records.read_rows(topic, partition, start, end, substrings=substrings, fail_if_archived=True)
        return self._with_translated_errors(rows)

    def _with_translated_errors(self, rows: Iterator[Row]) -> Iterator[Row]:
        with translate_file_errors(self.path):
            yield from rows

    def read_table(self, partition: int, start: int = 0, limit: int = -1) -> Iterator[Row]:
        """Yield the `epoch-table` records from one snapshot, since updates move rows. A `limit` of -1 means all."""
        statement = f'SELECT * FROM "epoch-table-{partition}" WHERE "offset" >= ? ORDER BY 1 LIMIT ?'
        return (self._restore_table_row(partition, row) for row in self._stream_rows(statement, start, limit))

    def read_unfinished(self, partition: int) -> Iterator[Row]:
        """Yield the `epoch-table` records, skipping closed calls unless they have a late effect."""
        select = f'SELECT * FROM "epoch-table-{partition}"'
        # UNION ALL lets each condition use its own index.
        selected = self._stream_rows(f"{select} WHERE closed_at_ms IS NULL UNION ALL {select} WHERE is_late")
        return (self._restore_table_row(partition, row) for row in selected)

    def query_table(self, partition: int, condition: str, *values: object) -> list[tuple[bytes, bytes, int | None]]:
        """Return (key, value, closed_at_ms) of the `epoch-table` rows that match an SQL condition."""
        selected = self._query_rows(f'SELECT * FROM "epoch-table-{partition}" WHERE {condition}', *values)
        matches = []
        for row in selected:
            _, _, key, value = self._restore_table_row(partition, row)
            matches.append((key, value, row[_CLOSED_AT_COLUMN]))
        return matches

    def _restore_table_row(self, partition: int, row: tuple[Any, ...]) -> Row:
        """Resolve the row's back-reference. A broken one gives an empty value, which the decoder then reports."""
        if len(row) <= _BACKREF_COLUMN or row[_BACKREF_COLUMN] is None:  # format 1 lacks the column
            return row[:4]
        offset, timestamp_ms, key, value, _, _, backref_bytes = row
        try:
            backref = BackReference.from_bytes(backref_bytes)
        except struct.error:
            return offset, timestamp_ms, key, b""
        event = self._records.get_cached_value("tool-calls", partition, backref.offset)
        if event is None:
            with translate_file_errors(self.path):
                event = self._records.read_value("tool-calls", partition, backref.offset)
        return offset, timestamp_ms, key, b"" if event is None else backref.restore(value, event)

    def list_closed_before(self, partition: int, before_ms: int) -> list[tuple[int, bytes]]:
        """Return (closed_at_ms, key) of the calls that closed before `before_ms`, oldest first."""
        statement = f'SELECT closed_at_ms, "key" FROM "epoch-table-{partition}" WHERE closed_at_ms < ? ORDER BY 1'
        return self._query_rows(statement, before_ms)

    def count_closed(self, partition: int) -> int:
        """Count the closed calls. Ledgers (append-only lists) share the table, under keys that start with NUL."""
        count_sql = f'SELECT count(*) FROM "epoch-table-{partition}" WHERE'
        # The unary + disables the index on closed_at_ms, so SQLite uses the one on the key.
        ledger_count = self._query_value(f"""{count_sql} "key" < x'01' AND +closed_at_ms IS NOT NULL""")
        return int(self._query_value(f"{count_sql} closed_at_ms IS NOT NULL") - ledger_count)

    def count_closed_between(self, partition: int, start_ms: int, end_ms: int) -> int:
        """Count the calls that closed in [start_ms, end_ms) of stream time and were not updated after that."""
        condition = """closed_at_ms >= ?1 AND closed_at_ms < ?2 AND time_ms < ?2 AND +"key" >= x'01'"""
        sql = f'SELECT count(*) FROM "epoch-table-{partition}" WHERE {condition}'
        return int(self._query_value(sql, start_ms, end_ms))

    def read_newest_first(self, topic: str, partition: int, key: bytes, end: int = MAX_OFFSET) -> Iterator[Row]:
        """Yield the records with this key before offset `end`, newest first."""
        return self._with_translated_errors(self._records.read_newest_first(topic, partition, key, end))

    def find_offset(self, topic: str, partition: int, start: int, key: bytes, value: bytes) -> int | None:
        rows = self._with_translated_errors(self._records.read_rows(topic, partition, start, MAX_OFFSET, keys=[key]))
        return next((offset for offset, _, _, stored_value in rows if stored_value == value), None)

    def find_offset_by_time(self, topic: str, partition: int, timestamp_ms: int) -> int:
        """Return the first offset at or after this timestamp, or the end offset if there is none."""
        with translate_file_errors(self.path):
            return self._records.find_offset_by_time(topic, partition, timestamp_ms)

    def check_integrity(self) -> str:
        """Return the problems that SQLite's quick_check finds, or an empty string."""
        problems = [str(row[0]) for row in self._query_rows("PRAGMA quick_check(3)")]
        return "" if problems == ["ok"] else "; ".join(problems)


@contextmanager
def translate_file_errors(path: Path) -> Iterator[None]:
    """Convert SQLite and OS exceptions to user-facing epochfence errors."""
    try:
        yield
    except OSError as error:
        raise _translate_os_error(path, error) from None
    except sqlite3.DatabaseError as error:
        raise _translate_sqlite_error(path, error) from None


class DamagedFileError(LogError):
    """A page or a pack of the file cannot be read."""


class DiskError(ClusterError):
    """The disk failed or lost a file, so a transaction's outcome is unknown. A new processor must reload the log."""


def _translate_sqlite_error(path: Path, error: sqlite3.DatabaseError) -> EpochfenceError:
    if not isinstance(error, sqlite3.OperationalError):
        remedy = "choose another file, or restore this one from a copy"
        if "not a database" in str(error):
            return tag_not_found("usable_log", UsageError(f"{path} is not an epochfence log: {remedy}"))
        return DamagedFileError(f"{path} is damaged ({error}): {remedy}")
    name = getattr(error, "sqlite_errorname", "")
    if name.startswith("SQLITE_FULL"):
        return _disk_full_error(path)
    if name.startswith("SQLITE_CANTOPEN") and _has_read_permission(path):
        return _too_many_files_error(path)
    if name.startswith(("SQLITE_READONLY", "SQLITE_CANTOPEN", "SQLITE_PERM")):
        return _permission_error(path, error)
    if name.startswith("SQLITE_IOERR"):
        return DiskError(f"disk I/O error on {path} ({error}, {name}): check the system log")
    if name.startswith("SQLITE_BUSY"):
        return ClusterError(f"another program holds {path} ({error}): only epochfence may write to it")
    return ClusterError(f"{path}: {error}")


def _translate_os_error(path: Path, error: OSError) -> EpochfenceError:
    if error.errno in _TOO_MANY_OPEN:
        return _too_many_files_error(path)
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return _disk_full_error(path)
    if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS):
        return _permission_error(path, error)
    return ClusterError(f"{path}: {error}")


def _disk_full_error(path: Path) -> ClusterError:
    return ClusterError(f"the disk of {path} is full: nothing more is written until there is room")


def _permission_error(path: Path, error: Exception) -> UsageError:
    return UsageError(
        f"{path} cannot be opened or written ({error}): check the owner and permissions of the file and its directory"
    )


def _too_many_files_error(path: Path) -> ClusterError:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return ClusterError(
        f"{path} cannot be opened at the moment. Probably this process has too many open files: its limit is {limit:,} "
        "(see `ulimit -n`)"
    )


def _has_read_permission(path: Path) -> bool:
    side_files = [path.with_name(f"{path.name}{suffix}") for suffix in ("-wal", "-shm")]
    return os.access(path, os.R_OK) and all(os.access(file, os.R_OK) for file in side_files if file.exists())


def _connect(path: Path, writable: bool) -> sqlite3.Connection:
    # If possible, a reader also opens the file for writing. Otherwise it would leave a -wal and a -shm behind.
    may_write = os.access(path, os.W_OK) and os.access(path.parent, os.W_OK)
    uri = f"{path.as_uri()}?mode={'rw' if writable or may_write else 'ro'}"
    if not may_write and not _has_wal_data(path):
        uri += "&immutable=1"  # needed in a read-only directory, but makes SQLite ignore the WAL
    db = sqlite3.connect(
        uri,
        uri=True,
        timeout=_BUSY_TIMEOUT_S,
        isolation_level=None,
        cached_statements=256,
        check_same_thread=False,  # one thread at a time uses it
    )
    if not writable:
        db.execute("PRAGMA query_only = ON")
    return db


def _has_wal_data(path: Path) -> bool:
    wal = path.with_name(f"{path.name}-wal")
    return wal.exists() and wal.stat().st_size > 0


def _wait_for_deleted_wal(path: Path) -> None:
    """If `-lock` and `-wal` were deleted, wait for the previous processor to save its commits and close the file."""
    deadline_s = time.monotonic() + _BUSY_TIMEOUT_S
    while is_deleted_wal_in_use(path):
        if time.monotonic() > deadline_s:
            raise ClusterError(f"{path}-wal was deleted, and another process still uses it: end that process")
        time.sleep(0.02)


def _generate_topic_id() -> str:
    return base64.urlsafe_b64encode(uuid.uuid4().bytes).rstrip(b"=").decode()
