"""Tracks a worker's health for the `/live` and `/ready` probes.

- Live: the main loop or a restore is making progress, and transactions are not aborting persistently.
- Ready: the worker is live and has its assignment (possibly empty), all partitions are restored, none is halted by an
  error, the last transaction committed, its store works, and the standby copies with which it started are loaded.

The worker's thread calls the `on_*` methods, and the HTTP server's threads read the state.
"""

import threading
from collections.abc import Callable, Iterable
from time import monotonic as now_s
from typing import NamedTuple

from epochfence.engine.kafka.transaction_size import THROTTLE_EXPIRY_S
from epochfence.logger import Logger
from epochfence.settings import Settings

log = Logger()

_STUCK_MARGIN_S = 120
"""The slowest commit takes three transaction timeouts plus this margin."""
MAX_ABORT_STREAK_S = 60.0
_ABORT_EXPIRY_S = 30.0
"""An abort stops counting after this long, even if no commit follows."""


class HealthStatus(NamedTuple):
    """A probe's outcome and JSON response body."""

    ok: bool
    body: dict[str, object]


class _AbortStreak(NamedTuple):
    """The aborts since the last commit. Times are monotonic."""

    first_s: float
    last_s: float
    last_reason: str


class LoopHeartbeat:
    """Records when a loop last made progress, so that another thread can tell whether it is stuck."""

    def __init__(self) -> None:
        self._heartbeat_at_s = now_s()

    def with_heartbeat(self, should_stop: Callable[[], bool]) -> Callable[[], bool]:
        """Wrap `should_stop`, which the loop calls frequently, so that each call records a heartbeat."""

        def wrapper() -> bool:
            self._heartbeat_at_s = now_s()  # a single float needs no lock
            return should_stop()

        return wrapper

    @property
    def heartbeat_age_s(self) -> float:
        return now_s() - self._heartbeat_at_s


class WorkerHealth(LoopHeartbeat):
    def __init__(self, slot: str, settings: Settings) -> None:
        super().__init__()
        self._slot = slot
        self._stuck_after_s = _STUCK_MARGIN_S + 3 * settings.transaction_timeout_ms / 1000
        self._lock = threading.Lock()
        self._waiting_for: str | None = "it joins the group"
        self._partitions: list[int] = []
        self._restored: set[int] = set()
        self._halted: dict[int, str] = {}
        self.missing_acls = ""
        """A description of the missing ACLs, or ""."""
        self.store_failure = ""
        """How the store on disk has failed, or "" once the worker has restored its partitions again."""
        self.was_ever_ready = False
        self.loading_standbys: list[int] = []
        self._abort_streak: _AbortStreak | None = None
        self._throttled_at_s: dict[str, float] = {}
        """When a broker last throttled the `producer` or the `consumer`."""

    def on_assigned(self, partitions: list[int]) -> None:
        with self._lock:
            self._partitions, self._restored, self._halted = list(partitions), set(), {}
            self._waiting_for = "partitions are restored"

    def on_unverified(self, partitions: Iterable[int]) -> None:
        """Mark partitions as not restored until they are checked against the log after an abort."""
        with self._lock:
            self._restored -= set(partitions)

    def on_restored(self, partition: int) -> None:
        with self._lock:
            self._restored.add(partition)

    def on_ready(self) -> None:
        with self._lock:
            self._waiting_for, self.missing_acls, self.was_ever_ready = None, "", True
            self.store_failure = ""

    def on_store_failed(self, description: str) -> None:
        with self._lock:
            self.store_failure = description

    def set_missing_acls(self, description: str) -> None:
        with self._lock:
            self.missing_acls = description

    def on_unassigned(self) -> None:
        with self._lock:
            self._partitions, self._restored, self._halted = [], set(), {}
            self._waiting_for = "the group assigns partitions to it"

    def on_halted(self, partition: int, reason: str) -> None:
        with self._lock:
            self._halted[partition] = reason

    def on_abort(self, reason: str) -> None:
        streak = self._get_abort_streak()
        self._abort_streak = _AbortStreak(now_s() if streak is None else streak.first_s, now_s(), reason)

    def on_throttle(self, client: str, seconds: float) -> None:
        if client not in self.throttled_clients:
            advice = f"decisions come later. Ask for a higher {client}_byte_rate"
            log.warning(f"a quota of the cluster throttles the {client}: {advice}", throttle_ms=round(seconds * 1000))
        self._throttled_at_s = {**self._throttled_at_s, client: now_s()}

    def on_commit(self) -> None:
        self._abort_streak = None

    def _get_abort_streak(self) -> _AbortStreak | None:
        streak = self._abort_streak
        return None if streak is None or now_s() - streak.last_s > _ABORT_EXPIRY_S else streak

    @property
    def throttled_clients(self) -> list[str]:
        return sorted(client for client, at_s in self._throttled_at_s.items() if now_s() - at_s < THROTTLE_EXPIRY_S)

    @property
    def halted_by_partition(self) -> dict[int, bool]:
        with self._lock:
            return {partition: partition in self._halted for partition in sorted(self._partitions)}

    def find_liveness_problem(self) -> str | None:
        """Return why the worker is not live, or None. The HangGuard polls this and exits the process on a problem."""
        streak = self._get_abort_streak()
        if self.heartbeat_age_s > self._stuck_after_s:
            return f"its loop has stopped for {self._stuck_after_s:.0f} s"
        if streak is not None and streak.last_s - streak.first_s > MAX_ABORT_STREAK_S:
            return f"its transactions have been aborted for {MAX_ABORT_STREAK_S:.0f} s ({streak.last_reason})"
        return None

    def live(self) -> HealthStatus:
        reason, age_s = self.find_liveness_problem(), round(self.heartbeat_age_s, 1)
        body: dict[str, object] = {"live": reason is None, "slot": self._slot, "seconds_since_turn": age_s}
        if reason is not None:
            body["why"] = reason
        return HealthStatus(reason is None, body)

    def ready(self) -> HealthStatus:
        with self._lock:
            reasons = [reason for reason in (self.store_failure, self.missing_acls, self._waiting_for) if reason]
            unrestored = sorted(set(self._partitions) - self._restored)
            reasons += [f"partition {partition} is not restored yet" for partition in unrestored]
            reasons += [f"the standby of partition {partition} is loading" for partition in self.loading_standbys]
            halted = sorted(self._halted.items())
            reasons += [f"partition {partition} is halted: {reason}" for partition, reason in halted]
            streak = self._get_abort_streak()
            if streak is not None and not self._halted:  # a halt also aborts, and is reported above
                reasons.append(f"the last transaction was aborted: {streak.last_reason}")
            body: dict[str, object] = {"ready": True, "slot": self._slot, "partitions": sorted(self._partitions)}
        if throttled := self.throttled_clients:
            body["throttled"] = throttled
        if (problem := self.find_liveness_problem()) is not None:
            reasons.append(problem)
        if reasons:
            body |= {"ready": False, "why": reasons}
        return HealthStatus(not reasons, body)
