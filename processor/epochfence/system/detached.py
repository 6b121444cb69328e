"""Start a daemon that outlives this program, such as a file log's processor or the MCP proxy.

The daemon reports whether it started successfully by writing to a pipe and closing it.
"""

import os
import select
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from typing import IO, Any

_CHUNK_BYTES = 65_536


def start_module(
    module: str,
    arguments: Sequence[str],
    *,
    pass_fds: Sequence[int],
    stdout: int | IO[Any],
    stderr: int | IO[Any],
    cwd: str | None = None,
    env: Mapping[str, str] | None = None,
) -> "subprocess.Popen[bytes]":
    """Run `python -m MODULE` in a new session, so that it survives Ctrl-C and a closed terminal. May raise OSError."""
    # -P stops files in the working directory from shadowing modules.
    command = [sys.executable, "-P", "-m", module, *arguments]
    return subprocess.Popen(
        command,
        pass_fds=pass_fds,
        stdin=subprocess.DEVNULL,
        stdout=stdout,
        stderr=stderr,
        start_new_session=True,
        cwd=cwd,
        env=env,
    )


def read_startup_report(pipe: int, timeout_s: float) -> str:
    """Read the pipe to EOF. Raise TimeoutError after `timeout_s`."""
    report = b""
    deadline_s = time.monotonic() + timeout_s
    poller = select.poll()  # `select.select` refuses descriptors above 1,023
    poller.register(pipe, select.POLLIN)
    while poller.poll(max(0.0, deadline_s - time.monotonic()) * 1000):
        chunk = os.read(pipe, _CHUNK_BYTES)
        if not chunk:
            return report.decode("utf-8", "replace")
        report += chunk
    raise TimeoutError
