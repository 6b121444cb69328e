"""The topics in a SQLite file. All SQL statements for it are here and in records.py.

Each partition of a topic is a table, with Kafka's name for its folder: `tool-calls-0`. It has the columns of a record:
offset, broker time, key, value. Older records are in packs. `epoch-table` has only the newest record of each key, with
columns that a start and the forgetting of calls need. The row of a closed call has a loan (packs.py) in place of long
arguments. Transactions take no offsets in `decisions`, so a decision has the offset `seq` - 1.

Format 1 has neither packs nor loans. Programs of 0.2.0 can share a file until `upgrade`, which a processor calls
unless it is held at rules 2.

Only the processor writes. SQLite's write-ahead log lets all others read at the same time.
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
"""The partitions of each topic in a new file. It is the number in topics/*.yaml, so that the log can move to Kafka."""
TOPICS = (*INPUT_TOPICS, "decisions", "epoch-table")
SCHEMAS = "schemas"
_APPLICATION = 0x65706F63
"""`epoc`. SQLite stores this id of the program, and tools like `file` show it."""
FORMAT = PACKS_FORMAT
"""The format of a new file."""
_BUSY_S = 10.0
_READERS_MS = 100
"""The processor decides nothing while it waits for readers."""
_WAL_PAGES = 4_000
"""How many pages of 4 KiB the write-ahead log collects before they go into the file. That takes two more writes to the
disk."""
_TOO_MANY_OPEN = (errno.EMFILE, errno.ENFILE)
_MOST_AT_ONCE = 100
"""Rows that are fetched while a fork waits. A row has up to a megabyte."""
_CALLS = INPUT_TOPICS.index("tool-calls")
_FREE_AT_ONCE = 2_000
_LOAN_FROM_BYTES = 48
"""Shorter arguments stay in their row."""


class TableRow(NamedTuple):
    """A row of `epoch-table`. A checkpoint, or an unreadable record, only has a value."""

    key: bytes
    value: bytes
    closed_at_ms: int | None = None
    is_late: bool = False
    """Whether the effect of this closed call may still exist."""
    opened_with: tuple[int, bytes] | None = None
    """The offset of a closed call's ToolCall, and the arguments that both have."""


class LogFile:
    """A connection to the file at `path`, for one thread. As a context manager it closes at the end.

    With `writable` a missing file is created with the topics of `prefix`, in `format`. Otherwise it is only read, and
    must exist.

    Raises UsageError if it is another kind of file, LogError if it is damaged, ClusterError for a failure of the disk.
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
        """Close the connection. The last one to close moves the write-ahead log into the file and deletes SQLite's
        other files."""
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
        """Set the modes in which a commit survives a loss of power, and create the tables and schemas that are
        missing."""
        if self._query_value("PRAGMA page_count") == 0:
            self._db.execute("PRAGMA auto_vacuum = INCREMENTAL")  # so that free pages can leave the file
        # EXTRA is like FULL, and also syncs the folder. Otherwise a power cut could bring back the journal of the new
        # file, and SQLite would undo everything in the file.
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
        """Write the schemas of this program, so that an old reader can read a new writer."""
        texts = [schema_text(name) for name in (*schema_names(), *earlier_schema_names())]
        written = sha256("".join(texts).encode()).hexdigest()
        if self.note("schemas of", written) == written:
            return  # a fingerprint takes a millisecond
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
        """The format of the file."""
        return int(self._query_value("PRAGMA user_version"))

    def upgrade(self) -> None:
        """Give a file of format 1 the tables of format 2, in the open transaction. No record moves yet."""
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
        """Store a fact about the file. Returns the earlier value."""
        before = self.noted(name)
        if before != value:
            self._db.execute("INSERT OR REPLACE INTO about VALUES (?, ?)", (name, value))
        return before

    def noted(self, name: str) -> str | None:
        """A fact that `note` has stored."""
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
        """The rows of one moment, a few at a time."""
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
        """A transaction. At its end everything is on the disk, or nothing."""
        with sqlite_use, errors_named(self.path):
            self._db.execute("BEGIN IMMEDIATE")
            try:
                self.require_side_files()  # inside, so that no other processor starts between the check and the commit
                yield
                self._db.execute("COMMIT")
            except BaseException:
                self._records.roll_back()
                if self._db.in_transaction:  # SQLite has already ended it if the disk is full
                    self._db.execute("ROLLBACK")
                raise

    def require_side_files(self) -> None:
        """If the writer's lock or one of SQLite's files was deleted, save all commits and raise DiskError."""
        if self._side_files is not None and (deleted := self._side_files.deleted()) is not None:
            with sqlite_use, suppress(sqlite3.Error):  # `close` retries
                self._db.rollback()
                self._side_files.save()
            raise DiskError(f"{deleted} was deleted while the log was in use. Leave the files beside a log alone")

    def sync(self) -> None:
        """Write all readable records to the disk. Raises DiskError.

        A commit is usually on the disk before a reader can see it. There is one exception:

        1. A process has written a commit, but not to the disk yet, and is killed.
        2. The next process opens the file. It reads the commit, which is only in the machine's memory.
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
        """Write these rows of `epoch-table` in their order. Each replaces the row with its key. The keys in `gone` are
        deleted."""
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
        """The columns of a row, with a loan if its ToolCall has the same bytes."""
        if row.opened_with is not None and len(row.opened_with[1]) >= _LOAN_FROM_BYTES:
            offset, arguments = row.opened_with
            start = (self._records.value_at(INPUT_TOPICS[_CALLS], number, offset) or b"").find(arguments)
            loan = Loan(_CALLS, offset, start, len(arguments), row.value.find(arguments))
            if min(loan.start, loan.at) >= 0:
                return row.key, loan.cut(row.value), row.closed_at_ms, row.is_late, loan.to_bytes()
        return row.key, row.value, row.closed_at_ms, row.is_late, None

    def shorten_table(self, number: int, rows: Iterable[TableRow]) -> None:
        """Give loans to these rows of `epoch-table`. They keep their offsets and times."""
        stored = [self._with_loan(number, row) for row in rows]
        self._db.executemany(
            f'UPDATE "epoch-table-{number}" SET value = ?, loan = ? WHERE "key" = ? AND loan IS NULL',
            ((value, loan, key) for key, value, _, _, loan in stored if loan is not None),
        )

    def pack(self, number: int, input_ends: InputEnds) -> bool:
        """Pack the oldest loose records of a partition, if they are enough for a round. Returns whether they were."""
        return self._records.pack(number, input_ends)

    def write_anew(self) -> bool:
        """Write the file again without free space, outside of a transaction. It needs room for two more copies.

        Returns the result of `empty_wal`.
        """
        self.require_side_files()
        with sqlite_use, errors_named(self.path):
            self._db.execute("PRAGMA auto_vacuum = INCREMENTAL")
            self._db.execute("VACUUM")
        return self.empty_wal()

    def empty_wal(self) -> bool:
        """Move the write-ahead log into the file, and cut it off. Returns False if a reader has prevented that."""
        with sqlite_use, errors_named(self.path):
            self._db.execute(f"PRAGMA busy_timeout = {_READERS_MS}")
            try:
                return not self._query_value("PRAGMA wal_checkpoint(TRUNCATE)")
            finally:
                self._db.execute(f"PRAGMA busy_timeout = {int(_BUSY_S * 1000)}")

    # ---- archiving --------------------------------------------------------------------------------------------------

    def drop(self, number: int, ends: Mapping[str, int], is_needed: Callable[[str, Row], bool]) -> None:
        """Let each topic of a partition begin at its offset in `ends`. Earlier records that are needed are kept."""
        self._records.drop(number, ends, is_needed)

    def delete_kept(self, topic: str, number: int, offsets: Iterable[int]) -> None:
        """Delete records from before the beginning of a partition."""
        self._db.executemany(f'DELETE FROM "{topic}-{number}" WHERE "offset" = ?', ((offset,) for offset in offsets))

    def shrink(self) -> bool:
        """Give some free pages back to the file system, outside of a transaction. Returns whether more are left."""
        with self.transaction():
            free = self._query_value("PRAGMA freelist_count")
            for _ in range(min(free, _FREE_AT_ONCE)):  # Python runs one step of this statement, and so frees one page
                self._db.execute("PRAGMA incremental_vacuum(1)").fetchall()
            left = self._query_value("PRAGMA freelist_count")
        with errors_named(self.path):
            self._query_rows("PRAGMA wal_checkpoint(PASSIVE)")
        return bool(0 < left < free)

    def is_in_table(self, number: int, key: bytes) -> bool:
        """Whether `epoch-table` has a row with this key."""
        return bool(self._query_rows(f'SELECT 1 FROM "epoch-table-{number}" WHERE "key" = ?', key))

    def closed_at_ms(self, number: int, place: int) -> int | None:
        """The closing time of the row at this place in the order of closing, or None if fewer rows have one."""
        rows = f'SELECT closed_at_ms FROM "epoch-table-{number}" WHERE closed_at_ms IS NOT NULL'
        selected = self._query_rows(f"{rows} ORDER BY 1 LIMIT 1 OFFSET ?", place)
        if not selected:
            return None
        return int(selected[0][0])

    def kept_decisions(self, number: int, start: int) -> list[Row]:
        """The kept decisions about the calls in `epoch-table`, from the offset `start` on, all from the same moment."""
        in_table = f'"key" IN (SELECT "key" FROM "epoch-table-{number}")'
        statement = f'SELECT * FROM "decisions-{number}" WHERE "offset" >= ? AND "offset" < ? AND {in_table} ORDER BY 1'
        with self._records.one_moment():
            return self._query_rows(statement, start, self.begin("decisions", number))

    # ---- reading ----------------------------------------------------------------------------------------------------

    @property
    def size_bytes(self) -> int:
        """The size of the file, once it has all commits."""
        return int(self._query_value("PRAGMA page_count") * self._query_value("PRAGMA page_size"))

    def begin(self, topic: str, number: int) -> int:
        """The first offset that is not archived."""
        return self._records.begin(topic, number)

    def end(self, topic: str, number: int) -> int:
        """The offset after the newest record."""
        return self._records.end(topic, number)

    def rows(self, topic: str, number: int, start: int, end: int, *, whole: bool = False) -> Iterator[Row]:
        """The records from offset `start` to before `end`, of any topic but `epoch-table`. Before the beginning there
        are only kept ones. With `whole` it raises LogError there."""
        return self._named(self._records.rows(topic, number, start, end, whole=whole))

    def of_keys(
        self, topic: str, number: int, start: int, end: int, keys: Collection[bytes], *, whole: bool = True
    ) -> Iterator[Row]:
        """The rows from offset `start` to before `end` that have one of these keys."""
        return self._named(self._records.rows(topic, number, start, end, keys=keys, whole=whole))

    def containing(self, topic: str, number: int, start: int, end: int, parts: Collection[bytes]) -> Iterator[Row]:
        """The whole rows from offset `start` to before `end` that have one of these parts in their value."""
        return self._named(self._records.rows(topic, number, start, end, parts=parts, whole=True))

    def _named(self, rows: Iterator[Row]) -> Iterator[Row]:
        with errors_named(self.path):
            yield from rows

    def table_rows(self, number: int, start: int = 0, most: int = -1) -> Iterator[Row]:
        """The records of `epoch-table`, all from the same moment, because they can move. `most` limits their number."""
        statement = f'SELECT * FROM "epoch-table-{number}" WHERE "offset" >= ? ORDER BY 1 LIMIT ?'
        return (self._whole(number, row) for row in self._stream_rows(statement, start, most))

    def unfinished_rows(self, number: int) -> Iterator[Row]:
        """The rows of the table, without the closed calls that have no late effect. Two indexes find them."""
        rows = f'SELECT * FROM "epoch-table-{number}"'
        selected = self._stream_rows(f"{rows} WHERE closed_at_ms IS NULL UNION ALL {rows} WHERE is_late")
        return (self._whole(number, row) for row in selected)

    def in_table(self, number: int, condition: str, *values: object) -> list[tuple[bytes, bytes, int | None]]:
        """(key, value, closed_at_ms) of the rows of `epoch-table` that meet an SQL condition."""
        selected = self._query_rows(f'SELECT * FROM "epoch-table-{number}" WHERE {condition}', *values)
        return [(row[2], self._whole(number, row)[3], row[4]) for row in selected]

    def _whole(self, number: int, row: tuple[Any, ...]) -> Row:
        """The record in a row of `epoch-table`. If its loan is lost, the value is empty, and its reader reports it."""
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
        """(closed_at_ms, key) of the calls that closed before `before_ms`, oldest first."""
        statement = f'SELECT closed_at_ms, "key" FROM "epoch-table-{number}" WHERE closed_at_ms < ? ORDER BY 1'
        return self._query_rows(statement, before_ms)

    def count_closed(self, number: int) -> int:
        """The number of closed calls in `epoch-table`. The keys of ledgers begin with NUL."""
        count = f'SELECT count(*) FROM "epoch-table-{number}" WHERE'
        ledgers = self._query_value(
            f"""{count} "key" < x'01' AND +closed_at_ms IS NOT NULL"""
        )  # + chooses the index of keys
        return int(self._query_value(f"{count} closed_at_ms IS NOT NULL") - ledgers)

    def count_closed_between(self, number: int, start_ms: int, end_ms: int) -> int:
        """The number of calls that closed in this range of stream time, and whose row was not written after it."""
        closed = """closed_at_ms >= ?1 AND closed_at_ms < ?2 AND time_ms < ?2 AND +"key" >= x'01'"""
        return int(self._query_value(f'SELECT count(*) FROM "epoch-table-{number}" WHERE {closed}', start_ms, end_ms))

    def of_key(self, topic: str, number: int, key: bytes, end: int = ALL) -> Iterator[Row]:
        """The records with a key before an offset, newest first."""
        return self._named(self._records.newest_first(topic, number, key, end))

    def find(self, topic: str, number: int, start: int, key: bytes, value: bytes) -> int | None:
        """The offset of a record with this content, from `start` on."""
        rows = self._named(self._records.rows(topic, number, start, ALL, keys=[key]))
        return next((row[0] for row in rows if row[3] == value), None)

    def since(self, topic: str, number: int, timestamp_ms: int) -> int:
        """The offset of the first record at this time or later; otherwise the end."""
        with errors_named(self.path):
            return self._records.since(topic, number, timestamp_ms)

    def damage(self) -> str:
        """The damage that SQLite finds in the file, or an empty text."""
        complaints = [str(row[0]) for row in self._query_rows("PRAGMA quick_check(3)")]
        if complaints == ["ok"]:
            return ""
        return "; ".join(complaints)


@contextmanager
def errors_named(path: Path) -> Iterator[None]:
    """Turn the exceptions of SQLite and of the system into this program's errors."""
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
    """The disk has failed or lost a file, and may have the transaction or not. Another processor must read it again."""


def _operational(path: Path, error: sqlite3.OperationalError) -> EpochfenceError:
    """The error for a user that SQLite's error stands for, such as a full disk or a missing permission."""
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
    """Whether the permissions allow to open the file and those that SQLite has beside it."""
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
    """In a read-only folder SQLite must be told that no process writes to the file."""
    log = path.with_name(f"{path.name}-wal")
    if log.exists() and log.stat().st_size:
        return ""
    return "&immutable=1"


def _make_private(path: Path) -> None:
    """Create a missing file, only for its owner, and write it to the disk."""
    try:
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
    except FileExistsError:
        return
    sync_to_disk(path.parent)


def _wait_until_saved(path: Path) -> None:
    """If the lock was deleted with the write-ahead log, the last processor may still have the newest commits."""
    until_s = time.monotonic() + _BUSY_S
    while has_unsaved_user(path):
        if time.monotonic() > until_s:
            raise ClusterError(f"{path}-wal was deleted, and another process still uses it: end that process")
        time.sleep(0.02)


def _new_id() -> str:
    """A new id in Kafka's form for topics."""
    return base64.urlsafe_b64encode(uuid.uuid4().bytes).rstrip(b"=").decode()
