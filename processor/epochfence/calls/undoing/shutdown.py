"""Decide which undos a replica still waits for when it shuts down.

The undo of a timed-out booking runs a last time once the booking request can no longer take effect. If that moment is
near, shutdown waits for it. Otherwise the undo is *deferred* to another replica or the next start. Times use the log's
clock. In the messages, "the fence" is the object that the user is closing.
"""

import math

from epochfence.calls.call_log import CallLog
from epochfence.calls.recovery.open_calls import OpenCalls
from epochfence.clients.compensator import NoAnswer
from epochfence.logger import Logger

log = Logger()

SHUTDOWN_GRACE_MS = 60_000
"""The maximum time spent on undos at shutdown."""
# How long to wait for an undo to become due, for calls of this process and of other replicas:
_LOCAL_SHUTDOWN_GRACE_MS = SHUTDOWN_GRACE_MS - 5_000  # leaves time to run it
_REMOTE_SHUTDOWN_GRACE_MS = 12_000
SLOW_CLOSE_S = 10
"""A close that waits this long looks like a hang, so a warning explains it."""
_MIN_LOGGED_WAIT_S = 2


class UndoShutdown:
    def __init__(self, call_log: CallLog, open_calls: OpenCalls) -> None:
        self._call_log = call_log
        self._open_calls = open_calls
        self._started_ms: int | None = None
        self._deadline_ms = math.inf
        self._has_logged_wait = False
        self.deferred_ids: set[str] = set()

    @property
    def has_started(self) -> bool:
        return self._started_ms is not None

    def set_timeout(self, within_ms: int) -> None:
        self._deadline_ms = self._call_log.now_ms() + within_ms

    def start(self) -> None:
        """Wake the waiting undos, so that each checks whether it can finish before shutdown."""
        self._started_ms = self._call_log.now_ms()
        for call in self._open_calls:
            call.changed.set()

    def defer_and_raise_if_too_late(self, call_id: str, due_ms: float) -> None:
        """If shutdown cannot wait until `due_ms`, raise NoAnswer, which ends the undo without reporting an outcome."""
        if self._started_ms is None:
            return
        grace_ms = _LOCAL_SHUTDOWN_GRACE_MS if self._open_calls.is_local(call_id) else _REMOTE_SHUTDOWN_GRACE_MS
        if due_ms > min(self._started_ms + grace_ms, self._deadline_ms):
            self.deferred_ids.add(call_id)
            raise NoAnswer
        remaining_s = round((due_ms - self._call_log.now_ms()) / 1000)
        if not self._has_logged_wait and remaining_s >= _MIN_LOGGED_WAIT_S:
            self._has_logged_wait = True
            message = "the fence waits before it closes: a request of a given-up call may still land"
            emit = log.warning if remaining_s >= SLOW_CLOSE_S else log.info
            emit(message, call_id=call_id, seconds=remaining_s)

    def warn_about_deferred_undos(self) -> None:
        deferred_ids = [call.call_id for call in self._open_calls if call.call_id in self.deferred_ids]
        if deferred_ids:
            log.warning(
                "the fence closes before the last undo of some calls is due: another replica or the next start runs it",
                calls=len(deferred_ids),
                first=deferred_ids[0],
            )
