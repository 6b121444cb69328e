"""Reject locations that would corrupt a SQLite log, such as NFS, and distinguish a log file from its copies."""

import ctypes
import os
import re
import struct
from contextlib import suppress
from pathlib import Path

from epochfence.errors import UsageError

_NETWORK_FS_TYPES = re.compile(
    r"nfs.*|cifs|smb.*|afs|ceph|lustre|gpfs|beegfs|fuse\.(sshfs|rclone|s3fs|glusterfs|ceph).*"
)
_VM_SHARED_FS_TYPES = re.compile(r"virtiofs|9p|fakeowner|vboxsf|prl_fs|(fuse\.)?(grpcfuse|osxfs|vmhgfs).*")
"""Host directories shared into a VM, as by Docker Desktop.

As on network file systems, SQLite's shared memory is not coherent there, which corrupts a log within minutes.
"""
_MOUNTS = Path("/proc/self/mountinfo")
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX_BYTES = 256
_BTIME_OFFSET = 80


def unreachable_path_error(path: Path) -> UsageError:
    return UsageError(
        f"{path} cannot be reached: permission denied on a parent directory. Fix its permissions, or choose another "
        "file"
    )


def validate_log_path(path: Path) -> None:
    """Raise UsageError if a log at `path` cannot be written safely."""
    try:
        _validate_log_path(path)
    except PermissionError:
        raise unreachable_path_error(path) from None


def _validate_log_path(path: Path) -> None:
    directory = path.parent
    if not directory.is_dir():
        raise UsageError(f"{path}: there is no directory {directory}. Create it, or choose another file")
    if not os.access(directory, os.W_OK | os.X_OK) or (path.exists() and not os.access(path, os.R_OK | os.W_OK)):
        raise UsageError(
            f"{path}, or a file beside it, cannot be written, and the log needs both. Check the owner and permissions "
            "of the file and its directory, or choose another file"
        )
    fs_type = read_file_system_type(directory)
    if _NETWORK_FS_TYPES.fullmatch(fs_type):
        raise UsageError(
            f"{path} is on a network file system ({fs_type}), where locks do not hold between machines and the log "
            "would be damaged: choose a file on a local disk, or use a Kafka cluster for several machines"
        )
    if _VM_SHARED_FS_TYPES.fullmatch(fs_type):
        raise UsageError(
            f"{path} is in a directory shared with the VM's host ({fs_type}), where the log would be damaged: choose "
            "another directory. With Docker, use a named volume"
        )
    if is_single_file_mount(path):
        raise UsageError(
            f"{path} is mounted without its directory. The log also needs the files beside it: mount the directory"
        )
    with suppress(FileNotFoundError):
        if path.stat().st_nlink > 1:
            raise UsageError(
                f"{path} has another name on this disk (a hard link). Under two names the log would be damaged: delete "
                "one of them"
            )


def read_file_system_type(directory: Path, mounts: Path = _MOUNTS) -> str:
    """Return the file system type as `mount` shows it, or an empty string if unknown.

    A 9p root counts as unknown: some sandboxes use 9p for their entire private disk.
    """
    try:
        device = directory.stat().st_dev
        device_id = f"{os.major(device)}:{os.minor(device)}"
        for line in mounts.read_text("utf-8", "surrogateescape").splitlines():
            mount_fields, _, fs_fields = line.partition(" - ")
            _, _, mount_device, _, mount_point, *_ = mount_fields.split()
            if mount_device == device_id:
                fs_type = fs_fields.split()[0]
                return "" if (fs_type, mount_point) == ("9p", "/") else fs_type
    except (OSError, ValueError, IndexError):
        pass
    return ""


def is_single_file_mount(path: Path, mounts: Path = _MOUNTS) -> bool:
    """Return whether the file is bind-mounted without its directory, as into a container."""
    escaped_path = str(path).replace("\\", r"\134").replace(" ", r"\040").replace("\t", r"\011").replace("\n", r"\012")
    try:
        lines = mounts.read_text("utf-8", "surrogateescape").splitlines()
    except OSError:
        return False
    return any(line.split(" ")[4:5] == [escaped_path] for line in lines)  # the fifth field is the mount point


def read_file_identity(path: Path) -> str:
    """Return a string that differs between a file and its copies.

    Omits `st_dev`, which can change on a reboot or remount. Never opens the file, because closing it would release
    SQLite's POSIX locks.
    """
    status = path.stat()
    origin = getattr(status, "st_birthtime", None) or _read_birth_time(path) or os.statvfs(path).f_fsid
    return f"{status.st_ino}:{origin}"


def _read_birth_time(path: Path) -> str | None:
    """Return the file's creation time from Linux's statx(2), or None if unavailable."""
    try:
        statx = ctypes.CDLL(None).statx
    except AttributeError:  # an old C library
        return None
    buffer = ctypes.create_string_buffer(_STATX_BYTES)
    failed = statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer)
    (result_mask,) = struct.unpack_from("I", buffer)
    if failed or not result_mask & _STATX_BTIME:
        return None
    seconds, nanoseconds = struct.unpack_from("qI", buffer, _BTIME_OFFSET)
    return f"{seconds}.{nanoseconds:09}"
