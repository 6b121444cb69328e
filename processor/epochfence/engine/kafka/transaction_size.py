"""Chooses the size of a worker's transactions, and the pauses between them, so that each ends before its timeout.

The size begins small. It doubles while transactions are quick, and falls after a slow one.

A quota needs pauses too. A broker adds up a client's bytes over the last 10 to 11 seconds. If the sum is over the
quota, the broker names a *throttle time* in its answer, and reads no request of the connection for so long. A
transaction has a request for each partition, and each one would wait again. So the worker must wait outside of its
transactions:

1. A throttle time gives an estimate of the quota: the bytes of the window, divided by the window plus that time.
2. The worker waits until the window has room, and then writes evenly at the estimated rate.
3. The rate grows slowly until the next throttle time corrects it. After a while without one, the limit ends.

Bytes are counted before compression, and times are monotonic seconds.
"""

from collections import deque

FIRST_BYTES = 256 << 10
MAX_BYTES = 64 << 20
_MIN_BYTES = 4 << 10
_SLOW_SHARE = 0.25
"""A transaction is slow if it takes this share of its timeout."""
_WINDOW_S = 11.0
"""Kafka's default: quota.window.num = 11 samples of one second. The newest one is not complete."""
_MIN_RATE = 8 << 10
"""Other clients may have used the quota. Then the worker's own bytes say nothing about it."""
_GROWTH_A_SECOND = 1.1
_TRANSACTION_S = 0.25
"""Under a quota, a transaction has the bytes of so much time."""
_WAIT_FACTOR = 20
"""The wait for room in the window is at most so many throttle times, because a short one may have another cause."""
THROTTLED_FOR_S = 30.0
"""The cluster counts as throttling for this time after its last throttle time."""


class Pace:
    """The pace of one transactional id. `timeout_s` is the usual timeout of its transactions."""

    def __init__(self, timeout_s: float) -> None:
        self._slow_s = _SLOW_SHARE * timeout_s
        self.limit_bytes = FIRST_BYTES
        """With this size a transaction is full."""
        self.rate: float | None = None
        """The estimate of the quota in bytes a second, or None while the cluster does not throttle."""
        self.free_at_s = 0.0
        """The next transaction should not begin before this time."""
        self._window: deque[tuple[float, int]] = deque()
        """(end, bytes) of the newest transactions."""
        self._throttle_s = 0.0
        self._throttled_at_s = self._ended_at_s = 0.0

    def throttled(self, seconds: float) -> None:
        """A broker has named a throttle time."""
        self._throttle_s = max(self._throttle_s, seconds)

    def is_too_much(self, size_bytes: int) -> bool:
        """Whether a transaction of this size would be slow under the quota."""
        return self.rate is not None and size_bytes > self.rate * self._slow_s

    def ended(self, size_bytes: int, took_s: float, now_s: float) -> None:
        """A transaction was committed or aborted."""
        throttle_s, self._throttle_s = self._throttle_s, 0.0
        self._window.append((now_s, size_bytes))
        while self._window[0][0] < now_s - _WINDOW_S:
            self._window.popleft()
        self._estimate(throttle_s, took_s, now_s)
        self._resize(size_bytes, took_s)
        self._ended_at_s = now_s
        if self.rate is not None:
            even_s = min(size_bytes / self.rate - took_s, _WINDOW_S)
            room_s = min(self._room_at_s(self.rate) - now_s, _WAIT_FACTOR * throttle_s)
            self.free_at_s = now_s + max(throttle_s, even_s, room_s)

    def _estimate(self, throttle_s: float, took_s: float, now_s: float) -> None:
        if throttle_s:
            written = sum(size for _, size in self._window)
            self.rate = max(_MIN_RATE, written / (max(_WINDOW_S, took_s) + throttle_s))
            self._throttled_at_s = now_s
        elif now_s - self._throttled_at_s > THROTTLED_FOR_S:
            self.rate = None
        elif self.rate is not None:
            self.rate *= _GROWTH_A_SECOND ** min(1.0, now_s - self._ended_at_s)

    def _resize(self, size_bytes: int, took_s: float) -> None:
        limit = self.limit_bytes
        if 2 * size_bytes >= limit:  # a small transaction says nothing about the limit
            limit = min(limit, size_bytes) // 2 if took_s > self._slow_s else 2 * limit
        if self.rate is not None:
            limit = min(limit, int(self.rate * _TRANSACTION_S))
        self.limit_bytes = max(_MIN_BYTES, min(limit, MAX_BYTES))

    def _room_at_s(self, rate: float) -> float:
        """When the window has room for a full transaction."""
        written = self.limit_bytes
        for ended_at_s, size in reversed(self._window):
            written += size
            if written > rate * _WINDOW_S:
                return ended_at_s + _WINDOW_S
        return 0.0
