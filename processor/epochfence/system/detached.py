"""Starts a process that outlives the program, such as the processor of a file or the daemon of the MCP proxy.

The new process reports whether it is ready through a pipe, and then closes the pipe.
"""

import os
import select
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import IO, Any

_PIECE_BYTES = 65_536


def start_module(
    module: str,
    arguments: Sequence[str],
    *,
    inherited: Sequence[int],
    stdout: int | IO[Any],
    stderr: int | IO[Any],
    cwd: str | None = None,
    env: Mapping[str, str] | None = None,
) -> "subprocess.Popen[bytes]":
    """Run `python -m MODULE` in a session of its own, so that Ctrl-C and the end of the terminal do not reach it.

    The process has no input, and gets the descriptors in `inherited`. Raises OSError.
    """
    # With -P no file in the working directory can replace a module.
    command = [sys.executable, "-P", "-m", module, *arguments]
    return subprocess.Popen(
        command,
        pass_fds=inherited,
        stdin=subprocess.DEVNULL,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,
        cwd=cwd,
        env=env,
    )


def read_report(pipe: int, timeout_s: float) -> str:
    """Read a pipe until all its writers have closed it. Raises TimeoutError if that takes longer than `timeout_s`."""
    report = b""
    until_s = time.monotonic() + timeout_s
    readable = select.poll()  # `select.select` refuses descriptors above 1,023
    readable.register(pipe, select.POLLIN)
    while readable.poll(max(0.0, until_s - time.monotonic()) * 1000):
        piece = os.read(pipe, _PIECE_BYTES)
        if not piece:
            return report.decode("utf-8", "replace")
        report += piece
    raise TimeoutError
