"""`epochfence run`: the parent process that starts the workers and restarts them.

| exit code of a worker | what the parent does |
|---|---|
| 2 or 4 | An operator must act. All workers stop, and the parent ends with this code |
| 5 | Another process has the slot. A single worker is not restarted; one of several waits, longer each time |
| 3 | The cluster did not answer. The worker starts again after a short wait |
| any other | The worker starts again after a wait that grows each time |

If one of several workers has only halted partitions, it stays and tells the parent. It keeps its partitions, because
other workers would halt them too. If no worker has anything else to decide, the parent ends with exit code 4.

Each worker has a session of its own. So Ctrl-C reaches only the parent, which passes it on. The worker's standard input
is a socket, on which the parent writes nothing. It closes when the parent ends for any reason, and then the worker
leaves too.
"""

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Container
from contextlib import suppress
from enum import Enum
from types import FrameType

from epochfence.errors import ClusterError, FencedError, LogError, UsageError
from epochfence.logger import Log
from epochfence.system.backoff import backoff

log = Log()

_FIRST_WAIT_S = 0.5
_FENCED_WAIT_S = 5.0
_MAX_WAIT_S = 60.0
_CLUSTER_MAX_WAIT_S = 4.0
"""The longest wait after exit code 3. The cluster may be back at any moment, and a start waits for it too."""
_STEADY_S = 60.0
"""After running for this time a worker's earlier failures are forgotten."""
_TICK_S = 0.1
_KILL_AFTER_S = 40.0
_SAME_REQUEST_S = 1.0
"""Process managers send several signals for one request to stop. Within this time they count as one."""


class Duty(Enum):
    """A worker's report to its parent on whether it has partitions to decide."""

    SOMETHING = b"+"
    NOTHING = b"0"
    """It has no partitions, because there are more workers than partitions."""
    HALTED = b"-"
    """Each of its partitions is halted."""


def tell_parent(duty: Duty) -> None:
    """Tell the parent, which has given the worker a socket as its standard input."""
    with suppress(OSError):  # it has just ended
        os.write(0, duty.value)


class StopFlag:
    """True after SIGTERM or SIGINT. Another signal more than a second later ends the process at once.

    With `is_child` standard input belongs to the parent (see the module). Then later signals are ignored, because the
    parent repeats signals that the whole group got. If the parent ends, the flag becomes true. If it was true already,
    the process ends at once.
    """

    def __init__(self, *, is_child: bool = False) -> None:
        self._set_at: float | None = None
        self._is_child = is_child
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_signal)
        if is_child:
            threading.Thread(target=self._follow_parent, name="parent", daemon=True).start()

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if self._set_at is None:
            self._set_at = now
        elif not self._is_child and now - self._set_at > _SAME_REQUEST_S:
            os._exit(128 + number)

    def _follow_parent(self) -> None:
        while os.read(0, 1):
            pass
        if self._set_at is None:
            log.warning("the parent process is gone: leaving")
            self._set_at = time.monotonic()
            time.sleep(_KILL_AFTER_S)
        os._exit(128 + signal.SIGTERM)

    def __call__(self) -> bool:
        return self._set_at is not None


class _Child:
    def __init__(self, slot: str, command: list[str]) -> None:
        self.slot = slot
        self._command = command
        self._failures = 0
        self._start_at = 0.0
        self._started_at = 0.0
        self.process: subprocess.Popen[bytes] | None = None
        self._link: socket.socket | None = None
        self._duty = Duty.SOMETHING

    @property
    def duty(self) -> Duty:
        """Read the worker's new reports, and return the last one."""
        with suppress(OSError):  # it has said nothing new, or has ended
            said = self._link.recv(4_096) if self._link is not None else b""
            self._duty = Duty(said[-1:]) if said else self._duty
        return self._duty

    def tend(self, now: float, final: Container[int] = ()) -> int | None:
        """Start the worker if it is time. Returns the exit code of a worker that has just ended.

        `final` has the exit codes after which the parent ends too.
        """
        if self.process is None:
            if now >= self._start_at:
                self._start(now)
            return None
        code = self.process.poll()
        if code is None:
            return None
        self.process, self._duty = None, Duty.SOMETHING
        if self._link is not None:
            self._link.close()
        if code in final:
            log.warning("worker ended", slot=self.slot, exit_code=code)
            return code
        if now - self._started_at > _STEADY_S:
            self._failures = 0
        first = _FENCED_WAIT_S if code == FencedError.exit_code else _FIRST_WAIT_S
        longest = _CLUSTER_MAX_WAIT_S if code == ClusterError.exit_code else _MAX_WAIT_S
        log.warning("worker ended", slot=self.slot, exit_code=code, starts_again_in_s=self._wait(now, first, longest))
        return code

    def _start(self, now: float) -> None:
        # With --again a worker waits for a missing ACL. A first start reports it to the operator instead.
        command = [*self._command, *(["--again"] if self._started_at else [])]
        try:
            self._link, theirs = socket.socketpair()
            self._link.setblocking(False)
            with theirs:
                self.process = subprocess.Popen(command, stdin=theirs.fileno(), start_new_session=True)
        except OSError as error:  # the machine has no memory, process or file for it at the moment
            wait_s = self._wait(now, _FIRST_WAIT_S, _CLUSTER_MAX_WAIT_S)
            log.warning("a worker could not be started", slot=self.slot, why=str(error), starts_again_in_s=wait_s)
            return
        self._started_at, self._duty = now, Duty.SOMETHING

    def _wait(self, now: float, first_s: float, longest_s: float) -> float:
        """Wait before the next start, each time twice as long. Returns the time in seconds."""
        wait_s = backoff(self._failures, first_s, longest_s)
        self._failures += 1
        self._start_at = now + wait_s
        return wait_s


def supervise(slots: list[str], command: Callable[[str], list[str]], stopping: StopFlag) -> int:
    """Keep a process running for each slot. Returns 0 after a signal, or the exit code of a worker that cannot go on.

    Raises LogError if every partition is halted.
    """
    children = [_Child(slot, command(slot)) for slot in slots]
    final = {UsageError.exit_code, LogError.exit_code} | ({FencedError.exit_code} if len(slots) == 1 else set())
    try:
        while not stopping():
            for child in children:
                code = child.tend(time.monotonic(), final)
                if code in final:
                    return code
            duties = {child.duty for child in children}
            if Duty.HALTED in duties and Duty.SOMETHING not in duties:
                raise LogError("every partition of this processor is halted. The log lines `partition halted` say why")
            time.sleep(_TICK_S)
        return 0
    finally:
        _end([child.process for child in children if child.process is not None])


def _end(processes: list[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        process.send_signal(signal.SIGTERM)
    deadline = time.monotonic() + _KILL_AFTER_S
    for process in processes:
        with process:  # waits
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()


def worker_command(arguments: list[str]) -> list[str]:
    """The command of a worker process. It leaves when its standard input closes, so give it a pipe or a socket."""
    return [sys.executable, "-m", "epochfence", "run", "--child", *arguments]
