"""Notices that a file beside an open SQLite database was deleted, and saves the commits in it.

The newest commits are in `-wal`, and `-shm` is its index. A person or a script may delete them. SQLite does so too:

1. A program copies its own database. POSIX releases all of a process's locks on a file when any descriptor closes.
2. Another program reads the database and finds no lock. It takes itself for the last user and deletes both files.

The first program then commits into a file without a name, and a crash loses those commits.
"""

import os
import sqlite3
from pathlib import Path


class SideFiles:
    """The files beside a database that has had its first transaction. `endings` names more of them."""

    def __init__(self, path: Path | str, *endings: str) -> None:
        self._wal = f"{path}-wal"
        found = {name: _status(name) for name in (f"{path}{ending}" for ending in ("-wal", "-shm", *endings))}
        self._inodes = {name: status.st_ino for name, status in found.items() if status is not None}

    def deleted(self) -> str | None:
        """The name of a file that was deleted or replaced, or None."""
        for name, inode in self._inodes.items():
            status = _status(name)
            if status is None or status.st_ino != inode:
                return name
        return None

    def save(self, connection: sqlite3.Connection) -> None:
        """Copy the commits into the database, outside of a transaction. Close the connection afterwards.

        Nothing is copied if another process has committed into a new `-wal`, because old pages would damage the
        database. Raises sqlite3.Error.
        """
        status = _status(self._wal)
        if status is None or status.st_size == 0 or status.st_ino == self._inodes.get(self._wal):
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def _status(name: str) -> os.stat_result | None:
    try:
        return os.stat(name)  # noqa: PTH116 - each transaction asks, and a Path takes longer than the question
    except OSError:
        return None
