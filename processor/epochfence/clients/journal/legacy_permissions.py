"""Tightens the permissions of journal files that older releases created world-readable."""

import stat
from contextlib import suppress
from pathlib import Path


def revoke_read_access(path: str) -> None:
    """Remove read-only group and world access from a journal's SQLite files.

    Write access means that the journal is shared deliberately, so it is left in place.
    """
    for file in (Path(path + suffix) for suffix in ("", "-wal", "-shm")):
        with suppress(OSError):  # it is missing, or another user's
            mode = stat.S_IMODE(file.stat().st_mode)
            if mode & 0o077 and not mode & stat.S_IWOTH:
                file.chmod(mode & (0o770 if mode & stat.S_IWGRP else 0o700))
