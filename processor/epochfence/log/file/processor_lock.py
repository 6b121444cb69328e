"""The file lock that allows only one processor per SQLite log. The OS releases it when its holder exits."""

import os
import weakref
from pathlib import Path

from epochfence.log.file.paths import is_same_file
from epochfence.system.locks import try_lock

LOCK_SUFFIX = "-lock"

_held_locks: "weakref.WeakSet[ProcessorLock]" = weakref.WeakSet()


class ProcessorLock:
    """A held lock on the log at `path`.

    A client acquires the lock before it spawns the processor, which inherits the descriptor, so two can never start at
    once. Any other forked child closes its copy immediately, or it would hold the lock after its parent died.
    """

    def __init__(self, path: Path, descriptor: int) -> None:
        self._path = _lock_path(path)
        self.descriptor = descriptor
        _held_locks.add(self)

    @classmethod
    def try_acquire(cls, path: Path) -> "ProcessorLock | None":
        """Return the lock, or None if another process holds it. Raises OSError if the file cannot be created."""
        while True:
            descriptor = os.open(_lock_path(path), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                acquired = try_lock(descriptor)
            except BaseException:
                os.close(descriptor)
                raise
            if not acquired:
                os.close(descriptor)
                return None
            if is_same_file(_lock_path(path), descriptor):
                return cls(path, descriptor)
            os.close(descriptor)  # its last owner has just deleted the file

    def close_descriptor(self) -> None:
        """Close this process's descriptor. Any other process that shares it keeps the lock."""
        descriptor = self.descriptor
        self.descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)

    def release(self) -> None:
        """Release the lock and delete its file."""
        if self.descriptor >= 0 and is_same_file(self._path, self.descriptor):
            # Unlink while still locked, so that whoever locks this inode next sees that it is stale.
            self._path.unlink(missing_ok=True)
        self.close_descriptor()


def _lock_path(path: Path) -> Path:
    return path.with_name(f"{path.name}{LOCK_SUFFIX}")


def _close_inherited_locks() -> None:
    for lock in list(_held_locks):
        lock.close_descriptor()


os.register_at_fork(after_in_child=_close_inherited_locks)
