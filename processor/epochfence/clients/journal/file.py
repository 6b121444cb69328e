"""The journal in a SQLite file on this machine. Several processes may share it.

Each transaction waits for the disk, so its data survives a loss of power.

The journal uses a write-ahead log, which needs one wait for the disk instead of three. Processes share memory for this
log. A network file system cannot do that, so there the journal has no write-ahead log. In SQLite from 3.7.0 to 3.51.2,
the file may be damaged if one process copies the log back while another resets it
(https://sqlite.org/wal.html#walresetbug). So SQLite does not copy the log back by itself here. This module does it, in
a mode that keeps other writers out.

All connections of a process to one file share SQLite's locks and its `-shm`. A forked process inherits SQLite's notes
about these locks, but not the locks. So a process has one connection for each file, and closes it before a fork.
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

from epochfence.clients.journal.statements import (
    ERASE_BODIES,
    FORMAT,
    TABLES,
    Execute,
    SqlDoneJournal,
    SqlStartJournal,
    Value,
)
from epochfence.compat.clients.journal_permissions import revoke_read_access
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.log.file.sqlite_fork_lock import sqlite_use
from epochfence.log.file.sqlite_side_files import (
    Inode,
    SideFiles,
    abandon,
    abandoned,
    has_unsaved_user,
    inode_of,
)
from epochfence.logger import Log
from epochfence.system.locks import folder_locked

log = Log()

BUSY_TIMEOUT_S = 30.0
"""Time for which a transaction waits for one of another process."""
_BUSY_PAUSE_S = 0.01
_LOG_BYTES = 4 << 20
"""If the write-ahead log is longer, it is copied back into the file."""
_LOG_S = 3_600.0
"""It is also copied back after this time, because it has answers that the journal has dropped."""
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
    """The disk is full, or another process writes for too long.

    Nothing was recorded. The same write may succeed later.
    """


class FileJournal:
    """A journal of gateways and compensators in a SQLite file. Use it as a context manager. Threads may share it.

    The file at `path` is created if it is missing, but not its directory. Raises UsageError if the file cannot be
    opened or is not a journal. Every later method raises JournalError if the file cannot be written. Only its
    owner can read a new file.

    Example:

        import asyncio
        from epochfence.clients import FileJournal, Planner, ToolGateway, connect

        async def main(journal):
            async with connect() as connection, Planner(connection) as planner:
                async with ToolGateway(connection, {"reserve": lambda run: "seat 12"}, journal=journal):
                    assert (await planner.call("reserve")).payload == b"seat 12"

        with FileJournal("gateway.sqlite") as journal:  # the next start must use the same file
            asyncio.run(main(journal))
    """

    losses = in_doubt_before_ms = 0  # a file forgets nothing

    def __init__(self, path: Path | str) -> None:
        self._path = _absolute(str(path))
        self._process = os.getpid()
        self._database = _connections.at(self._path)
        try:
            with self._database.turn():
                self._database.connect_if_needed()
                self._database.users.add(self)
        except (sqlite3.Error, OSError) as error:
            raise UsageError(f"the journal {self._path} cannot be opened: {error}") from None

    def __enter__(self) -> "FileJournal":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Close the file. The recorded entries stay."""
        if os.getpid() != self._process:
            return  # the connection belongs to the parent
        with self._database.turn():
            self._database.users.discard(self)
            if not self._database.users:
                self._database.close()

    def starts(self, topic_id: str, runner: str, owner: str) -> SqlStartJournal:
        """The journal of one gateway. From now on, an earlier process with the same owner is fenced."""
        return SqlStartJournal(self, topic_id, runner, owner)

    def done_keys(self, topic_id: str, name: str) -> SqlDoneJournal:
        """The journal of one compensator."""
        return SqlDoneJournal(self, topic_id, name)

    def erase_bodies(self, before_ms: int) -> None:
        """Drop the answers from before a time, and write the file again without deleted bytes. Raises JournalError."""
        self.run(lambda execute: [execute(statement, {"before_ms": before_ms}) for statement in ERASE_BODIES])
        try:
            with self._database.turn():
                self._database.write_anew()
        except sqlite3.Error as error:
            raise JournalError(f"the journal {self._path} cannot be written again: {error}") from error

    def run(self, work: Callable[[Execute], Value]) -> Value:
        """Run `work` in a transaction, and return its result when the commit is durable. Raises JournalError."""
        with self.transaction() as execute:
            return work(execute)

    @contextmanager
    def transaction(self) -> Iterator[Execute]:
        """A transaction of the journal's file. Raises JournalError, and UsageError in a forked process."""
        if os.getpid() != self._process:
            raise UsageError(f"the journal {self._path} was opened before a fork: open it in each process")
        try:
            with self._database.turn():
                if self not in self._database.users:
                    raise JournalError(f"the journal {self._path} cannot be written: it is closed")
                while True:
                    self._database.connect_if_needed()
                    with self._database.transaction() as execute:
                        if self._database.is_whole():  # a file may be deleted while the transaction waits for its lock
                            yield execute
                            break
                self._database.connect_if_needed()  # the commit must not stay in a file that was deleted meanwhile
                self._database.copy_log_back()
        except (sqlite3.Error, OSError) as error:
            is_blocked = getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY)
            message = f"the journal {self._path} cannot be written: {error}"
            if is_blocked:
                raise JournalBlockedError(message) from error
            raise JournalError(message) from error


class _JournalConnection:
    """This process's connection to the file of a journal. Use it inside `turn`."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.users: weakref.WeakSet[FileJournal] = weakref.WeakSet()
        self._queue = threading.Lock()
        """Threads wait here for their turn. A thread that waits for a fork has only this lock."""
        self._working = threading.Lock()
        self._inode: Inode | None = None
        self._is_connected = False
        self._copy_back_at = _LOG_BYTES
        self._copy_back_at_s = time.monotonic() + _LOG_S

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Keep other threads and forks away from the connection."""
        with self._queue, sqlite_use, self._working:
            yield

    def is_in_place(self) -> bool:
        """Whether the file still has its name. True before it is opened."""
        return self._inode in (None, inode_of(self._path))

    def is_whole(self) -> bool:
        """Whether the connection is open and none of its files was deleted."""
        return self._is_connected and self._side_files.deleted() is None

    def connect_if_needed(self) -> None:
        """Open the file. If one of SQLite's files beside it was deleted, save the commits and open it again."""
        if self.is_whole():
            return
        if self._is_connected and Path(self._path).exists():
            with folder_locked(Path(self._path).parent):  # the files themselves may be gone
                self._save_deleted_files()
                self._disconnect()
                self._refuse_lost_file()
                self._connect()
        else:
            self._refuse_lost_file()
            self._wait_until_saved()
            self._connect()

    def close(self) -> None:
        """Close the connection after the last journal. A new journal may open it again."""
        if self._is_connected:
            with suppress(sqlite3.Error):
                self._save_deleted_files()  # SQLite saves only if no other process has the file open
            self._disconnect()
        self._inode = None

    def close_before_fork(self) -> None:
        """Close the connection unless a thread works with it. The next transaction opens it again."""
        if not self._working.acquire(blocking=False):
            return
        try:
            with suppress(sqlite3.Error, OSError, EpochfenceError):  # the next transaction reports it
                if self._is_connected:
                    self.connect_if_needed()
                    self._disconnect()
        finally:
            self._working.release()

    def abandon_if_inherited(self) -> None:
        """Keep a forked process away from a file that its parent could not close."""
        if self._is_connected or self._working.locked():
            abandon(self, self._inode or inode_of(self._path))

    def _refuse_lost_file(self) -> None:
        """Raise JournalError if the file that this process has used is gone, or must not be used here any more."""
        if not self.is_in_place():
            how = "replaced" if Path(self._path).exists() else "deleted or moved"
            raise JournalError(f"the journal {self._path} was {how} while it was in use: put it back")
        if inode_of(self._path) in abandoned:
            raise JournalError(
                f"a file beside the journal {self._path} was deleted and another process has a new one, or this "
                "process was forked during a transaction: start this program again"
            )

    def _wait_until_saved(self) -> None:
        """Wait while another process still uses deleted files of this journal.

        These files may have the newest records, and without them a tool could run twice.
        """
        path = Path(self._path)
        deadline = time.monotonic() + BUSY_TIMEOUT_S
        if self._path == ":memory:" or not path.exists() or _is_over_a_network(path):
            return
        while has_unsaved_user(path, "-shm"):
            if time.monotonic() > deadline:
                raise sqlite3.OperationalError(
                    "its -wal or -shm file is missing, and another process still uses the journal. That process saves "
                    "its records when it writes or closes the journal, so do not kill it"
                )
            time.sleep(_BUSY_PAUSE_S)

    def _save_deleted_files(self) -> None:
        """If a file beside the journal was deleted, copy its commits into the journal's own file."""
        if (deleted := self._side_files.deleted()) is not None:
            log.warning("a file of the journal was deleted while it was in use", path=deleted)
            self._side_files.save()

    def _connect(self) -> None:
        """Open the file, and create it for its owner alone if it is missing.

        Note its inodes, to notice a deletion later.
        """
        with ExitStack() as unless_it_opens:
            if self._path != ":memory:":
                _create_for_owner(self._path)
            # isolation_level=None: the module begins no transactions by itself.
            self._connection = sqlite3.connect(
                self._path, isolation_level=None, check_same_thread=False, timeout=BUSY_TIMEOUT_S
            )
            unless_it_opens.callback(self._connection.close)
            self._configure()
            unless_it_opens.pop_all()
        self._side_files: SideFiles = SideFiles(self._connection, self._path, "")
        self._inode = inode_of(self._path)
        self._is_connected = True
        self._unless_closed = weakref.finalize(self, self._side_files.abandon_if_outdated)

    def _disconnect(self) -> None:
        """Close the connection to SQLite. The next transaction opens it again."""
        self._side_files.close()
        self._unless_closed.detach()
        self._is_connected = False

    def _configure(self) -> None:
        """Check a new connection's file, and set the modes in which a commit survives a loss of power."""
        execute = self._connection.execute
        self._refuse_other_database(execute)  # first, so that another program's file is not changed
        if self._path != ":memory:":
            revoke_read_access(self._path)
        if self._path != ":memory:" and _is_over_a_network(Path(self._path)):
            if not self.users:  # not after each fork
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
        execute("PRAGMA secure_delete = ON")  # a dropped answer must not stay in a free page
        execute("PRAGMA fullfsync = ON")  # macOS: fsync alone does not reach the disk
        self._create_or_check_tables()

    def _use_write_ahead_log(self) -> None:
        """Switch the file to a write-ahead log. While another process does the same, wait for it."""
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

    def _create_or_check_tables(self) -> None:
        """Create the tables of a new journal. Raises UsageError for a journal of another format."""
        with self.transaction() as execute:
            if not self._refuse_other_database(execute):
                for statement in TABLES:
                    execute(statement, {})
            ((version,),) = execute("SELECT version FROM epochfence_journal_format", {}).fetchall()
        if version != FORMAT:
            raise UsageError(f"the journal {self._path} has format {version}; this program knows {FORMAT}")

    def _refuse_other_database(self, execute: Callable[..., sqlite3.Cursor]) -> bool:
        """Whether the file is a journal already. Raises UsageError if it is another program's database."""
        names = execute("SELECT name FROM sqlite_master").fetchall()
        if names and ("epochfence_journal_format",) not in names:
            raise UsageError(f"{self._path} is another program's database, not a journal")
        return bool(names)

    @contextmanager
    def transaction(self) -> Iterator[Callable[..., sqlite3.Cursor]]:
        """A transaction. Raises sqlite3.Error."""
        # With IMMEDIATE a transaction waits for the lock at its beginning. Otherwise it could fail at its first write.
        self._connection.execute("BEGIN IMMEDIATE")
        try:
            yield self._connection.execute
            self._connection.execute("COMMIT")
        except BaseException:
            if self._connection.in_transaction:  # a full disk has already rolled it back
                self._connection.execute("ROLLBACK")
            raise

    def write_anew(self) -> None:
        """Write the file again, and empty the write-ahead log. Raises sqlite3.Error."""
        self._connection.execute("VACUUM")
        if self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()[0][0]:
            raise sqlite3.OperationalError("another program is reading it")

    def copy_log_back(self) -> None:
        """Copy the write-ahead log back if it is long or old.

        TRUNCATE keeps writers out meanwhile. SQLite's own copying does not.
        """
        try:
            length = Path(f"{self._path}-wal").stat().st_size
        except OSError:
            return  # there is no write-ahead log
        if length < self._copy_back_at and time.monotonic() < self._copy_back_at_s:
            return
        self._copy_back_at_s = time.monotonic() + _LOG_S
        with suppress(sqlite3.Error):  # the commit is durable anyway
            self._connection.execute(f"PRAGMA busy_timeout = {_READERS_MS}")
            ((is_busy, _, _),) = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            self._copy_back_at = length + _LOG_BYTES if is_busy else _LOG_BYTES
        self._connection.execute(f"PRAGMA busy_timeout = {int(BUSY_TIMEOUT_S * 1000)}")


class _JournalConnections:
    """The connections of this process's journals, one for each file."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._all: weakref.WeakValueDictionary[str, _JournalConnection] = weakref.WeakValueDictionary()
        sqlite_use.before_fork.append(self._before_fork)
        os.register_at_fork(after_in_child=self._after_in_child)

    def at(self, path: str) -> _JournalConnection:
        """The connection to the file at this path. Each journal in memory gets one of its own."""
        if path == ":memory:":
            return _JournalConnection(path)
        with sqlite_use, self._lock:
            connection = self._all.get(path)
            if connection is None or not connection.is_in_place():
                connection = self._all[path] = _JournalConnection(path)
            return connection

    def _before_fork(self) -> None:
        """Close each connection that is not in use, because a child must not inherit it."""
        for connection in list(self._all.values()):
            connection.close_before_fork()

    def _after_in_child(self) -> None:
        """In a forked process, give up the inherited connections, and begin without any."""
        for connection in self._all.values():
            connection.abandon_if_inherited()
        self._lock = threading.Lock()
        self._all = weakref.WeakValueDictionary()


_connections = _JournalConnections()


def _absolute(path: str) -> str:
    """The path to which SQLite's write-ahead log belongs, also after a change of the working directory."""
    if path == ":memory:":
        return path
    try:
        return str(Path(path).resolve())
    except (OSError, RuntimeError) as error:
        raise UsageError(f"the journal {path} cannot be opened: {error}") from None


def _create_for_owner(path: str) -> None:
    """Create the file, if it is missing, so that only its owner can read its keys and answers.

    SQLite gives the files beside it the same permissions.
    """
    with suppress(OSError):  # it exists, or SQLite reports the cause
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))


def _is_over_a_network(path: Path) -> bool:
    """Whether Linux lists a network file system for the path. False on other systems."""
    try:
        lines = _MOUNTS.read_text("utf-8", "surrogateescape").splitlines()
    except OSError:
        return False
    resolved = path.resolve()
    innermost = (0, "")  # the depth of the deepest mount point above the path, and its type of file system
    for line in lines:
        mount, _, source = line.partition(" - ")
        mount_point = Path(re.sub(r"\\(\d{3})", lambda octal: chr(int(octal[1], 8)), mount.split()[4]))
        if resolved.is_relative_to(mount_point):
            innermost = max(innermost, (len(mount_point.parts), source.split()[0]))
    return innermost[1] in _NETWORKED


class MemoryJournal(FileJournal):
    """A journal in memory, for tests. It lasts as long as the object, so it survives the gateway that uses it.

    Example:

        import asyncio
        from epochfence.clients import MemoryJournal, Planner, ToolGateway, connect

        async def main(journal):
            async with connect() as connection, Planner(connection) as planner:
                async with ToolGateway(connection, {"reserve": lambda run: "seat 12"}, journal=journal):
                    assert (await planner.call("reserve")).payload == b"seat 12"

        asyncio.run(main(MemoryJournal()))
    """

    def __init__(self) -> None:
        super().__init__(":memory:")
