"""Temporary directories for copies of a log. They have its arguments, and can be twice as large as its backup."""

import os
import shutil
import subprocess
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import mkdtemp

from epochfence.errors import UsageError
from epochfence.system.locks import try_lock, wait_for_lock

_PREFIX = "epochfence-backup-"
_LOCKED_SUFFIX = ".scratch"
"""Given to a directory once it is locked. So one with this suffix and no lock belongs to a process that has died."""


class ScratchDirectory:
    """A private temporary directory. `close` deletes it, and so do garbage collection and the program's exit.

    If the program is killed, a shell that waits for its end deletes it. If that is killed too, as in a power failure,
    the user's next ScratchDirectory does.
    """

    def __init__(self) -> None:
        candidates = os.environ.get("TMPDIR"), "/var/tmp"  # before /tmp, which is often in memory
        parent = next((path for path in candidates if path and os.access(path, os.W_OK)), None)
        unlocked = Path(mkdtemp(prefix=_PREFIX, dir=parent))
        descriptor = os.open(unlocked, os.O_RDONLY)
        wait_for_lock(descriptor)
        self.path = unlocked.rename(f"{unlocked}{_LOCKED_SUFFIX}")
        cleaner = subprocess.Popen(
            ["/bin/sh", "-c", 'read line || rm -rf -- "$0"', self.path.absolute()],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._delete = weakref.finalize(self, _delete, self.path, descriptor, cleaner)
        for other in self.path.parent.glob(f"{_PREFIX}*{_LOCKED_SUFFIX}"):
            with suppress(OSError):  # it is another user's, or already gone
                _delete_if_abandoned(other)

    def close(self) -> None:
        self._delete()


def _delete(directory: Path, descriptor: int, cleaner: subprocess.Popen[bytes]) -> None:
    shutil.rmtree(directory, ignore_errors=True)
    cleaner.communicate(b"done\n")
    os.close(descriptor)


def _delete_if_abandoned(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        if os.fstat(descriptor).st_uid == os.getuid() and try_lock(descriptor):
            shutil.rmtree(directory)
    finally:
        os.close(descriptor)


@contextmanager
def translate_scratch_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise UsageError(
            f"cannot write a temporary file ({error.strerror}): set TMPDIR to a directory with free space"
        ) from None
