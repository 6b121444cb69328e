"""Reports an outage of the log at its start, at intervals and at its end, however many attempts fail meanwhile."""

import time

from epochfence.logger import REPEAT_AFTER_S, Log

log = Log()


class Outage:
    """The failures of one connection. An outage lasts while any of its activities fails, such as "reading"."""

    def __init__(self) -> None:
        self._failing: dict[object, str] = {}
        self._began_s = 0.0
        self._reported_s = 0.0

    @property
    def reason(self) -> str | None:
        """Why the log is unavailable, or None. Any thread may ask."""
        return next(iter(self._failing.copy().values()), None)

    def note_failure(self, activity: object, why: str) -> None:
        """An attempt has failed."""
        now_s = time.monotonic()
        if not self._failing:
            self._began_s = self._reported_s = now_s
            log.warning("the log is unavailable", why=why)
        elif now_s - self._reported_s >= REPEAT_AFTER_S:
            self._reported_s = now_s
            log.error("the log is still unavailable", seconds=round(now_s - self._began_s), why=why)
        self._failing[activity] = why

    def note_success(self, activity: object) -> None:
        """An attempt has succeeded."""
        if self._failing.pop(activity, None) is not None and not self._failing:
            log.warning("the log is available again", seconds=round(time.monotonic() - self._began_s))

    def forget(self, activity: object) -> None:
        """An activity has stopped, so it says nothing about the log any more."""
        self._failing.pop(activity, None)


def outage_of(connection: object) -> Outage:
    """The connection's Outage, or a new one for a connection of the user's own class."""
    outage = getattr(connection, "outage", None)
    return outage if isinstance(outage, Outage) else Outage()
