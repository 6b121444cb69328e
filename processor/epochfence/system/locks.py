"""Exclusive inter-process locks based on `flock`.

A child process that inherits the descriptor shares the lock. The kernel releases it when the last descriptor closes, so
a killed process leaves no stale lock.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any


def try_lock(file: int | IO[Any]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def wait_for_lock(file: int | IO[Any]) -> None:
    fcntl.flock(file, fcntl.LOCK_EX)


def unlock(file: int | IO[Any]) -> None:
    """Release the lock, including for child processes that share the descriptor."""
    fcntl.flock(file, fcntl.LOCK_UN)


@contextmanager
def lock_directory(directory: Path) -> Iterator[None]:
    """Hold a lock on the directory, blocking until it is free. Raise OSError if it cannot be opened."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        wait_for_lock(descriptor)
        try:
            yield
        finally:
            unlock(descriptor)
    finally:
        os.close(descriptor)
