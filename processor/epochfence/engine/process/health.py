"""The health of a worker, for `/live` and `/ready`.

*Live* means: its loop or a restore goes on, and its transactions end in commits. A healthy worker never takes longer
than `stuck_after_s` for one step. *Ready* means: it has its partitions (perhaps none), all are restored, none is
halted, and the last transaction was committed.

The worker's thread reports, and the server's threads read.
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
"""The longest commit takes this time more than three transaction timeouts."""
HOPELESS_S = 60.0
"""After aborts for this time without a commit the worker is not live."""
_IN_A_ROW_S = 30.0
"""An abort without any later transaction stops counting after this time."""


class HealthStatus(NamedTuple):
    """An answer: whether all is well, and the reasons as JSON data."""

    good: bool
    body: dict[str, object]


class Health:
    """The health of one worker."""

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
        """The missing right in words, or empty."""
        self.has_decided = False
        """Whether the worker was ever ready."""
        self._aborts: tuple[float, float, str] | None = None
        """The aborts since the last commit: monotonic seconds of the first and the last one, and the last reason."""
        self._throttled_at_s: dict[str, float] = {}
        """When a broker last throttled the `producer` or the `consumer`."""

    # ---- reports of the worker ------------------------------------------------------------------------------------

    def turning(self, stopping: Callable[[], bool]) -> Callable[[], bool]:
        """Wrap `stopping`. Each round and each restore calls it often, so each call is a sign of life."""

        def asked() -> bool:
            self._turned_at = now_s()  # a single float needs no lock
            return stopping()

        return asked

    def assigned(self, numbers: list[int]) -> None:
        """The worker has these partitions now. None is restored yet."""
        with self._lock:
            self._partitions, self._restored, self._halted = list(numbers), set(), {}
            self._waiting_for = "partitions are restored"

    def doubts(self, numbers: Iterable[int]) -> None:
        """These partitions are compared with the log again."""
        with self._lock:
            self._restored -= set(numbers)

    def restored(self, number: int) -> None:
        """The partition is restored."""
        with self._lock:
            self._restored.add(number)

    def decides(self) -> None:
        """All partitions are restored, and the worker begins to decide."""
        with self._lock:
            self._waiting_for, self.lacking, self.has_decided = None, "", True

    def lacks(self, right: str) -> None:
        """The worker lacks this right. An empty text means that it lacks none."""
        with self._lock:
            self.lacking = right

    def gone(self) -> None:
        """The worker has no partitions until the next assignment."""
        with self._lock:
            self._partitions, self._restored, self._halted = [], set(), {}
            self._waiting_for = "the group assigns partitions to it"

    def halted(self, number: int, why: str) -> None:
        """The partition was halted."""
        with self._lock:
            self._halted[number] = why

    def aborted(self, why: str) -> None:
        """A transaction was aborted."""
        before = self._recent_aborts()
        self._aborts = now_s() if before is None else before[0], now_s(), why

    def throttled(self, client: str, seconds: float) -> None:
        """A broker has named a throttle time. The log gets the first one after a quiet time."""
        if client not in self.throttled_clients:
            advice = f"decisions come later. Ask for a higher {client}_byte_rate"
            log.warning(f"a quota of the cluster throttles the {client}: {advice}", throttle_ms=round(seconds * 1000))
        self._throttled_at_s = {**self._throttled_at_s, client: now_s()}

    def committed(self) -> None:
        """A transaction is committed."""
        self._aborts = None

    def _recent_aborts(self) -> tuple[float, float, str] | None:
        aborts = self._aborts
        return None if aborts is None or now_s() - aborts[1] > _IN_A_ROW_S else aborts

    # ---- answers for the server -----------------------------------------------------------------------------------

    @property
    def since_turn_s(self) -> float:
        """Seconds since the last sign of life."""
        return now_s() - self._turned_at

    @property
    def throttled_clients(self) -> list[str]:
        """The clients that a quota holds up at present."""
        return sorted(client for client, at_s in self._throttled_at_s.items() if now_s() - at_s < THROTTLED_FOR_S)

    @property
    def halted_partitions(self) -> dict[int, bool]:
        """For each of its partitions, whether it is halted."""
        with self._lock:
            return {number: number in self._halted for number in sorted(self._partitions)}

    def amiss(self) -> str | None:
        """Why the worker is not live, or None. If it is not, the process ends and its parent starts it again."""
        aborts = self._recent_aborts()
        if self.since_turn_s > self._stuck_after_s:
            return f"its loop has stopped for {self._stuck_after_s:.0f} s"
        if aborts is not None and aborts[1] - aborts[0] > HOPELESS_S:
            return f"its transactions have been aborted for {HOPELESS_S:.0f} s ({aborts[2]})"
        return None

    def live(self) -> HealthStatus:
        """Whether its loop runs and its transactions end in commits."""
        why, turned_s = self.amiss(), round(self.since_turn_s, 1)
        body: dict[str, object] = {"live": why is None, "slot": self._slot, "seconds_since_turn": turned_s}
        if why is not None:
            body["why"] = why
        return HealthStatus(why is None, body)

    def ready(self) -> HealthStatus:
        """Whether all partitions are restored and decided."""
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
