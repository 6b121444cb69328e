"""Starts the broker's process in a session of its own, and ends only that process."""

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from epochfence.log.local_broker import is_ours

POLL_S = 0.05


def spawn(command: Sequence[str], console: Path, directory: Path | None = None) -> int:
    """Start `command` so that it survives this process and its terminal. Returns its pid.

    Its output goes to `console`. `directory` is its working directory, by default the current one.
    """
    console.touch(mode=0o600)
    with console.open("ab") as output:
        # In a new session, neither Ctrl-C nor the end of the terminal stops the broker. os.posix_spawn cannot start
        # one in a Python that was built for an old C library, such as conda's.
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            cwd=directory,
            env=_java_environment(),
            start_new_session=True,
        )
    process.returncode = 0  # otherwise Popen warns that nobody has waited for the process
    return process.pid


def run(command: Sequence[str], timeout_s: float, directory: Path | None = None) -> "subprocess.CompletedProcess[str]":
    """Run a Java program to its end and return its output. Raises subprocess.TimeoutExpired."""
    return subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        timeout=timeout_s,
        check=False,
        cwd=directory,
        env=_java_environment(),
    )


def _java_environment() -> dict[str, str]:
    """With the locale C, Java cannot open files with accents in their path."""
    return {**os.environ, "LC_ALL": "C.UTF-8"}


def terminate(pid: int, token: str, patience_s: float) -> None:
    """End the process if it has the token: with SIGTERM, and after `patience_s` with SIGKILL."""
    for end, wait_s in ((signal.SIGTERM, patience_s), (signal.SIGKILL, patience_s)):
        if not _signal_if_ours(pid, token, end):
            return
        deadline = time.monotonic() + wait_s
        while time.monotonic() < deadline:
            if not is_ours(pid, token):
                return
            time.sleep(POLL_S)


def _signal_if_ours(pid: int, token: str, end: signal.Signals) -> bool:
    """Send a signal to the process. Returns False if it does not have the token or has ended.

    1. Open a handle on the process.
    2. Check its token.
    3. Send the signal through the handle.

    If the process ends between 2 and 3 and another one gets its pid, the handle still means the old process, and the
    other one gets no signal.
    """
    if not hasattr(os, "pidfd_open"):  # other systems than Linux have only the pid
        if not is_ours(pid, token):
            return False
        with suppress(ProcessLookupError):
            os.kill(pid, end)
        return True
    try:
        handle = os.pidfd_open(pid)
    except OSError:
        return False
    try:
        if not is_ours(pid, token):
            return False
        with suppress(ProcessLookupError):
            signal.pidfd_send_signal(handle, end)
        return True
    finally:
        os.close(handle)
