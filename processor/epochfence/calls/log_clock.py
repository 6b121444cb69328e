"""Estimate the log's clock, so that processes on different machines agree on when a lease expires."""

import math


class LogClock:
    """Learns from timestamped responses how far the log's clock is ahead of this machine's."""

    def __init__(self) -> None:
        self.wall_offset_ms = 0
        self._monotonic_offset_ms = -math.inf
        self._max_monotonic_offset_ms = math.inf
        self.max_lag_ms = 0
        """How far the log's clock may be ahead of the estimate: at most the fastest response's latency."""

    def update(self, *, log_ms: int, sent_ms: int, received_ms: int, wall_ms: int) -> None:
        """Apply a response that has just arrived. `sent_ms` and `received_ms` are monotonic times.

        The log read its clock between the two, which bounds the offset on both sides. The previous estimate is only
        clamped to those bounds: if a slow response could set it back, the next lease would expire too early.
        """
        min_offset_ms = log_ms - received_ms
        max_offset_ms = log_ms - sent_ms
        self._monotonic_offset_ms = min(max(self._monotonic_offset_ms, min_offset_ms), max_offset_ms)
        self.wall_offset_ms = received_ms + int(self._monotonic_offset_ms) - wall_ms
        self._max_monotonic_offset_ms = min(max(self._max_monotonic_offset_ms, min_offset_ms), max_offset_ms)
        self.max_lag_ms = int(self._max_monotonic_offset_ms - self._monotonic_offset_ms)
