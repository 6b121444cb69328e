"""Keep a wait from growing when the log's clock is set back.

A call fails at 12:00:00, and its last undo is due at 12:00:40. Then the clock is set back to 10:00. The wait is known
to be no longer than the landing window, so it ends once that has passed on the monotonic clock.

The log's times are not converted, because nothing tells those from before the setback from those after it.
"""

import asyncio

_TOLERANCE_MS = 1_000


class SetbackCorrection:
    """Serves one call. `logged_ms` is a time that the log's clock has already shown."""

    def __init__(self, logged_ms: int) -> None:
        self._offset_ms = logged_ms - _monotonic_ms()
        self._waiting_since_ms: dict[int, int] = {}

    def compute_ms(self, *, until_ms: int, now_ms: int, max_wait_ms: int) -> int:
        """Return how much earlier a wait for `until_ms` must end. That is 0 unless the clock has been set back."""
        if until_ms <= now_ms:
            return 0
        monotonic_ms = _monotonic_ms()
        waited_ms = monotonic_ms - self._waiting_since_ms.setdefault(until_ms, monotonic_ms)
        is_set_back = now_ms + _TOLERANCE_MS < monotonic_ms + self._offset_ms
        return max(until_ms - now_ms - (max_wait_ms - waited_ms), 0) if is_set_back else 0


def _monotonic_ms() -> int:
    return int(asyncio.get_running_loop().time() * 1000)
