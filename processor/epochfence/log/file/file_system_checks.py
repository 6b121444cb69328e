"""Reject locations that would corrupt a SQLite log, such as NFS, and distinguish a log file from its copies."""

import ctypes
import os
import re
import struct
from contextlib import suppress
from pathlib import Path

from epochfence.errors import UsageError

_NETWORK_KINDS = re.compile(r"nfs.*|cifs|smb.*|afs|ceph|lustre|gpfs|beegfs|fuse\.(sshfs|rclone|s3fs|glusterfs|ceph).*")
_HOST_KINDS = re.compile(r"virtiofs|9p|fakeowner|vboxsf|prl_fs|(fuse\.)?(grpcfuse|osxfs|vmhgfs).*")
"""Host directories shared into a VM, as by Docker Desktop.

As on network file systems, SQLite's shared memory is not coherent there, which corrupts a log within minutes.
"""
_MOUNTS = Path("/proc/self/mountinfo")
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX_BYTES = 256
_BTIME_AT = 80


def unreachable(path: Path) -> UsageError:
    return UsageError(f"{path} cannot be reached, because a folder above it is closed to this user: name another file")


def refuse_unfit(path: Path) -> None:
    """Raise UsageError if a log at `path` cannot be written safely."""
    try:
        _refuse_unfit(path)
    except PermissionError:
        raise unreachable(path) from None


def _refuse_unfit(path: Path) -> None:
    folder = path.parent
    if not folder.is_dir():
        raise UsageError(f"{path}: there is no folder {folder}")
    if not os.access(folder, os.W_OK | os.X_OK) or (path.exists() and not os.access(path, os.R_OK | os.W_OK)):
        raise UsageError(
            f"{path}, or a file beside it, cannot be written, and the log needs both. Name another file, or check the "
            "owner and the permissions of the folder"
        )
    kind = file_system_of(folder)
    if _NETWORK_KINDS.fullmatch(kind):
        raise UsageError(
            f"{path} lies on a network file system ({kind}), where locks do not hold between machines and the log "
            "would be damaged: name a file on a disk of this machine, or use a Kafka cluster for several machines"
        )
    if _HOST_KINDS.fullmatch(kind):
        raise UsageError(
            f"{path} lies in a folder of the machine around this one ({kind}), where the log would be damaged: name a "
            "file elsewhere; with Docker, in a named volume"
        )
    if is_mounted_alone(path):
        raise UsageError(
            f"{path} is mounted without its folder. The log also needs the files beside it: mount the folder"
        )
    with suppress(FileNotFoundError):
        if path.stat().st_nlink > 1:
            raise UsageError(
                f"{path} has another name on this disk (a hard link). Under two names the log would be damaged: delete "
                "one of them"
            )


def file_system_of(folder: Path, mounts: Path = _MOUNTS) -> str:
    """Return the file system type as `mount` shows it, or an empty string if unknown.

    A 9p root counts as unknown: some sandboxes use 9p for their entire private disk.
    """
    try:
        device = folder.stat().st_dev
        wanted = f"{os.major(device)}:{os.minor(device)}"
        for line in mounts.read_text("utf-8", "surrogateescape").splitlines():
            before, _, after = line.partition(" - ")
            _, _, number, _, where, *_ = before.split()
            if number == wanted:
                kind = after.split()[0]
                if (kind, where) == ("9p", "/"):
                    return ""
                return kind
    except (OSError, ValueError, IndexError):
        pass
    return ""


def is_mounted_alone(path: Path, mounts: Path = _MOUNTS) -> bool:
    """Return whether the file is bind-mounted without its directory, as into a container."""
    named = str(path).replace("\\", r"\134").replace(" ", r"\040").replace("\t", r"\011").replace("\n", r"\012")
    try:
        lines = mounts.read_text("utf-8", "surrogateescape").splitlines()
    except OSError:
        return False
    return any(line.split(" ")[4:5] == [named] for line in lines)


def identity_of(path: Path) -> str:
    """Return a string that differs between a file and its copies.

    Omits `st_dev`, which can change on a reboot or remount. Never opens the file, because closing it would release
    SQLite's POSIX locks.
    """
    stands = path.stat()
    born = getattr(stands, "st_birthtime", None) or _born(path) or os.statvfs(path).f_fsid
    return f"{stands.st_ino}:{born}"


def _born(path: Path) -> str | None:
    """Return the file's creation time from Linux's statx(2), or None if unavailable."""
    try:
        statx = ctypes.CDLL(None).statx
    except AttributeError:  # an old C library
        return None
    buffer = ctypes.create_string_buffer(_STATX_BYTES)
    failed = statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, buffer)
    (known,) = struct.unpack_from("I", buffer)
    if failed or not known & _STATX_BTIME:
        return None
    seconds, nanoseconds = struct.unpack_from("qI", buffer, _BTIME_AT)
    return f"{seconds}.{nanoseconds:09}"
