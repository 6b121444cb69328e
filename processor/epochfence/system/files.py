"""Private, atomic and durable file writes.

Files may hold arguments and results, so each new one is for its owner only, whatever the umask.
"""

import errno
import fcntl
import os
import shutil
import stat
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

_PRIVATE_MODE = 0o600
_UNSUPPORTED_ERRNOS = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def open_private(path: Path, *, exclusive: bool = False) -> BinaryIO:
    """Open a file for writing, and take away any access of other users. `exclusive` requires a new file."""
    return open(path, "xb" if exclusive else "wb", opener=_open_descriptor)


def _open_descriptor(path: str, flags: int) -> int:
    descriptor = os.open(path, flags, _PRIVATE_MODE)
    with suppress(OSError):  # another user's file, or a file system without modes
        if stat.S_ISREG(os.fstat(descriptor).st_mode):  # not a terminal or /dev/null
            os.fchmod(descriptor, _PRIVATE_MODE)
    return descriptor


def write_private(path: Path, content: bytes) -> None:
    with open_private(path) as file:
        file.write(content)


def create_private(path: Path) -> bool:
    """Create an empty file for SQLite, which copies the mode to its side files. Return False if it exists.

    An existing file is not opened, because closing any descriptor releases the process's POSIX locks on it.
    """
    try:
        open_private(path, exclusive=True).close()
    except FileExistsError:
        return False
    return True


def replace_file(path: Path, text: str, *, private: bool = False, durable: bool = False) -> None:
    """Write a text file atomically, by renaming a temporary file over it. A failed write leaves the old file intact.

    It keeps the old file's permissions, unless it is `private`. `durable` syncs it to disk, so that it survives a power
    failure. May raise OSError.
    """
    temp_path = path.with_name(f".{path.name}.{os.urandom(4).hex()}.new")
    file = open_private(temp_path, exclusive=True)
    try:
        with file:
            if not private:
                with suppress(FileNotFoundError):
                    shutil.copymode(path, temp_path)
            file.write(text.encode())
            if durable:
                file.flush()
                _sync_descriptor(file.fileno())
        temp_path.replace(path)
    except BaseException:
        temp_path.unlink(missing_ok=True)
        raise
    if durable:
        sync_to_disk(path.parent)


def sync_to_disk(path: Path) -> None:
    """Flush a file's contents or a directory's entries to disk. May raise OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        _sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def _sync_descriptor(descriptor: int) -> None:
    """On macOS, fsync leaves the data in the drive's cache. Use F_FULLFSYNC where the file system supports it."""
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in _UNSUPPORTED_ERRNOS:
                raise
    os.fsync(descriptor)
