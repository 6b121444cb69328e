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

from epochfence.errors import ClusterError, EpochfenceError
from epochfence.text.printable import printable

_LOOK_EVERY_S = 1.0


def _nothing() -> None:
    return None


class Overseer:
    """Checks deadlines in one background thread. A thread per call would add two context switches per transaction.

    `check_liveness` returns a description of any other problem that should end the process, or None.
    """

    def __init__(self, amiss: Callable[[], str | None] = _nothing) -> None:
        self._amiss = amiss
        self.failure: EpochfenceError | None = None
        """The error that the process is already exiting with. It is reported if the cleanup hangs."""
        self._watched: tuple[str, float] | None = None
        """(description, monotonic deadline)."""
        self._looker: threading.Thread | None = None
        self._over = threading.Event()

    def start(self) -> None:
        if self._looker is None:
            self._looker = threading.Thread(target=self._look_on, name="overseer", daemon=True)
            self._looker.start()

    def stop(self) -> None:
        self._over.set()
        if self._looker is not None:
            self._looker.join()

    @contextmanager
    def watching(self, step: str, within_s: float) -> Iterator[None]:
        """Exit the process if the block exceeds `timeout_s`. `step` completes the message "could not …"."""
        self.start()
        outer, self._watched = self._watched, (step, time.monotonic() + within_s)
        try:
            yield
        finally:
            self._watched = outer

    def _look_on(self) -> None:
        before: str | None = None
        while not self._over.wait(_LOOK_EVERY_S):
            why = self._overdue() or self._amiss()
            # Require two consecutive failures, so that a process resuming from suspension has time to finish the call.
            if why is not None and why == before:
                advice = "A new start continues, and no event is lost or decided twice"
                _end(self.failure or ClusterError(f"{why}. {advice}"))
            before = why

    def _overdue(self) -> str | None:
        watched = self._watched
        if watched is None or time.monotonic() <= watched[1]:
            return None
        return f"could not {watched[0]}: librdkafka has not returned within its time limit"


def _end(error: EpochfenceError) -> None:
    print(f"epochfence: {printable(str(error))}", file=sys.stderr, flush=True)
    os._exit(error.exit_code)
