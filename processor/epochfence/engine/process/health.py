"""Tracks a worker's health for the `/live` and `/ready` probes.

- Live: the main loop or a restore is making progress, and transactions are not aborting persistently.
- Ready: the worker is live and has its assignment (possibly empty), all partitions are restored, none is halted by an
  error, and the last transaction committed.

The worker's thread calls the `on_*` methods, and the HTTP server's threads read the state.
"""

import threading
from collections.abc import Callable, Iterable
from time import monotonic as now_s
from typing import NamedTuple

from epochfence.engine.kafka.transaction_size import THROTTLED_FOR_S
from epochfence.logger import Log
from epochfence.settings import Settings

log = Log()

_LONGEST_COMMIT_S = 120
"""The slowest commit takes three transaction timeouts plus this margin."""
HOPELESS_S = 60.0
_IN_A_ROW_S = 30.0
"""An abort stops counting after this long, even if no commit follows."""


class HealthStatus(NamedTuple):
    """A probe's outcome and JSON response body."""

    good: bool
    body: dict[str, object]


class Health:
    def __init__(self, slot: str, settings: Settings) -> None:
        self._slot = slot
        self._stuck_after_s = _LONGEST_COMMIT_S + 3 * settings.transaction_timeout_ms / 1000
        self._lock = threading.Lock()
        self._turned_at = now_s()
        self._waiting_for: str | None = "it joins the group"
        self._partitions: list[int] = []
        self._restored: set[int] = set()
        self._halted: dict[int, str] = {}
        self.lacking = ""
        """A description of the missing ACLs, or ""."""
        self.has_decided = False
        self._aborts: tuple[float, float, str] | None = None
        """(first time, last time, last reason) of the aborts since the last commit. Times are monotonic."""
        self._throttled_at_s: dict[str, float] = {}
        """When a broker last throttled the `producer` or the `consumer`."""

    def turning(self, stopping: Callable[[], bool]) -> Callable[[], bool]:
        """Wrap `should_stop` to record a heartbeat. Both the main loop and restores call it frequently."""

        def asked() -> bool:
            self._turned_at = now_s()  # a single float needs no lock
            return stopping()

        return asked

    def assigned(self, numbers: list[int]) -> None:
        with self._lock:
            self._partitions, self._restored, self._halted = list(numbers), set(), {}
            self._waiting_for = "partitions are restored"

    def doubts(self, numbers: Iterable[int]) -> None:
        """Mark partitions as not restored until they are checked against the log after an abort."""
        with self._lock:
            self._restored -= set(numbers)

    def restored(self, number: int) -> None:
        with self._lock:
            self._restored.add(number)

    def decides(self) -> None:
        with self._lock:
            self._waiting_for, self.lacking, self.has_decided = None, "", True

    def lacks(self, right: str) -> None:
        with self._lock:
            self.lacking = right

    def gone(self) -> None:
        with self._lock:
            self._partitions, self._restored, self._halted = [], set(), {}
            self._waiting_for = "the group assigns partitions to it"

    def halted(self, number: int, why: str) -> None:
        with self._lock:
            self._halted[number] = why

    def aborted(self, why: str) -> None:
        before = self._recent_aborts()
        self._aborts = now_s() if before is None else before[0], now_s(), why

    def throttled(self, client: str, seconds: float) -> None:
        """Record a broker throttle, and warn if the client was not already throttled."""
        if client not in self.throttled_clients:
            advice = f"decisions come later. Ask for a higher {client}_byte_rate"
            log.warning(f"a quota of the cluster throttles the {client}: {advice}", throttle_ms=round(seconds * 1000))
        self._throttled_at_s = {**self._throttled_at_s, client: now_s()}

    def committed(self) -> None:
        self._aborts = None

    def _recent_aborts(self) -> tuple[float, float, str] | None:
        aborts = self._aborts
        return None if aborts is None or now_s() - aborts[1] > _IN_A_ROW_S else aborts

    @property
    def since_turn_s(self) -> float:
        return now_s() - self._turned_at

    @property
    def throttled_clients(self) -> list[str]:
        return sorted(client for client, at_s in self._throttled_at_s.items() if now_s() - at_s < THROTTLED_FOR_S)

    @property
    def halted_partitions(self) -> dict[int, bool]:
        with self._lock:
            return {number: number in self._halted for number in sorted(self._partitions)}

    def amiss(self) -> str | None:
        """Return why the worker is not live, or None. The HangGuard polls this and exits the process on a problem."""
        aborts = self._recent_aborts()
        if self.since_turn_s > self._stuck_after_s:
            return f"its loop has stopped for {self._stuck_after_s:.0f} s"
        if aborts is not None and aborts[1] - aborts[0] > HOPELESS_S:
            return f"its transactions have been aborted for {HOPELESS_S:.0f} s ({aborts[2]})"
        return None

    def live(self) -> HealthStatus:
        why, turned_s = self.amiss(), round(self.since_turn_s, 1)
        body: dict[str, object] = {"live": why is None, "slot": self._slot, "seconds_since_turn": turned_s}
        if why is not None:
            body["why"] = why
        return HealthStatus(why is None, body)

    def ready(self) -> HealthStatus:
        with self._lock:
            why = [reason for reason in (self.lacking, self._waiting_for) if reason]
            left = sorted(set(self._partitions) - self._restored)
            why += [f"partition {number} is not restored yet" for number in left]
            why += [f"partition {number} is halted: {reason}" for number, reason in sorted(self._halted.items())]
            aborts = self._recent_aborts()
            if aborts is not None and not self._halted:  # a halt also aborts, and is reported above
                why.append(f"the last transaction was aborted: {aborts[2]}")
            body: dict[str, object] = {"ready": not why, "slot": self._slot, "partitions": sorted(self._partitions)}
        if throttled := self.throttled_clients:
            body["throttled"] = throttled
        live = self.live()
        if not live.good:
            why.append(str(live.body["why"]))
        if why:
            body |= {"ready": False, "why": why}
        return HealthStatus(not why, body)
