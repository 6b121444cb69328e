"""Exits the process if it hangs in librdkafka. The supervisor restarts it, and recovery cleans up.

Such a call cannot be interrupted in any other way. For example, `send_offsets_to_transaction()` ignores its timeout in
librdkafka 2.16 (confluentinc/librdkafka#5456).
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from epochfence.errors import ClusterError, EpochfenceError
from epochfence.text.formatting import printable

_CHECK_INTERVAL_S = 1.0


class _TimedStep(NamedTuple):
    description: str
    deadline_s: float


class HangGuard:
    """Checks deadlines in one background thread. A thread per call would add two context switches per transaction.

    `check_liveness` returns a description of any other problem that should end the process, or None.
    """

    def __init__(self, check_liveness: Callable[[], str | None] = lambda: None) -> None:
        self._check_liveness = check_liveness
        self.failure: EpochfenceError | None = None
        """The error that the process is already exiting with. It is reported if the cleanup hangs."""
        self._current_step: _TimedStep | None = None
        self._thread: threading.Thread | None = None
        self._stop_event = threading.Event()

    def start(self) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="overseer", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        self._stop_event.set()
        if self._thread is not None:
            self._thread.join()

    @contextmanager
    def limit(self, step: str, timeout_s: float) -> Iterator[None]:
        """Exit the process if the block exceeds `timeout_s`. `step` completes the message "could not …"."""
        self.start()
        outer_step, self._current_step = self._current_step, _TimedStep(step, time.monotonic() + timeout_s)
        try:
            yield
        finally:
            self._current_step = outer_step

    def _run(self) -> None:
        previous_problem: str | None = None
        while not self._stop_event.wait(_CHECK_INTERVAL_S):
            problem = self._check_deadline() or self._check_liveness()
            # Require two consecutive failures, so that a process resuming from suspension has time to finish the call.
            if problem is not None and problem == previous_problem:
                advice = "The worker restarts: no event is lost or decided twice"
                _exit_with_error(self.failure or ClusterError(f"{problem}. {advice}"))
            previous_problem = problem

    def _check_deadline(self) -> str | None:
        current_step = self._current_step
        if current_step is None or time.monotonic() <= current_step.deadline_s:
            return None
        return f"could not {current_step.description}: librdkafka has not returned within its time limit"


def _exit_with_error(error: EpochfenceError) -> None:
    print(f"epochfence: {printable(str(error))}", file=sys.stderr, flush=True)
    os._exit(error.exit_code)
