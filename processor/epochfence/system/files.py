"""Atomic and durable file writes."""

import errno
import fcntl
import os
import shutil
from contextlib import suppress
from pathlib import Path

_PRIVATE_MODE = 0o600
_DEFAULT_MODE = 0o666
_UNSUPPORTED_ERRNOS = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)


def replace_file(path: Path, text: str, *, private: bool = False, durable: bool = False) -> None:
    """Write a text file atomically, by renaming a temporary file over it. A failed write leaves the old file intact.

    `private` restricts the file to its owner. Otherwise existing permissions are preserved. `durable` syncs it to disk,
    so that it survives a power failure. May raise OSError.
    """
    temp_path = path.with_name(f".{path.name}.{os.urandom(4).hex()}.new")
    mode = _PRIVATE_MODE if private else _DEFAULT_MODE
    descriptor = os.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            if not private:
                with suppress(FileNotFoundError):
                    shutil.copymode(path, temp_path)
            file.write(text)
            if durable:
                file.flush()
                _sync_descriptor(descriptor)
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
