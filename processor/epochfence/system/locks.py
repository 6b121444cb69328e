"""Locks between the processes of one machine.

A lock belongs to an open file or folder, and a child process that inherits the descriptor shares it. The system
releases the lock when the last descriptor is closed, so a process that is killed leaves no lock behind.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any


def try_lock(file: int | IO[Any]) -> bool:
    """Take the lock of an open file. Returns False at once if another opening of the file has the lock."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def wait_for_lock(file: int | IO[Any]) -> None:
    """Take the lock of an open file. This blocks while another opening of the file has the lock."""
    fcntl.flock(file, fcntl.LOCK_EX)


def unlock(file: int | IO[Any]) -> None:
    """Release the lock, also for a child process that shares the descriptor."""
    fcntl.flock(file, fcntl.LOCK_UN)


@contextmanager
def folder_locked(folder: Path) -> Iterator[None]:
    """Wait for the lock of a folder, and hold it during the block. Raises OSError if the folder cannot be opened."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        wait_for_lock(descriptor)
        try:
            yield
        finally:
            unlock(descriptor)
    finally:
        os.close(descriptor)
