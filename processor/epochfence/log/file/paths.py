"""The paths of a log in a file and of its socket.

While it is in use, four files stand beside `agent.epochfence`: SQLite's `-wal` and `-shm`, the processor's `-lock`, and
its socket.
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
"""A socket's path has 104 bytes on macOS and 108 on Linux."""
_NAME_BYTES = 24


def is_file(address: str) -> bool:
    """Whether an address names a log in a file. Otherwise it is the host:port of a cluster."""
    return address.startswith(SCHEME)


def address_of(path: Path) -> str:
    """The address of the log at `path`, for `path_of`."""
    return f"{SCHEME}{path}"


def path_of(address: str) -> Path:
    """The absolute path of the file in an address such as `file:agent.epochfence`.

    Symbolic links are followed, because two names of one file must give the same lock. Raises UsageError if the file
    cannot hold a log.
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
    """The folder for the user's data: `epochfence` under the XDG data home."""
    data_home = os.environ.get("XDG_DATA_HOME") or "~/.local/share"
    return at_home(Path(data_home)) / "epochfence"


def default_path() -> Path:
    """The file that clients use if no log is named and no local broker runs."""
    return data_folder() / "agent.epochfence"


def is_same_file(path: Path, opened: int) -> bool:
    """Whether the open descriptor still belongs to the file at `path`."""
    try:
        there = path.stat()
    except OSError:
        return False
    here = os.fstat(opened)
    return (there.st_dev, there.st_ino) == (here.st_dev, here.st_ino)


# ---- the socket of the processor ------------------------------------------------------------------------------------


def socket_path(path: Path) -> Path:
    """The socket of the processor for the log at `path`. If the log has a long name, the socket gets a short one."""
    name = os.fsencode(path.name)
    if len(name) <= _NAME_BYTES:
        return path.with_name(f"{path.name}-socket")
    return path.with_name(f"{sha256(name).hexdigest()[:16]}-socket")


def reach(path: Path, use: Callable[[str], None]) -> None:
    """Call `use` with a short path to the socket, because the length of a socket's path is limited."""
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
    """A socket of the same type as the processor's."""
    return socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
