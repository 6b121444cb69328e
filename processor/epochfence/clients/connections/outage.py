"""Rate-limited logging of connection outages: once at the start, periodically during one, and once on recovery."""

import time

from epochfence.logger import THROTTLE_INTERVAL_S, Logger

log = Logger()


class OutageTracker:
    """Tracks a connection's failures. An outage lasts while any activity, such as "reading", is failing."""

    def __init__(self) -> None:
        self._reason_by_activity: dict[object, str] = {}
        self._started_at_s = 0.0
        self._reported_at_s = 0.0

    @property
    def reason(self) -> str | None:
        """Why the log is unavailable, or None. Thread-safe."""
        return next(iter(self._reason_by_activity.copy().values()), None)

    def record_failure(self, activity: object, reason: str) -> None:
        now_s = time.monotonic()
        if not self._reason_by_activity:
            self._started_at_s = self._reported_at_s = now_s
            log.warning("the log is unavailable", why=reason)
        elif now_s - self._reported_at_s >= THROTTLE_INTERVAL_S:
            self._reported_at_s = now_s
            log.error("the log is still unavailable", seconds=round(now_s - self._started_at_s), why=reason)
        self._reason_by_activity[activity] = reason

    def record_success(self, activity: object) -> None:
        if self._reason_by_activity.pop(activity, None) is not None and not self._reason_by_activity:
            log.warning("the log is available again", seconds=round(time.monotonic() - self._started_at_s))

    def discard(self, activity: object) -> None:
        """Stop tracking an activity that is no longer running, without logging a recovery."""
        self._reason_by_activity.pop(activity, None)


def get_outage_tracker(connection: object) -> OutageTracker:
    outage = getattr(connection, "outage", None)  # a user-defined connection may have none
    return outage if isinstance(outage, OutageTracker) else OutageTracker()
