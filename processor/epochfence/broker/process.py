"""Starts and stops the local Kafka broker's Java process.

The broker outlives the program that started it, so its saved pid may since have been reused. A unique `token` on the
broker's command line identifies it, and is checked before any signal is sent.
"""

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

from epochfence.log.local_broker import is_broker_process

POLL_INTERVAL_S = 0.05


def spawn(command: Sequence[str], output_file: Path, directory: Path | None = None) -> int:
    """Start a detached process in `directory`, append its output to `output_file`, and return its pid."""
    output_file.touch(mode=0o600)
    with output_file.open("ab") as output:
        # A new session shields the broker from Ctrl-C and terminal hangup. os.posix_spawn cannot create one if Python
        # was built against an old C library, as conda's is.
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


def run_java_tool(
    command: Sequence[str], timeout_s: float, directory: Path | None = None
) -> "subprocess.CompletedProcess[str]":
    """Run a Java program to completion and capture its output. Raises subprocess.TimeoutExpired."""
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
    """Force a UTF-8 locale: in the C locale, Java cannot open non-ASCII paths."""
    return {**os.environ, "LC_ALL": "C.UTF-8"}


def terminate(pid: int, token: str, timeout_s: float) -> None:
    """Stop the broker with SIGTERM, and with SIGKILL if it is still running after `timeout_s`."""
    for signum in (signal.SIGTERM, signal.SIGKILL):
        if not _signal_if_broker(pid, token, signum):
            return
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            if not is_broker_process(pid, token):
                return
            time.sleep(POLL_INTERVAL_S)


def _signal_if_broker(pid: int, token: str, signum: signal.Signals) -> bool:
    """Signal the process. Return False if it has exited or does not have the token.

    The pidfd is opened before the token is checked. If the pid is reused between the check and the signal, the pidfd
    still refers to the old process, so the new one is never signaled.
    """
    with ExitStack() as stack:
        send_signal = partial(os.kill, pid)
        if hasattr(os, "pidfd_open"):  # only on Linux
            try:
                pidfd = os.pidfd_open(pid)
            except OSError:
                return False
            stack.callback(os.close, pidfd)
            send_signal = partial(signal.pidfd_send_signal, pidfd)
        if not is_broker_process(pid, token):
            return False
        with suppress(ProcessLookupError):
            send_signal(signum)
        return True
