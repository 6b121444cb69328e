"""Notices that a file beside an open SQLite database was deleted, and saves the commits in it.

The newest commits are in `-wal`, and `-shm` is its index. A user or a script may delete them. SQLite does so too:

1. A program copies its own database. POSIX releases all of a process's locks on a file when any descriptor closes.
2. Another program reads the database and finds no lock. It takes itself for the last user and deletes both files.

The first program then commits into a file without a name, and a crash loses those commits.
"""

import ctypes
import fcntl
import os
import sqlite3
from pathlib import Path

_SHARED_LOCK = 510, 0x40000002
"""The length and the start of the bytes that each user of a database locks (SQLite's os.h: SHARED_FIRST)."""

Inode = tuple[int, int]
"""The device and the number of a file."""

abandoned: set[Inode] = set()
"""Databases that this process must not open again. A new connection would share the `-shm` and the locks of the old."""


def inode_of(path: str) -> Inode | None:
    """The file that has this name now, or None."""
    status = _status(path)
    return None if status is None else (status.st_dev, status.st_ino)


def abandon(holder: object, database: Inode | None) -> None:
    """Keep a connection, or an object that has one, open for ever."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(holder))  # otherwise Python closes it at its exit
    if database is not None:
        abandoned.add(database)


class SideFiles:
    """The files of a connection that has had its first transaction. `endings` names more of them."""

    def __init__(self, connection: sqlite3.Connection, path: Path | str, *endings: str) -> None:
        self._connection = connection
        self._path = str(path)
        self._database = inode_of(str(path))
        names = () if path == ":memory:" else (f"{path}{ending}" for ending in ("-wal", "-shm", *endings))
        self._inodes = {name: status.st_ino for name in names if (status := _status(name)) is not None}

    def deleted(self) -> str | None:
        """The name of a file that was deleted or replaced, or None."""
        for name, inode in self._inodes.items():
            status = _status(name)
            if status is None or status.st_ino != inode:
                return name
        return None

    def save(self) -> None:
        """Copy the commits into the database, outside of a transaction. Close afterwards. Raises sqlite3.Error."""
        if not self._is_outdated() and self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()[0][0]:
            raise sqlite3.OperationalError("another program keeps the deleted write-ahead log busy")

    def close(self) -> None:
        """Close the connection, unless that would damage the database."""
        if not self.abandon_if_outdated():
            self._connection.close()
            self._inodes = {}

    def abandon_if_outdated(self) -> bool:
        """Keep an outdated connection open for ever. Closing it would write old pages and delete the new `-wal`."""
        if not self._is_outdated():
            return False
        abandon(self._connection, self._database)
        return True

    def _is_outdated(self) -> bool:
        """Whether another process may have commits in a `-wal` or `-shm` that this connection does not have."""
        wal = f"{self._path}-wal"
        shm = f"{self._path}-shm"
        status = _status(wal)
        if status is None or status.st_size == 0:
            return False
        statuses = ((name, _status(name)) for name in (wal, shm) if name in self._inodes)
        return any(now is not None and now.st_ino != self._inodes[name] for name, now in statuses)


def has_unsaved_user(path: Path, *endings: str) -> bool:
    """Whether another process uses the database with a deleted `-wal`. `endings` names more files.

    Ask before this process opens the database, because the question releases its locks. Raises OSError.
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
        return os.stat(name)  # noqa: PTH116 - each transaction asks, and a Path takes longer than the question
    except OSError:
        return None
