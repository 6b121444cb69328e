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

from epochfence.errors import UsageError, tag_not_found
from epochfence.log.file.file_system_checks import unreachable_path_error
from epochfence.text.input import expand_home
from epochfence.text.local_paths import read_path_variable, to_local_path

SCHEME = "file:"
_PROC_FD_DIRECTORY = Path("/proc/self/fd")
_MAX_SOCKET_PATH_BYTES = 100
"""Unix socket paths are limited to 104 bytes on macOS and 108 on Linux."""
_MAX_NAME_BYTES = 24


def is_file_address(address: str) -> bool:
    return address.startswith(SCHEME)


def to_file_address(path: Path) -> str:
    return f"{SCHEME}{path}"


def resolve_log_path(address: str) -> Path:
    """Convert an address such as `file:agent.epochfence` to an absolute path. Raises UsageError if it is unusable.

    Symlinks are resolved, so that all names of a file share one lock.
    """
    raw_path = address.removeprefix(SCHEME).removeprefix("//") if is_file_address(address) else ""
    if not raw_path or "\0" in raw_path:
        raise UsageError(f"{address!r} names no file: write {SCHEME}agent.epochfence")
    path = expand_home(to_local_path(f"a log's {SCHEME}PATH", raw_path))
    try:
        path = path.resolve()
        is_directory = path.is_dir()
    except PermissionError:
        raise unreachable_path_error(path) from None
    except (OSError, RuntimeError) as error:
        raise UsageError(f"{path}: {error}") from None
    if is_directory:
        message = f"{path} is a directory: choose a file in it, such as {SCHEME}{path / 'agent.epochfence'}"
        raise tag_not_found("usable_log", UsageError(message))
    return path


def to_import_path(path: Path) -> Path:
    """Return the file in which `epochfence import` builds a log. It exists from the start of that command."""
    return path.with_name(f"{path.name}-importing")


def require_no_unfinished_import(path: Path) -> None:
    """A new, empty log in the place of a restored one would let every old call run again."""
    if not path.exists() and to_import_path(path).exists():
        raise UsageError(
            f"an import into {path} has not completed: wait for it, or run `epochfence import` again. To begin with an "
            f"empty log instead, delete {to_import_path(path).name}"
        )


def get_data_directory() -> Path:
    data_home = read_path_variable("XDG_DATA_HOME", "~/.local/share")
    return expand_home(data_home) / "epochfence"


def default_log_path() -> Path:
    """Return the file to use when no log is configured and no local broker is running."""
    return get_data_directory() / "agent.epochfence"


def is_same_file(path: Path, descriptor: int) -> bool:
    try:
        path_stat = path.stat()
    except OSError:
        return False
    descriptor_stat = os.fstat(descriptor)
    return (path_stat.st_dev, path_stat.st_ino) == (descriptor_stat.st_dev, descriptor_stat.st_ino)


def socket_path(path: Path) -> Path:
    """Return the socket path for the log at `path`. A long file name is replaced by its hash."""
    name = os.fsencode(path.name)
    if len(name) <= _MAX_NAME_BYTES:
        return path.with_name(f"{path.name}-socket")
    return path.with_name(f"{sha256(name).hexdigest()[:16]}-socket")


def call_with_socket_path(path: Path, operation: Callable[[str], None]) -> None:
    """Call `operation` (bind or connect) with the socket path for the log at `path`.

    A path over the length limit is shortened. Linux does that through /proc/self/fd, which also works if the temporary
    directory is full or read-only. macOS has no such path, and needs a temporary symlink.
    """
    full_path = socket_path(path)
    if len(os.fsencode(full_path)) <= _MAX_SOCKET_PATH_BYTES:
        operation(str(full_path))
        return
    if sys.platform == "linux" and _PROC_FD_DIRECTORY.is_dir():
        directory_fd = os.open(full_path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            operation(str(_PROC_FD_DIRECTORY / str(directory_fd) / full_path.name))
        finally:
            os.close(directory_fd)
        return
    is_tmpdir_too_long = len(os.fsencode(tempfile.gettempdir())) > _MAX_SOCKET_PATH_BYTES // 2
    with tempfile.TemporaryDirectory(prefix="ef-", dir="/tmp" if is_tmpdir_too_long else None) as temp_directory:
        link = Path(temp_directory) / "s"
        link.symlink_to(full_path.parent)
        operation(str(link / full_path.name))


def open_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
