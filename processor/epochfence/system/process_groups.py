"""Start and stop subprocesses, such as MCP servers, in their own process groups.

Each group holds a lock on a pid file through an inherited descriptor. If its parent is killed, another process can use
the lock to tell whether the group is still alive, and stop it without signalling a reused pid.
"""

import asyncio
import fcntl
import os
import secrets
import signal
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from epochfence.system.locks import try_lock, wait_for_lock

_EXIT_TIMEOUT_S = 2.0  # before escalating to the next signal
_POLL_INTERVAL_S = 0.02
_CHUNK_BYTES = 1 << 16


async def start_group(
    command: Sequence[str],
    *,
    environment: Mapping[str, str],
    directory: str,
    fd_map: Mapping[int, int],
    stderr: BinaryIO | None,
    pid_directory: Path | None,
    max_line_bytes: int,
) -> asyncio.subprocess.Process:
    """Start a command with piped stdin and stdout. May raise OSError or ValueError.

    `fd_map` maps extra descriptor numbers in the child to descriptors of this process. The child's standard error is
    copied to `stderr`, which is closed at EOF.
    """
    with ExitStack() as stack:

        def defer_close(descriptor: int) -> int:
            stack.callback(os.close, descriptor)
            return descriptor

        duplicated_fds = {}
        for child_fd, descriptor in fd_map.items():
            # Occupy the target number if it is free, so that none of the pipes created below gets it.
            defer_close(fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, child_fd))
            # Copy the source above all target numbers, so that one dup2 in the child cannot clobber another's source.
            duplicated_fds[child_fd] = defer_close(fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, max(fd_map) + 1))
        pid_fd = None if pid_directory is None else defer_close(_create_pid_file(pid_directory))
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL if stderr is None else defer_close(_open_forwarding_pipe(stderr)),
            env=environment,
            cwd=directory,
            limit=max_line_bytes,
            start_new_session=True,
            pass_fds=[*fd_map] if pid_fd is None else [*fd_map, pid_fd],
            preexec_fn=partial(_remap_fds, duplicated_fds) if duplicated_fds else None,
        )
        if pid_fd is not None:
            os.write(pid_fd, str(process.pid).encode())
        return process


async def stop_group(pid: int, has_exited: Callable[[], bool]) -> bool:
    """Wait for the group to exit, escalating to SIGTERM and then SIGKILL. Return whether it exited."""
    for stop_signal in (None, signal.SIGTERM, signal.SIGKILL):
        if stop_signal is not None and pid > 0:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, stop_signal)
        for _ in range(int(_EXIT_TIMEOUT_S / _POLL_INTERVAL_S)):
            if has_exited():
                return True
            await asyncio.sleep(_POLL_INTERVAL_S)
    return False


async def stop_orphaned_group(pid_file: Path) -> None:
    with pid_file.open() as file:
        if await stop_group(int(file.read() or 0), partial(try_lock, file)):
            pid_file.unlink()


def _create_pid_file(directory: Path) -> int:
    directory.mkdir(exist_ok=True, mode=0o700)
    descriptor = os.open(directory / secrets.token_hex(8), os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    wait_for_lock(descriptor)
    return descriptor


def _remap_fds(fd_map: dict[int, int]) -> None:
    for child_fd, descriptor in fd_map.items():
        os.dup2(descriptor, child_fd)


def _open_forwarding_pipe(target: BinaryIO) -> int:
    """Return a pipe's write end that a thread forwards to `target`, shielding the writer from SIGPIPE."""
    read_end, write_end = os.pipe()

    def copy() -> None:
        with os.fdopen(read_end, "rb", buffering=0) as source, target:
            while chunk := source.read(_CHUNK_BYTES):
                with suppress(OSError):
                    target.write(chunk)
                    target.flush()

    threading.Thread(target=copy, daemon=True).start()
    return write_end
