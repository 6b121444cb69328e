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

_PATIENCE_S = 2.0
"""How long to wait for an exit before escalating to the next signal."""
_POLL_S = 0.02
_CHUNK_BYTES = 1 << 16


async def start_group(
    command: Sequence[str],
    *,
    environment: Mapping[str, str],
    directory: str,
    files: Mapping[int, int],
    errors: BinaryIO | None,
    pid_files: Path | None,
    line_bytes: int,
) -> asyncio.subprocess.Process:
    """Start a command with piped stdin and stdout. May raise OSError or ValueError.

    `fd_map` maps extra descriptor numbers in the child to descriptors of this process. The child's standard error is
    copied to `stderr`, which is closed at EOF.
    """
    with ExitStack() as stack:

        def closed_later(descriptor: int) -> int:
            stack.callback(os.close, descriptor)
            return descriptor

        copies = {}
        for number, descriptor in files.items():
            # Occupy the target number if it is free, so that none of the pipes created below gets it.
            closed_later(fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, number))
            # Copy the source above all target numbers, so that one dup2 in the child cannot clobber another's source.
            copies[number] = closed_later(fcntl.fcntl(descriptor, fcntl.F_DUPFD_CLOEXEC, max(files) + 1))
        pid_file = None if pid_files is None else closed_later(_new_pid_file(pid_files))
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.DEVNULL if errors is None else closed_later(_pipe_to(errors)),
            env=environment,
            cwd=directory,
            limit=line_bytes,
            start_new_session=True,
            pass_fds=[*files] if pid_file is None else [*files, pid_file],
            preexec_fn=partial(_renumber, copies) if copies else None,
        )
        if pid_file is not None:
            os.write(pid_file, str(process.pid).encode())
        return process


async def end_group(pid: int, has_ended: Callable[[], bool]) -> bool:
    """Wait for the group to exit, escalating to SIGTERM and then SIGKILL. Return whether it exited."""
    for stop_signal in (None, signal.SIGTERM, signal.SIGKILL):
        if stop_signal is not None and pid > 0:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(pid, stop_signal)
        for _ in range(int(_PATIENCE_S / _POLL_S)):
            if has_ended():
                return True
            await asyncio.sleep(_POLL_S)
    return False


async def end_orphaned_group(pid_file: Path) -> None:
    """Stop the group recorded in a pid file, and delete the file once it has exited."""
    with pid_file.open() as file:
        if await end_group(int(file.read() or 0), partial(try_lock, file)):
            pid_file.unlink()


def _new_pid_file(folder: Path) -> int:
    folder.mkdir(exist_ok=True, mode=0o700)
    descriptor = os.open(folder / secrets.token_hex(8), os.O_CREAT | os.O_RDWR | os.O_CLOEXEC, 0o600)
    wait_for_lock(descriptor)
    return descriptor


def _renumber(files: dict[int, int]) -> None:
    for number, descriptor in files.items():
        os.dup2(descriptor, number)


def _pipe_to(target: BinaryIO) -> int:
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
