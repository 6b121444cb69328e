"""Writes files so that a reader, a crash or a full disk never leaves half of one."""

import fcntl
import os
import shutil
from contextlib import suppress
from pathlib import Path

_ONLY_THE_OWNER = 0o600
_AS_THE_UMASK_SAYS = 0o666


def replace_file(path: Path, text: str, *, private: bool = False, durable: bool = False) -> None:
    """Write a text file completely or not at all. Raises OSError, and then the old file is unchanged.

    The text goes into a new file beside `path`, which then takes its name. Only the owner can read a `private` file.
    Any other file keeps the permissions that it had. A `durable` file also survives a loss of power.
    """
    beside = path.with_name(f".{path.name}.{os.urandom(4).hex()}.new")
    mode = _ONLY_THE_OWNER if private else _AS_THE_UMASK_SAYS
    descriptor = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "w", encoding="utf-8") as file:
            if not private:
                with suppress(FileNotFoundError):
                    shutil.copymode(path, beside)
            file.write(text)
            if durable:
                file.flush()
                os.fsync(descriptor)
        beside.replace(path)
    except BaseException:
        beside.unlink(missing_ok=True)
        raise
    if durable:
        sync_to_disk(path.parent)


def sync_to_disk(path: Path) -> None:
    """Wait until the content of a file, or the names in a folder, are on the disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        if path.is_file() and hasattr(fcntl, "F_FULLFSYNC"):  # on macOS a plain fsync does not reach the disk
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        else:
            os.fsync(descriptor)
    finally:
        os.close(descriptor)
