"""A journal (see `interfaces.py`) in a local SQLite file, which several processes may share.

The SQL is in `statements.py`. This module manages the connection:

- Every commit is synced to disk, so that it survives a power failure (`_configure`).
- Recent commits are only in SQLite's *side files* (`-wal` and `-shm`). If someone deletes one, a process that still has
  it open can copy them into the main file. So `ensure_intact` runs before and after every transaction.
- A forked child inherits SQLite's lock state but not the locks, and all connections of a process share that state.
  So `_ConnectionRegistry` keeps one connection per file, and closes it before a fork.
"""

import os
import re
import sqlite3
import stat
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from types import TracebackType

from epochfence.clients.journal.statements import (
    ERASE_BODIES,
    FORMAT_VERSION,
    SCHEMA_STATEMENTS,
    Execute,
    SqlDoneJournal,
    SqlStartJournal,
    Value,
)
from epochfence.errors import ClusterError, EpochfenceError, UsageError
from epochfence.log.file.sqlite_fork_lock import sqlite_fork_guard
from epochfence.log.file.sqlite_side_files import (
    Inode,
    SideFiles,
    abandon,
    abandoned_databases,
    get_inode,
    is_deleted_wal_in_use,
)
from epochfence.logger import Logger
from epochfence.system.files import create_private
from epochfence.system.locks import lock_directory
from epochfence.text.local_paths import explain_url, is_url

log = Logger()

BUSY_TIMEOUT_S = 30.0  # how long a transaction waits for another process's lock
_BUSY_RETRY_DELAY_S = 0.01
_CHECKPOINT_WAL_BYTES = 4 << 20
_CHECKPOINT_INTERVAL_S = 3_600.0  # even for a small WAL, because it still contains erased results
_CHECKPOINT_TIMEOUT_MS = 1_000  # how long a checkpoint waits for readers. Other writers are blocked meanwhile
_MOUNTS = Path("/proc/self/mountinfo")
_NETWORK_FILE_SYSTEMS = re.compile(r"9p|afs|beegfs|ceph|cifs|fuse\.sshfs|glusterfs|gpfs|lustre|nfs4?|smb[23]|smbfs")
_PRIMARY_CODE_MASK = 0xFF  # reduces an extended SQLite error code to its primary code


class JournalError(EpochfenceError):
    """A journal write failed or has an unknown outcome. The tool must not be started."""


class JournalBlockedError(JournalError, ClusterError):
    """The disk is full, or another process held the lock too long. Nothing was written, so a retry is safe."""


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

    # The journal interface reports database failovers through these. A local file has none.
    losses = in_doubt_before_ms = 0

    def __init__(self, path: Path | str) -> None:
        if isinstance(path, str | os.PathLike):
            require_local_journal(path)
        self._path = _resolve_path(str(path))
        self._pid = os.getpid()
        self._connection = _connections.get_or_create(self._path)
        try:
            with self._connection.locked():
                self._connection.ensure_intact()
                self._connection.journals.add(self)
        except (sqlite3.Error, OSError) as error:
            advice = "Pass the plain path of a file, in a directory that exists and is writable"
            raise UsageError(f"the journal {self._path} cannot be opened: {error}. {advice}") from None

    def __enter__(self) -> "FileJournal":
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Close the file. The recorded entries stay."""
        if os.getpid() != self._pid:
            return  # the connection belongs to the parent
        with self._connection.locked():
            self._connection.journals.discard(self)
            if not self._connection.journals:
                self._connection.close()

    def starts(self, topic_id: str, runner: str, owner: str) -> SqlStartJournal:
        """Open a gateway's journal, fencing any earlier process with the same `owner`."""
        return SqlStartJournal(self, topic_id, runner, owner)

    def done_keys(self, topic_id: str, name: str) -> SqlDoneJournal:
        """Open a compensator's journal."""
        return SqlDoneJournal(self, topic_id, name)

    def erase_bodies(self, before_ms: int) -> None:
        """Erase results older than `before_ms`, and vacuum the file so no bytes remain. Raises JournalError."""
        self.run(lambda execute: [execute(statement, {"before_ms": before_ms}) for statement in ERASE_BODIES])
        try:
            with self._connection.locked():
                self._connection.vacuum()
        except sqlite3.Error as error:
            raise JournalError(f"the journal {self._path} cannot be written again: {error}") from error

    def run(self, work: Callable[[Execute], Value]) -> Value:
        """Run `work` in a transaction, and return its result when the commit is durable. Raises JournalError."""
        with self.transaction() as execute:
            return work(execute)

    @contextmanager
    def transaction(self) -> Iterator[Execute]:
        """Open a write transaction. Raises JournalError, or UsageError in a forked child."""
        if os.getpid() != self._pid:
            raise UsageError(f"the journal {self._path} was opened before a fork: open it in each process")
        try:
            with self._connection.locked():
                if self not in self._connection.journals:
                    raise JournalError(f"the journal {self._path} cannot be written: it is closed")
                is_intact = False
                while not is_intact:
                    self._connection.ensure_intact()
                    with self._connection.transaction() as execute:
                        # If a file was deleted while BEGIN waited for its lock, commit nothing and start over.
                        is_intact = self._connection.is_intact()
                        if is_intact:
                            yield execute
                self._connection.ensure_intact()  # the commit must not stay in a file that was deleted meanwhile
                self._connection.checkpoint_if_due()
        except (sqlite3.Error, OSError) as error:
            code = getattr(error, "sqlite_errorcode", 0) & _PRIMARY_CODE_MASK
            error_class = JournalBlockedError if code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY) else JournalError
            raise error_class(f"the journal {self._path} cannot be written: {error}") from error


class _JournalConnection:
    """This process's only connection to a journal file. Use it inside `locked()`."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.journals: weakref.WeakSet[FileJournal] = weakref.WeakSet()
        self._queue_lock = threading.Lock()
        self._in_use_lock = threading.Lock()
        self._inode: Inode | None = None
        self._is_connected = False
        self._checkpoint_at_bytes = _CHECKPOINT_WAL_BYTES
        self._checkpoint_at_s = time.monotonic() + _CHECKPOINT_INTERVAL_S

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Wait for other threads, then for any fork in progress, and only then mark the connection as in use.

        With a single lock, a thread that waits for a fork would keep `close_before_fork` from closing the connection.
        """
        with self._queue_lock, sqlite_fork_guard, self._in_use_lock:
            yield

    def is_same_file(self) -> bool:
        """Return whether the path still refers to the opened inode. True if not opened yet."""
        return self._inode in (None, get_inode(self._path))

    def is_intact(self) -> bool:
        return self._is_connected and self._side_files.find_deleted() is None

    def ensure_intact(self) -> None:
        """Open the file if necessary. If a side file was deleted, recover its commits and reconnect."""
        if self.is_intact():
            return
        if self._is_connected and Path(self._path).exists():
            with lock_directory(Path(self._path).parent):  # the files themselves may be gone
                self._recover_deleted_wal()
                self._disconnect()
                self._require_usable_file()
                self._connect()
        else:
            self._require_usable_file()
            self._wait_for_wal_recovery()
            self._connect()

    def close(self) -> None:
        """Close the connection once no journal uses it. A new journal may reopen it."""
        if self._is_connected:
            with suppress(sqlite3.Error):
                self._recover_deleted_wal()  # SQLite checkpoints only if no other process has the file open
            self._disconnect()
        self._inode = None

    def close_before_fork(self) -> None:
        """Close the connection unless a thread is using it. The next transaction reopens it."""
        if not self._in_use_lock.acquire(blocking=False):
            return
        try:
            with suppress(sqlite3.Error, OSError, EpochfenceError):  # the next transaction reports it
                if self._is_connected:
                    self.ensure_intact()
                    self._disconnect()
        finally:
            self._in_use_lock.release()

    def abandon_if_inherited(self) -> None:
        """In a forked child, mark the file as unusable if the parent could not close it before the fork."""
        if self._is_connected or self._in_use_lock.locked():
            abandon(self, self._inode or get_inode(self._path))

    def _require_usable_file(self) -> None:
        if not self.is_same_file():
            change = "replaced" if Path(self._path).exists() else "deleted or moved"
            raise JournalError(f"the journal {self._path} was {change} while it was in use: put it back")
        if get_inode(self._path) in abandoned_databases:
            raise JournalError(
                f"a file beside the journal {self._path} was deleted and another process has a new one, or this "
                "process was forked during a transaction: start this program again"
            )

    def _wait_for_wal_recovery(self) -> None:
        """Wait while another process has deleted side files open. Without their commits, a tool could run twice."""
        path = Path(self._path)
        deadline = time.monotonic() + BUSY_TIMEOUT_S
        if self._path == ":memory:" or not path.exists() or _is_on_network_fs(path):
            return
        while is_deleted_wal_in_use(path, "-shm"):
            if time.monotonic() > deadline:
                raise sqlite3.OperationalError(
                    "its -wal or -shm file is missing, and another process still uses the journal. That process saves "
                    "its records when it writes or closes the journal, so do not kill it"
                )
            time.sleep(_BUSY_RETRY_DELAY_S)

    def _recover_deleted_wal(self) -> None:
        if (deleted := self._side_files.find_deleted()) is not None:
            log.warning("a file of the journal was deleted while it was in use", path=deleted)
            self._side_files.checkpoint_wal()

    def _connect(self) -> None:
        with ExitStack() as cleanup_on_error:
            if self._path != ":memory:":
                with suppress(OSError):  # SQLite reports the cause
                    create_private(Path(self._path))
            # isolation_level=None disables sqlite3's implicit transactions.
            self._connection = sqlite3.connect(
                self._path, isolation_level=None, check_same_thread=False, timeout=BUSY_TIMEOUT_S
            )
            cleanup_on_error.callback(self._connection.close)
            self._configure()
            cleanup_on_error.pop_all()
        self._side_files: SideFiles = SideFiles(self._connection, self._path, "")  # "" also watches the main file
        self._inode = get_inode(self._path)
        self._is_connected = True
        self._finalizer = weakref.finalize(self, self._side_files.abandon_if_outdated)

    def _disconnect(self) -> None:
        self._side_files.close()
        self._finalizer.detach()
        self._is_connected = False

    def _configure(self) -> None:
        execute = self._connection.execute
        self._check_existing_schema(execute)  # first, so that another program's file is not changed
        if self._path != ":memory:":
            _revoke_read_access(self._path)
        # WAL mode needs one fsync instead of three, but relies on shared memory, which does not span machines.
        if self._path != ":memory:" and _is_on_network_fs(Path(self._path)):
            if not self.journals:  # warn once, not on every reconnect
                log.warning("the journal is on a network file system: use it on one machine only", path=self._path)
            with suppress(sqlite3.OperationalError):  # another process uses a write-ahead log
                execute("PRAGMA journal_mode = DELETE")
        else:
            self._use_write_ahead_log()
        ((mode,),) = execute("PRAGMA journal_mode").fetchall()
        # In WAL mode, NORMAL does not sync on commit. In DELETE mode, a commit unlinks the rollback journal, so the
        # directory must be synced too, which requires EXTRA.
        execute(f"PRAGMA synchronous = {'FULL' if mode == 'wal' else 'EXTRA'}")
        # In SQLite 3.7.0 to 3.51.2, a checkpoint that races with a WAL reset can corrupt the file
        # (https://sqlite.org/wal.html#walresetbug). `checkpoint_if_due` uses TRUNCATE, which blocks other writers.
        execute("PRAGMA wal_autocheckpoint = 0")
        execute("PRAGMA secure_delete = ON")  # an erased result must not stay in a free page
        execute("PRAGMA fullfsync = ON")  # macOS: fsync alone does not reach the disk
        self._create_or_check_tables()

    def _use_write_ahead_log(self) -> None:
        # SQLite ignores the busy timeout when several processes switch a new file to WAL mode, so retry here.
        deadline = time.monotonic() + BUSY_TIMEOUT_S
        while True:
            try:
                self._connection.execute("PRAGMA journal_mode = WAL")
                return
            except sqlite3.OperationalError as error:
                is_busy = (error.sqlite_errorcode & _PRIMARY_CODE_MASK) == sqlite3.SQLITE_BUSY
                if not is_busy or time.monotonic() > deadline:
                    raise
            time.sleep(_BUSY_RETRY_DELAY_S)

    def _create_or_check_tables(self) -> None:
        """Raises UsageError for a journal of another format."""
        with self.transaction() as execute:
            if not self._check_existing_schema(execute):
                for statement in SCHEMA_STATEMENTS:
                    execute(statement, {})
            ((version,),) = execute("SELECT version FROM epochfence_journal_format", {}).fetchall()
        if version != FORMAT_VERSION:
            raise UsageError(
                f"the journal {self._path} has format {version}, but this release supports {FORMAT_VERSION}. "
                "Use the release that wrote it"
            )

    def _check_existing_schema(self, execute: Callable[..., sqlite3.Cursor]) -> bool:
        """Return True for an existing journal and False for an empty database. Otherwise raise UsageError."""
        names = execute("SELECT name FROM sqlite_master").fetchall()
        if names and ("epochfence_journal_format",) not in names:
            raise UsageError(
                f"{self._path} is a database, but not a journal: choose another path. "
                "The log and the journal need separate files"
            )
        return bool(names)

    @contextmanager
    def transaction(self) -> Iterator[Callable[..., sqlite3.Cursor]]:
        # With IMMEDIATE a transaction waits for the lock at its beginning. Otherwise it could fail at its first write.
        self._connection.execute("BEGIN IMMEDIATE")
        try:
            yield self._connection.execute
            self._connection.execute("COMMIT")
        except BaseException:
            if self._connection.in_transaction:  # a full disk has already rolled it back
                self._connection.execute("ROLLBACK")
            raise

    def vacuum(self) -> None:
        """Rebuild the file and truncate the WAL. Raises sqlite3.Error."""
        self._connection.execute("VACUUM")
        ((is_busy, _, _),) = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        if is_busy:
            raise sqlite3.OperationalError("another program is reading it")

    def checkpoint_if_due(self) -> None:
        try:
            wal_bytes = Path(f"{self._path}-wal").stat().st_size
        except OSError:
            return  # there is no write-ahead log
        if wal_bytes < self._checkpoint_at_bytes and time.monotonic() < self._checkpoint_at_s:
            return
        self._checkpoint_at_s = time.monotonic() + _CHECKPOINT_INTERVAL_S
        with suppress(sqlite3.Error):  # the commit is durable anyway
            self._connection.execute(f"PRAGMA busy_timeout = {_CHECKPOINT_TIMEOUT_MS}")
            ((is_busy, _, _),) = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            self._checkpoint_at_bytes = wal_bytes + _CHECKPOINT_WAL_BYTES if is_busy else _CHECKPOINT_WAL_BYTES
        self._connection.execute(f"PRAGMA busy_timeout = {int(BUSY_TIMEOUT_S * 1000)}")


class _ConnectionRegistry:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._connection_by_path: weakref.WeakValueDictionary[str, _JournalConnection] = weakref.WeakValueDictionary()
        sqlite_fork_guard.before_fork.append(self._before_fork)
        os.register_at_fork(after_in_child=self._after_fork_in_child)

    def get_or_create(self, path: str) -> _JournalConnection:
        """Return the shared connection for `path`. In-memory journals never share one."""
        if path == ":memory:":
            return _JournalConnection(path)
        with sqlite_fork_guard, self._lock:
            connection = self._connection_by_path.get(path)
            if connection is None or not connection.is_same_file():
                connection = self._connection_by_path[path] = _JournalConnection(path)
            return connection

    def _before_fork(self) -> None:
        for connection in list(self._connection_by_path.values()):
            connection.close_before_fork()

    def _after_fork_in_child(self) -> None:
        for connection in self._connection_by_path.values():
            connection.abandon_if_inherited()
        self._lock = threading.Lock()
        self._connection_by_path = weakref.WeakValueDictionary()


_connections = _ConnectionRegistry()


def require_local_journal(path: str | os.PathLike[str]) -> None:
    if is_url(path):
        raise UsageError(f"a journal file {explain_url(path)}. For PostgreSQL, use SqlJournal(create_engine(url))")


def _resolve_path(path: str) -> str:
    """Return the real path, so that the WAL can still be found after the working directory changes."""
    if path == ":memory:":
        return path
    try:
        return str(Path(path).resolve())
    except (OSError, RuntimeError) as error:
        raise UsageError(f"the journal {path} cannot be opened: {error}") from None


def _revoke_read_access(path: str) -> None:
    """Older releases created world-readable files. Keep access for those who may write: that sharing is deliberate."""
    for file in (Path(path + suffix) for suffix in ("", "-wal", "-shm")):
        with suppress(OSError):  # it is missing, or another user's
            mode = stat.S_IMODE(file.stat().st_mode)
            if mode & 0o077 and not mode & stat.S_IWOTH:
                file.chmod(mode & (0o770 if mode & stat.S_IWGRP else 0o700))


def _is_on_network_fs(path: Path) -> bool:
    """Whether Linux lists a network file system for the path. False on other systems."""
    try:
        lines = _MOUNTS.read_text("utf-8", "surrogateescape").splitlines()
    except OSError:
        return False
    resolved = path.resolve()
    fs_type_by_depth = {0: ""}  # the deepest mount above the path counts, and the last one if several are stacked
    for line in lines:
        mount, _, source = line.partition(" - ")
        # The fifth field is the mount point, with octal escapes such as \040 for a space.
        mount_point = Path(re.sub(r"\\(\d{3})", lambda octal: chr(int(octal[1], 8)), mount.split()[4]))
        if resolved.is_relative_to(mount_point):
            fs_type_by_depth[len(mount_point.parts)] = source.split()[0]
    return _NETWORK_FILE_SYSTEMS.fullmatch(fs_type_by_depth[max(fs_type_by_depth)]) is not None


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
