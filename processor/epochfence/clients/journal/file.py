"""The journal in a SQLite file on this machine. Several processes may share it.

Each transaction waits for the disk, so its data survives a loss of power.

The journal uses a write-ahead log, which needs one wait for the disk instead of three. Processes share memory for this
log. A network file system cannot do that, so there the journal has no write-ahead log. In SQLite from 3.7.0 to 3.51.2,
the file may be damaged if one process copies the log back while another resets it
(https://sqlite.org/wal.html#walresetbug). So SQLite does not copy the log back by itself here. This module does it, in
a mode that keeps other writers out.
"""

import os
import re
import sqlite3
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import TracebackType

from epochfence.clients.journal.statements import FORMAT, TABLES, Execute, SqlDoneJournal, SqlStartJournal, Value
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.logger import Log
from epochfence.sqlite_fork_lock import sqlite_use
from epochfence.sqlite_side_files import SideFiles, abandoned, one_process_at_a_time

log = Log()

BUSY_TIMEOUT_S = 30.0
"""Time for which a transaction waits for one of another process."""
_BUSY_PAUSE_S = 0.01
_LOG_BYTES = 4 << 20
"""If the write-ahead log is longer, it is copied back into the file."""
_READERS_MS = 1_000
"""Time for which copying back waits for readers. Other writers wait during this time."""
_MOUNTS = Path("/proc/self/mountinfo")
_NETWORKED = frozenset(
    [
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "fuse.sshfs",
        "glusterfs",
        "gpfs",
        "lustre",
        "nfs",
        "nfs4",
        "smb2",
        "smb3",
        "smbfs",
    ]
)


class JournalError(EpochfenceError):
    """The journal could not record an entry, or it is not known whether it did. Do not start a tool after this."""


class JournalBlockedError(JournalError, ClusterError):
    """The disk is full, or another process writes for too long. Nothing was recorded. The same write may succeed
    later."""


class FileJournal:
    """See `epochfence.clients.journal.interfaces.Journal`. Use it as a context manager. Threads may share it.

    The file at `path` is created if it is missing, but not its directory. Raises UsageError if the file cannot be
    opened or is not a journal. Every later method raises JournalError if the file cannot be written.
    """

    losses = in_doubt_before_ms = 0  # a file forgets nothing

    def __init__(self, path: Path | str) -> None:
        self._path = _whole(str(path))
        self._lock = threading.Lock()
        self._process = os.getpid()
        self._copy_back_at = _LOG_BYTES
        try:
            with sqlite_use:
                self._connect()
        except sqlite3.Error as error:
            raise UsageError(f"the journal {self._path} cannot be opened: {error}") from None

    def _connect(self) -> None:
        if self._path in abandoned:
            raise JournalError(
                f"a file beside the journal {self._path} was deleted, and another process has a new one: start this "
                "program again"
            )
        with ExitStack() as unless_it_opens:
            # isolation_level=None: the module begins no transactions by itself.
            self._connection = sqlite3.connect(
                self._path, isolation_level=None, check_same_thread=False, timeout=BUSY_TIMEOUT_S
            )
            unless_it_opens.callback(self._connection.close)
            self._open()
            unless_it_opens.pop_all()
        self._side_files, self._is_connected = SideFiles(self._connection, self._path, ""), True
        weakref.finalize(self, self._side_files.abandon_if_outdated)  # for a program that does not close the journal

    def _connect_again_if_needed(self) -> None:
        """If the journal or one of SQLite's files beside it was deleted, save the commits and open the files again."""
        deleted = self._side_files.deleted()
        if self._is_connected and deleted is None:
            return
        if not Path(self._path).exists():
            raise JournalError(f"the journal {self._path} was deleted or moved while it was in use: put it back")
        with one_process_at_a_time(Path(self._path)):
            if self._is_connected:
                log.warning("a file of the journal was deleted while it was in use", path=deleted)
                self._side_files.save()
                self._side_files.close()
                self._is_connected = False
            self._connect()

    def _open(self) -> None:
        execute = self._connection.execute
        self._refuse_others(execute)  # first, so that another program's file is not changed
        if self._path != ":memory:" and _is_over_a_network(Path(self._path)):
            log.warning("the journal is on a network file system: use it on one machine only", path=self._path)
            with suppress(sqlite3.OperationalError):  # another process uses a write-ahead log
                execute("PRAGMA journal_mode = DELETE")
        else:
            self._use_write_ahead_log()
        ((mode,),) = execute("PRAGMA journal_mode").fetchall()
        # With NORMAL, the default, a write-ahead log is not synced at a commit, and a loss of power could undo the
        # commit. Without such a log, a commit deletes a file, and EXTRA also syncs the directory.
        execute(f"PRAGMA synchronous = {'FULL' if mode == 'wal' else 'EXTRA'}")
        execute("PRAGMA wal_autocheckpoint = 0")
        execute("PRAGMA fullfsync = ON")  # macOS: fsync alone does not reach the disk
        self._make()

    def _use_write_ahead_log(self) -> None:
        # If several processes open a new file, one of them sets the mode. SQLite does not let the others wait.
        deadline = time.monotonic() + BUSY_TIMEOUT_S
        while True:
            try:
                self._connection.execute("PRAGMA journal_mode = WAL")
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY or time.monotonic() > deadline:
                    raise
                time.sleep(_BUSY_PAUSE_S)
            else:
                return

    def _make(self) -> None:
        with self._transaction() as execute:
            if not self._refuse_others(execute):
                for statement in TABLES:
                    execute(statement, {})
            ((version,),) = execute("SELECT version FROM epochfence_journal_format", {}).fetchall()
        if version != FORMAT:
            raise UsageError(f"the journal {self._path} has format {version}; this program knows {FORMAT}")

    def _refuse_others(self, execute: Callable[..., sqlite3.Cursor]) -> bool:
        """Whether the file is a journal already. Raises UsageError if it is another program's database."""
        names = execute("SELECT name FROM sqlite_master").fetchall()
        if names and ("epochfence_journal_format",) not in names:
            raise UsageError(f"{self._path} is another program's database, not a journal")
        return bool(names)

    def __enter__(self) -> "FileJournal":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Close the file. The recorded entries stay."""
        with self._lock, sqlite_use:
            self._side_files.close()

    def starts(self, topic_id: str, runner: str, owner: str) -> SqlStartJournal:
        """See Journal."""
        return SqlStartJournal(self, topic_id, runner, owner)

    def done_keys(self, topic_id: str, name: str) -> SqlDoneJournal:
        """See Journal."""
        return SqlDoneJournal(self, topic_id, name)

    def run(self, work: Callable[[Execute], Value]) -> Value:
        """See Store. Raises JournalError."""
        with self.transaction() as execute:
            return work(execute)

    @contextmanager
    def transaction(self) -> Iterator[Execute]:
        """A transaction of the journal's file. Raises JournalError, and UsageError in a forked process."""
        if os.getpid() != self._process:
            raise UsageError(f"the journal {self._path} was opened before a fork: open it in each process")
        try:
            with self._lock, sqlite_use:
                self._connect_again_if_needed()
                with self._transaction() as execute:
                    yield execute
                self._connect_again_if_needed()  # the commit must not stay in a file that was deleted meanwhile
                self._copy_log_back()
        except (sqlite3.Error, OSError) as error:
            is_blocked = getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY)
            kind = JournalBlockedError if is_blocked else JournalError
            raise kind(f"the journal {self._path} cannot be written: {error}") from error

    @contextmanager
    def _transaction(self) -> Iterator[Callable[..., sqlite3.Cursor]]:
        # With IMMEDIATE a transaction waits for the lock at its beginning. Otherwise it could fail at its first write.
        self._connection.execute("BEGIN IMMEDIATE")
        try:
            yield self._connection.execute
            self._connection.execute("COMMIT")
        except BaseException:
            if self._connection.in_transaction:  # a full disk has already rolled it back
                self._connection.execute("ROLLBACK")
            raise

    def _copy_log_back(self) -> None:
        """Copy the write-ahead log back if it is long. TRUNCATE keeps writers out meanwhile. SQLite's own copying does
        not."""
        try:
            length = Path(f"{self._path}-wal").stat().st_size
        except OSError:
            return  # there is no write-ahead log
        if length < self._copy_back_at:
            return
        with suppress(sqlite3.Error):  # the commit is durable anyway
            self._connection.execute(f"PRAGMA busy_timeout = {_READERS_MS}")
            ((is_busy, _, _),) = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            self._copy_back_at = length + _LOG_BYTES if is_busy else _LOG_BYTES
        self._connection.execute(f"PRAGMA busy_timeout = {int(BUSY_TIMEOUT_S * 1000)}")


def _whole(path: str) -> str:
    """The path to which SQLite's write-ahead log belongs, also after a change of the working directory."""
    if path == ":memory:":
        return path
    try:
        return str(Path(path).resolve())
    except (OSError, RuntimeError) as error:
        raise UsageError(f"the journal {path} cannot be opened: {error}") from None


def _is_over_a_network(path: Path) -> bool:
    """Whether Linux lists a network file system for the path. False on other systems."""
    try:
        lines = _MOUNTS.read_text("utf-8", "surrogateescape").splitlines()
    except OSError:
        return False
    where, innermost = path.resolve(), (0, "")
    for line in lines:
        mount, _, source = line.partition(" - ")
        point = Path(re.sub(r"\\(\d{3})", lambda octal: chr(int(octal[1], 8)), mount.split()[4]))
        if where.is_relative_to(point):
            innermost = max(innermost, (len(point.parts), source.split()[0]))
    return innermost[1] in _NETWORKED


class MemoryJournal(FileJournal):
    """A journal in memory, for tests. It lasts as long as the object, so it survives the gateway that uses it."""

    def __init__(self) -> None:
        super().__init__(":memory:")
