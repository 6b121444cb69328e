"""Detect that an open SQLite database's `-wal` or `-shm` file was deleted, and rescue its commits.

`-wal` holds the newest commits, and `-shm` is its index. A user or script may delete them, and so may SQLite itself:

1. A program copies its own database. Closing any descriptor releases all of the process's POSIX locks on the file.
2. Another program reads the database, sees no lock, assumes that it is the last user, and deletes both files.

The first program then commits to an unlinked file, and a crash would lose those commits.
"""

import ctypes
import fcntl
import os
import sqlite3
from pathlib import Path

_SHARED_LOCK_RANGE = 510, 0x40000002
"""(length, start) of the byte range that every SQLite connection locks (SHARED_FIRST in SQLite's os.h)."""

Inode = tuple[int, int]
"""(st_dev, st_ino)."""

abandoned_databases: set[Inode] = set()
"""Databases that this process must not reopen: a new connection would share the leaked one's `-shm` and locks."""


def get_inode(path: str) -> Inode | None:
    status = _stat_or_none(path)
    return None if status is None else (status.st_dev, status.st_ino)


def abandon(holder: object, database: Inode | None) -> None:
    """Deliberately leak a connection, or its owner, so that it is never closed."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(holder))  # otherwise Python closes it at its exit
    if database is not None:
        abandoned_databases.add(database)


class SideFiles:
    """Watches `-wal`, `-shm` and any `extra_suffixes`. Create it after the connection's first transaction."""

    def __init__(self, connection: sqlite3.Connection, path: Path | str, *extra_suffixes: str) -> None:
        self._connection = connection
        self._path = str(path)
        self._database_inode = get_inode(str(path))
        names = () if path == ":memory:" else (f"{path}{suffix}" for suffix in ("-wal", "-shm", *extra_suffixes))
        self._inodes = {name: status.st_ino for name in names if (status := _stat_or_none(name)) is not None}

    def find_deleted(self) -> str | None:
        """Return the name of a watched file that was deleted or replaced, or None."""
        for name, inode in self._inodes.items():
            status = _stat_or_none(name)
            if status is None or status.st_ino != inode:
                return name
        return None

    def checkpoint_wal(self) -> None:
        """Copy the WAL into the database. Call outside a transaction, and close afterwards. Raises sqlite3.Error."""
        if self._is_outdated():
            return
        is_busy = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()[0][0]
        if is_busy:
            raise sqlite3.OperationalError("another program keeps the deleted write-ahead log busy")

    def close(self) -> None:
        """Close the connection, unless that would damage the database."""
        if not self.abandon_if_outdated():
            self._connection.close()
            self._inodes = {}

    def abandon_if_outdated(self) -> bool:
        """Leak an outdated connection, because closing it would write stale pages and delete the new `-wal`."""
        if not self._is_outdated():
            return False
        abandon(self._connection, self._database_inode)
        return True

    def _is_outdated(self) -> bool:
        """Return whether another process has recreated `-wal` or `-shm`, and may have committed there."""
        wal = f"{self._path}-wal"
        shm = f"{self._path}-shm"
        status = _stat_or_none(wal)
        if status is None or status.st_size == 0:
            return False
        statuses = ((name, _stat_or_none(name)) for name in (wal, shm) if name in self._inodes)
        return any(current is not None and current.st_ino != self._inodes[name] for name, current in statuses)


def is_deleted_wal_in_use(path: Path, *extra_suffixes: str) -> bool:
    """Return whether another process has the database open although `-wal` or an extra file is missing.

    Call this before opening the database: the check releases this process's locks on it. Raises OSError.
    """
    if all(_stat_or_none(f"{path}{suffix}") is not None for suffix in ("-wal", *extra_suffixes)):
        return False
    with path.open("r+b") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, *_SHARED_LOCK_RANGE)
        except (BlockingIOError, PermissionError):
            return True
    return False


def _stat_or_none(name: str) -> os.stat_result | None:
    try:
        return os.stat(name)  # noqa: PTH116 - runs per transaction, and building a Path costs more than the stat
    except OSError:
        return None
