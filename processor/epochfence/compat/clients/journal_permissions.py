"""Earlier releases created journal files that other users could read."""

import stat
from contextlib import suppress
from pathlib import Path


def revoke_read_access(path: str) -> None:
    """Take away the permissions of users who can only read the journal, which earlier versions gave them.

    Users who may write share the journal on purpose, so they keep their permissions.
    """
    for file in (Path(path + ending) for ending in ("", "-wal", "-shm")):
        with suppress(OSError):  # it is missing, or another user's
            mode = stat.S_IMODE(file.stat().st_mode)
            if mode & 0o077 and not mode & stat.S_IWOTH:
                file.chmod(mode & (0o770 if mode & stat.S_IWGRP else 0o700))
