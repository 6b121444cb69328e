"""Rate-limited warnings about inputs that were rejected because their sender is misconfigured.

The first rejection of a kind (reason, topic and sender) is logged immediately, later ones once a minute with a count.
"""

import time
from collections.abc import Callable, Mapping

from epochfence.log.rejections import RejectionKind, count_rejections
from epochfence.logger import Logger

log = Logger()

INTERVAL_S = 60.0


class RejectionLog:
    """Counts and logs rejections. Not thread-safe."""

    def __init__(self, partition_count: int, clock: Callable[[], float] = time.monotonic) -> None:
        self._partition_count = partition_count
        self._clock = clock
        self._pending_counts: dict[RejectionKind, int] = {}
        """Rejections not logged yet. A kind stays here with a count of 0 while it is muted."""
        self._muted_until_s: dict[RejectionKind, float] = {}

    def add(self, rejected: Mapping[RejectionKind, int]) -> None:
        """Count committed rejections and log the warnings that are due."""
        for kind, count in rejected.items():
            count_rejections(self._pending_counts, kind, count)
        self.flush_due()

    def flush_due(self) -> None:
        if not self._pending_counts:
            return
        now_s = self._clock()
        for kind, count in list(self._pending_counts.items()):
            if now_s < self._muted_until_s.get(kind, now_s):
                continue
            if count == 0:
                del self._pending_counts[kind]
                del self._muted_until_s[kind]
                continue
            log.warning(
                "inputs are rejected",
                reason=kind.reason,
                topic=kind.topic,
                sender=kind.sender or "not known",
                records=count,
                fix=kind.describe_fix(self._partition_count),
                see="epochfence audit rejected",
            )
            self._pending_counts[kind] = 0
            self._muted_until_s[kind] = now_s + INTERVAL_S
