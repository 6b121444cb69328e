"""Adapts the size of a worker's transactions, and the delay between them, so that none times out.

The size limit starts small, doubles after a fast transaction and halves after a slow one.

A broker enforces a quota over a window of 10 to 11 seconds. When a client exceeds it, the broker returns a throttle
time and mutes the connection for that long. A transaction sends one request per partition, and each would be throttled
again, so the worker has to wait between transactions instead:
1. Estimate the quota as bytes in the window / (window + throttle time).
2. Wait until the window has room, then write evenly at that rate.
3. Raise the rate slowly until the next throttle corrects it. Drop the limit after THROTTLE_EXPIRY_S without one.

Bytes are counted before compression, and times are monotonic seconds.
"""

from collections import deque

INITIAL_BYTES = 256 << 10
MAX_BYTES = 64 << 20
_MIN_BYTES = 4 << 10
_SLOW_FRACTION = 0.25
"""A transaction is slow if it takes this fraction of its timeout."""
_WINDOW_S = 11.0
"""Kafka's default: quota.window.num = 11 samples of one second. The newest one is not complete."""
_MIN_RATE = 8 << 10
"""A floor for the estimate, which is too low if other clients used up the quota."""
_GROWTH_PER_S = 1.1
_QUOTA_PER_TRANSACTION_S = 0.25
"""A throttled transaction may use this many seconds' worth of the quota."""
_WAIT_FACTOR = 20
"""Caps the wait for the window at this multiple of the throttle time, as a short throttle may have another cause."""
THROTTLE_EXPIRY_S = 30.0


class TransactionPacer:
    """Paces one transactional id. `timeout_s` is its normal transaction timeout."""

    def __init__(self, timeout_s: float) -> None:
        self._slow_s = _SLOW_FRACTION * timeout_s
        self.limit_bytes = INITIAL_BYTES
        self.quota_rate: float | None = None
        """The estimated quota in bytes per second, or None while not throttled."""
        self.next_start_s = 0.0
        """The next transaction should not begin before this time."""
        self._window: deque[tuple[float, int]] = deque()
        """(end time, bytes) of the transactions in the quota window."""
        self._throttle_s = 0.0
        self._throttled_at_s = self._ended_at_s = 0.0

    def on_throttle(self, seconds: float) -> None:
        self._throttle_s = max(self._throttle_s, seconds)

    def is_slow_under_quota(self, size_bytes: int) -> bool:
        return self.quota_rate is not None and size_bytes > self.quota_rate * self._slow_s

    def on_transaction_end(self, size_bytes: int, duration_s: float, now_s: float) -> None:
        """Update the size limit and the next start time after a commit or an abort."""
        throttle_s, self._throttle_s = self._throttle_s, 0.0
        self._window.append((now_s, size_bytes))
        while self._window[0][0] < now_s - _WINDOW_S:
            self._window.popleft()
        self._estimate_quota(throttle_s, duration_s, now_s)
        self._resize(size_bytes, duration_s)
        self._ended_at_s = now_s
        if self.quota_rate is not None:
            pacing_delay_s = min(size_bytes / self.quota_rate - duration_s, _WINDOW_S)
            window_delay_s = min(self._get_window_free_at_s(self.quota_rate) - now_s, _WAIT_FACTOR * throttle_s)
            self.next_start_s = now_s + max(throttle_s, pacing_delay_s, window_delay_s)

    def _estimate_quota(self, throttle_s: float, duration_s: float, now_s: float) -> None:
        if throttle_s:
            written = sum(size for _, size in self._window)
            self.quota_rate = max(_MIN_RATE, written / (max(_WINDOW_S, duration_s) + throttle_s))
            self._throttled_at_s = now_s
        elif now_s - self._throttled_at_s > THROTTLE_EXPIRY_S:
            self.quota_rate = None
        elif self.quota_rate is not None:
            self.quota_rate *= _GROWTH_PER_S ** min(1.0, now_s - self._ended_at_s)

    def _resize(self, size_bytes: int, duration_s: float) -> None:
        limit = self.limit_bytes
        if 2 * size_bytes >= limit:  # a small transaction says nothing about the limit
            limit = min(limit, size_bytes) // 2 if duration_s > self._slow_s else 2 * limit
        if self.quota_rate is not None:
            limit = min(limit, int(self.quota_rate * _QUOTA_PER_TRANSACTION_S))
        self.limit_bytes = max(_MIN_BYTES, min(limit, MAX_BYTES))

    def _get_window_free_at_s(self, rate: float) -> float:
        """Return when the quota window will have room for a full transaction."""
        written = self.limit_bytes
        for ended_at_s, size in reversed(self._window):
            written += size
            if written > rate * _WINDOW_S:
                return ended_at_s + _WINDOW_S
        return 0.0
