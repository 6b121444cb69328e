"""Rate-limited logging of connection outages: once at the start, periodically during one, and once on recovery."""

import time

from epochfence.logger import REPEAT_AFTER_S, Log

log = Log()


class Outage:
    """Tracks a connection's failures. An outage lasts while any activity, such as "reading", is failing."""

    def __init__(self) -> None:
        self._failing: dict[object, str] = {}
        self._began_s = 0.0
        self._reported_s = 0.0

    @property
    def reason(self) -> str | None:
        """Why the log is unavailable, or None. Thread-safe."""
        return next(iter(self._failing.copy().values()), None)

    def note_failure(self, activity: object, why: str) -> None:
        now_s = time.monotonic()
        if not self._failing:
            self._began_s = self._reported_s = now_s
            log.warning("the log is unavailable", why=why)
        elif now_s - self._reported_s >= REPEAT_AFTER_S:
            self._reported_s = now_s
            log.error("the log is still unavailable", seconds=round(now_s - self._began_s), why=why)
        self._failing[activity] = why

    def note_success(self, activity: object) -> None:
        if self._failing.pop(activity, None) is not None and not self._failing:
            log.warning("the log is available again", seconds=round(time.monotonic() - self._began_s))

    def forget(self, activity: object) -> None:
        """Stop tracking an activity that is no longer running, without logging a recovery."""
        self._failing.pop(activity, None)


def outage_of(connection: object) -> Outage:
    """Return the connection's tracker, or a new one if a user-defined connection has none."""
    outage = getattr(connection, "outage", None)
    return outage if isinstance(outage, Outage) else Outage()
