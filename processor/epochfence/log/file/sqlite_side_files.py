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

_SHARED_LOCK = 510, 0x40000002
"""(length, start) of the byte range that every SQLite connection locks (SHARED_FIRST in SQLite's os.h)."""

Inode = tuple[int, int]
"""(st_dev, st_ino)."""

abandoned: set[Inode] = set()
"""Databases that this process must not reopen: a new connection would share the leaked one's `-shm` and locks."""


def inode_of(path: str) -> Inode | None:
    status = _status(path)
    return None if status is None else (status.st_dev, status.st_ino)


def abandon(holder: object, database: Inode | None) -> None:
    """Deliberately leak a connection, or its owner, so that it is never closed."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(holder))  # otherwise Python closes it at its exit
    if database is not None:
        abandoned.add(database)


class SideFiles:
    """Watches `-wal`, `-shm` and any `extra_suffixes`. Create it after the connection's first transaction."""

    def __init__(self, connection: sqlite3.Connection, path: Path | str, *endings: str) -> None:
        self._connection = connection
        self._path = str(path)
        self._database = inode_of(str(path))
        names = () if path == ":memory:" else (f"{path}{ending}" for ending in ("-wal", "-shm", *endings))
        self._inodes = {name: status.st_ino for name in names if (status := _status(name)) is not None}

    def deleted(self) -> str | None:
        """Return the name of a watched file that was deleted or replaced, or None."""
        for name, inode in self._inodes.items():
            status = _status(name)
            if status is None or status.st_ino != inode:
                return name
        return None

    def save(self) -> None:
        """Copy the WAL into the database. Call outside a transaction, and close afterwards. Raises sqlite3.Error."""
        if not self._is_outdated() and self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()[0][0]:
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
        abandon(self._connection, self._database)
        return True

    def _is_outdated(self) -> bool:
        """Return whether another process has recreated `-wal` or `-shm`, and may have committed there."""
        wal = f"{self._path}-wal"
        shm = f"{self._path}-shm"
        status = _status(wal)
        if status is None or status.st_size == 0:
            return False
        statuses = ((name, _status(name)) for name in (wal, shm) if name in self._inodes)
        return any(now is not None and now.st_ino != self._inodes[name] for name, now in statuses)


def has_unsaved_user(path: Path, *endings: str) -> bool:
    """Return whether another process has the database open although `-wal` or an extra file is missing.

    Call this before opening the database: the check releases this process's locks on it. Raises OSError.
    """
    if all(_status(f"{path}{ending}") is not None for ending in ("-wal", *endings)):
        return False
    with path.open("r+b") as file:
        try:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, *_SHARED_LOCK)
        except (BlockingIOError, PermissionError):
            return True
    return False


def _status(name: str) -> os.stat_result | None:
    try:
        return os.stat(name)  # noqa: PTH116 - runs per transaction, and building a Path costs more than the stat
    except OSError:
        return None
