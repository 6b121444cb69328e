"""Addresses and paths of a SQLite log and its processor's Unix socket.

While `agent.epochfence` is in use, it has four sibling files: SQLite's `-wal` and `-shm`, and the processor's `-lock`
and `-socket`.
"""

import os
import socket
import sys
import tempfile
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path

from epochfence.errors import UsageError
from epochfence.log.file.file_system_checks import unreachable
from epochfence.text.input import at_home

SCHEME = "file:"
_DESCRIPTORS = Path("/proc/self/fd")
_SOCKET_PATH_BYTES = 100
"""Unix socket paths are limited to 104 bytes on macOS and 108 on Linux."""
_NAME_BYTES = 24


def is_file(address: str) -> bool:
    return address.startswith(SCHEME)


def address_of(path: Path) -> str:
    return f"{SCHEME}{path}"


def path_of(address: str) -> Path:
    """Convert an address such as `file:agent.epochfence` to an absolute path. Raises UsageError if it is unusable.

    Symlinks are resolved, so that all names of a file share one lock.
    """
    named = ""
    if is_file(address):
        named = address.removeprefix(SCHEME).removeprefix("//")
    if not named or "\0" in named:
        raise UsageError(f"{address!r} names no file: write {SCHEME}agent.epochfence")
    path = at_home(Path(named))
    try:
        path = path.resolve()
        is_folder = path.is_dir()
    except PermissionError:
        raise unreachable(path) from None
    except (OSError, RuntimeError) as error:
        raise UsageError(f"{path}: {error}") from None
    if is_folder:
        raise UsageError(f"{path} is a folder: name a file in it, as {SCHEME}{path / 'agent.epochfence'}")
    return path


def data_folder() -> Path:
    data_home = os.environ.get("XDG_DATA_HOME") or "~/.local/share"
    return at_home(Path(data_home)) / "epochfence"


def default_path() -> Path:
    """Return the file to use when no log is configured and no local broker is running."""
    return data_folder() / "agent.epochfence"


def is_same_file(path: Path, opened: int) -> bool:
    """Whether the open descriptor still belongs to the file at `path`."""
    try:
        there = path.stat()
    except OSError:
        return False
    here = os.fstat(opened)
    return (there.st_dev, there.st_ino) == (here.st_dev, here.st_ino)


def socket_path(path: Path) -> Path:
    """Return the socket path for the log at `path`. A long file name is replaced by its hash."""
    name = os.fsencode(path.name)
    if len(name) <= _NAME_BYTES:
        return path.with_name(f"{path.name}-socket")
    return path.with_name(f"{sha256(name).hexdigest()[:16]}-socket")


def reach(path: Path, use: Callable[[str], None]) -> None:
    """Call `operation` (bind or connect) with the socket path for the log at `path`.

    A path over the length limit is shortened through /proc/self/fd or a temporary symlink.
    """
    full = socket_path(path)
    if len(os.fsencode(full)) <= _SOCKET_PATH_BYTES:
        use(str(full))
        return
    if sys.platform == "linux" and _DESCRIPTORS.is_dir():
        folder = os.open(full.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            use(str(_DESCRIPTORS / str(folder) / full.name))
        finally:
            os.close(folder)
        return
    is_long = len(os.fsencode(tempfile.gettempdir())) > _SOCKET_PATH_BYTES // 2
    with tempfile.TemporaryDirectory(prefix="ef-", dir="/tmp" if is_long else None) as short:
        link = Path(short) / "s"
        link.symlink_to(full.parent)
        use(str(link / full.name))


def open_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
