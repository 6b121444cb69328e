"""The lock of the process that decides. The system releases it when the process ends in any way."""

import os
import weakref
from pathlib import Path

from epochfence.log.file.paths import is_same_file
from epochfence.system.locks import try_lock

LOCK_ENDING = "-lock"

_ours: "weakref.WeakSet[ProcessorLock]" = weakref.WeakSet()


class ProcessorLock:
    """The lock of the log at `path`, held by this process. `take` gets one.

    A lock belongs to the open file, and a child process inherits that. So the process that starts a processor takes the
    lock and passes it on with the descriptor. Two processors can never start. Other forked children release it at once,
    because they would keep the lock after their parent's death.
    """

    def __init__(self, path: Path, descriptor: int) -> None:
        self._path = _lock_path(path)
        self.descriptor = descriptor
        _ours.add(self)

    @classmethod
    def take(cls, path: Path) -> "ProcessorLock | None":
        """The lock, or None if another process has it. Raises OSError if its file cannot be created."""
        while True:
            descriptor = os.open(_lock_path(path), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                is_ours = try_lock(descriptor)
            except BaseException:
                os.close(descriptor)
                raise
            if not is_ours:
                os.close(descriptor)
                return None
            if is_same_file(_lock_path(path), descriptor):
                return cls(path, descriptor)
            os.close(descriptor)  # its last owner has just deleted the file

    def hand_over(self) -> None:
        """Close the descriptor. Another process has it too and keeps the lock."""
        descriptor = self.descriptor
        self.descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)

    def release(self) -> None:
        """Release the lock and delete its file."""
        if self.descriptor >= 0:
            if is_same_file(self._path, self.descriptor):
                self._path.unlink(missing_ok=True)  # deleted before the release, so that others notice it
            self.hand_over()


def _lock_path(path: Path) -> Path:
    return path.with_name(f"{path.name}{LOCK_ENDING}")


def _let_go_in_child() -> None:
    for lock in list(_ours):
        lock.hand_over()


os.register_at_fork(after_in_child=_let_go_in_child)
