"""The parent process of `epochfence run`, which keeps one worker running per slot (a fixed group member name).

What happens when a worker exits depends on its exit code:
- 2 (UsageError) or 4 (LogError): an operator must act. The parent stops all workers and exits with this code.
- 5 (FencedError): another process has the slot. A sole worker is not restarted; one of several is, with backoff.
- 3 (ClusterError, StoreError): the cluster or the disk is unavailable. The worker is restarted after a short delay.
- Any other: the worker is restarted with exponential backoff.

If errors have halted all partitions of one of several workers, it reports that and keeps them, because another worker
would halt them too. Once no worker has a healthy partition, the parent exits with code 4.

Each worker runs in its own session, so Ctrl-C reaches only the parent, which then sends SIGTERM. A worker's standard
input is a socket to the parent. The worker writes its status there, and exits when the socket closes. Its last report
says how it is ending, because a crash during its exit would hide the exit code.
"""

import os
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager, suppress
from enum import Enum
from types import FrameType

from epochfence.errors import ClusterError, EpochfenceError, FencedError, LogError, StoreError, UsageError
from epochfence.logger import Logger
from epochfence.system.backoff import backoff_delay

log = Logger()

_INITIAL_BACKOFF_S = 0.5
_FENCED_BACKOFF_S = 5.0
_MAX_BACKOFF_S = 60.0
_CLUSTER_MAX_BACKOFF_S = 4.0
"""Short, because the cluster may be back at any moment and a starting worker waits for it anyway."""
_BACKOFF_RESET_S = 60.0
"""A worker that runs this long has its failure count reset."""
_TICK_S = 0.1
_KILL_AFTER_S = 40.0
_SIGNAL_DEBOUNCE_S = 1.0
"""Process managers send several signals for one request to stop. Within this time they count as one."""
STORE_FAILURE_EXPIRY_S = 600.0
"""A worker that runs this long has the count of its store's failures reset."""
_STORE_FAILED = ord("!")
_EXIT_CODE_BASE = 0x80
"""A report is one byte: a WorkerStatus, `_STORE_FAILED`, or this plus an exit code."""


class WorkerStatus(Enum):
    """A worker's report to its parent on whether it has partitions to decide."""

    ACTIVE = b"+"
    IDLE = b"0"
    """It has no partitions, because there are more workers than partitions."""
    HALTED = b"-"
    """Each of its partitions is halted."""


def report_to_parent(status: WorkerStatus) -> None:
    _write_report(status.value)


@contextmanager
def report_failure_to_parent() -> Iterator[None]:
    try:
        yield
    except EpochfenceError as error:
        cause = [_STORE_FAILED] if isinstance(error, StoreError) else []
        _write_report(bytes([*cause, _EXIT_CODE_BASE + error.exit_code]))
        raise


def _write_report(report: bytes) -> None:
    with suppress(OSError):  # the parent may have just exited
        os.write(0, report)  # standard input, the socket to the parent


class StopFlag:
    """A callable that returns True after SIGTERM or SIGINT. Another signal over a second later exits immediately.

    A worker (`is_child`) ignores repeated signals, because it may get one directly and one from its parent. The
    parent's exit sets the flag too, or exits the worker immediately if the flag was already set.
    """

    def __init__(self, *, is_child: bool = False) -> None:
        self._set_at: float | None = None
        self._is_child = is_child
        self.exit_code = 0
        """128 plus the first signal, for a command that it has kept from finishing."""
        for signum in (signal.SIGTERM, signal.SIGINT):
            signal.signal(signum, self._on_signal)
        if is_child:
            threading.Thread(target=self._watch_parent, name="parent", daemon=True).start()

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if self._set_at is None:
            self.exit_code = 128 + signum
            self._set_at = now
        elif not self._is_child and now - self._set_at > _SIGNAL_DEBOUNCE_S:
            os._exit(128 + signum)

    def _watch_parent(self) -> None:
        with suppress(ConnectionResetError):  # raised instead of EOF if the parent left a status unread
            while os.read(0, 1):
                pass
        if self._set_at is None:
            log.warning("the parent process is gone: leaving")
            self._set_at = time.monotonic()
            time.sleep(_KILL_AFTER_S)
        os._exit(128 + signal.SIGTERM)

    def __call__(self) -> bool:
        return self._set_at is not None


class _WorkerProcess:
    def __init__(self, slot: str, command: list[str]) -> None:
        self.slot = slot
        self._command = command
        self._failures = 0
        self._next_start_at = 0.0
        self._started_at = 0.0
        self.process: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._status = WorkerStatus.ACTIVE
        self._reported_code: int | None = None
        self._has_store_failed = False
        self._store_failures = 0

    def read_status(self) -> WorkerStatus:
        self._read_reports()
        return self._status

    def _read_reports(self) -> None:
        reports = b""
        with suppress(OSError):  # there is no new report, or the worker has exited
            reports = self._socket.recv(4_096) if self._socket is not None else b""
        for report in reports:
            if report >= _EXIT_CODE_BASE:
                self._reported_code = report - _EXIT_CODE_BASE
            elif report == _STORE_FAILED:
                self._has_store_failed = True
            else:
                self._status = WorkerStatus(bytes([report]))

    def poll(self, now: float, fatal_codes: Container[int] = ()) -> int | None:
        """Start the worker if due. If it has just exited, return its code, and schedule a restart unless fatal."""
        if self.process is None:
            if now >= self._next_start_at:
                self._start(now)
            return None
        code = self.process.poll()
        if code is None:
            return None
        self._read_reports()
        if self._reported_code not in (None, code):
            log.warning("a worker crashed while it was exiting", slot=self.slot, exit_code=code)
        code = self._reported_code or code
        if now - self._started_at > STORE_FAILURE_EXPIRY_S:
            self._store_failures = 0
        self._store_failures += self._has_store_failed
        self.process, self._status = None, WorkerStatus.ACTIVE
        self._reported_code, self._has_store_failed = None, False
        if self._socket is not None:
            self._socket.close()
        if code in fatal_codes:
            log.warning("worker ended", slot=self.slot, exit_code=code)
            return code
        if now - self._started_at > _BACKOFF_RESET_S:
            self._failures = 0
        initial_s = _FENCED_BACKOFF_S if code == FencedError.exit_code else _INITIAL_BACKOFF_S
        max_s = _CLUSTER_MAX_BACKOFF_S if code == ClusterError.exit_code else _MAX_BACKOFF_S
        delay_s = self._schedule_restart(now, initial_s, max_s)
        log.warning("worker ended", slot=self.slot, exit_code=code, starts_again_in_s=delay_s)
        return code

    def _start(self, now: float) -> None:
        # With --again a worker waits for a missing ACL. A first start reports it to the operator instead.
        command = [*self._command, *(["--again"] if self._started_at else [])]
        if self._store_failures:
            command += ["--store-failures", str(self._store_failures)]
        try:
            self._socket, child_socket = socket.socketpair()
            self._socket.setblocking(False)
            with child_socket:
                self.process = subprocess.Popen(command, stdin=child_socket.fileno(), start_new_session=True)
        except OSError as error:
            # The machine is temporarily out of memory, processes or file descriptors.
            delay_s = self._schedule_restart(now, _INITIAL_BACKOFF_S, _CLUSTER_MAX_BACKOFF_S)
            log.warning("a worker could not be started", slot=self.slot, why=str(error), starts_again_in_s=delay_s)
            return
        self._started_at, self._status = now, WorkerStatus.ACTIVE

    def _schedule_restart(self, now: float, initial_s: float, max_s: float) -> float:
        delay_s = backoff_delay(self._failures, initial_s, max_s)
        self._failures += 1
        self._next_start_at = now + delay_s
        return delay_s


def supervise(slots: list[str], build_command: Callable[[str], list[str]], should_stop: StopFlag) -> int:
    """Return 0 after a signal, or a worker's fatal exit code. Raises LogError if every partition is halted."""
    children = [_WorkerProcess(slot, build_command(slot)) for slot in slots]
    fatal_codes = {UsageError.exit_code, LogError.exit_code} | ({FencedError.exit_code} if len(slots) == 1 else set())
    try:
        while not should_stop():
            for child in children:
                code = child.poll(time.monotonic(), fatal_codes)
                if code in fatal_codes:
                    return code
            statuses = {child.read_status() for child in children}
            if WorkerStatus.HALTED in statuses and WorkerStatus.ACTIVE not in statuses:
                raise LogError("every partition of this processor is halted. The log lines `partition halted` say why")
            time.sleep(_TICK_S)
        return 0
    finally:
        _terminate_all([child.process for child in children if child.process is not None])


def _terminate_all(processes: list[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        process.send_signal(signal.SIGTERM)
    deadline = time.monotonic() + _KILL_AFTER_S
    for process in processes:
        with process:  # waits
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()


def build_worker_command(arguments: list[str]) -> list[str]:
    """Build a worker's command line. The worker exits when its standard input closes, so pass it a pipe or socket."""
    return [sys.executable, "-m", "epochfence", "run", "--child", *arguments]


def format_client_id(worker_count: int) -> str:
    """Return the Kafka client id of a processor with several workers. From it, `doctor` knows how many to expect."""
    return f"epochfence-{worker_count}-workers"


def parse_worker_count(client_id: str) -> int:
    match = re.fullmatch(r"epochfence-(\d\d?)-workers", client_id)
    return int(match[1]) if match else 1
