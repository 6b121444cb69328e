"""Time limits for a block, in place of `asyncio.timeout`. They differ from it in two ways.

- They also work in the cleanup of a cancelled task. There Python before 3.11.3 raises CancelledError instead of
  TimeoutError (python/cpython#102780). Debian 12 has 3.11.2.
- Their timer is lazy, so a block that ends soon sets no timer in the event loop.
"""

import asyncio
from types import TracebackType

from epochfence.system.lazy_timer import LazyTimer


class TimeLimit:
    """Cancels the task if its block still runs at `when_s` on the event loop's clock, and raises TimeoutError then.

    None is no limit. An object is for one block.
    """

    __slots__ = ("_earlier_cancellations", "_is_expired", "_task", "_timer", "_when_s")

    def __init__(self, when_s: float | None) -> None:
        self._when_s = when_s
        self._timer: LazyTimer | None = None
        self._is_expired = False

    async def __aenter__(self) -> "TimeLimit":
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("a time limit works only inside a task")
        self._task = task
        self._earlier_cancellations = task.cancelling()
        if self._when_s is not None:
            self._timer = LazyTimer(self._when_s, self._expire)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None
    ) -> None:
        self._cancel_timer()
        if not self._is_expired:
            return
        is_cancelled_by_others = self._task.uncancel() > self._earlier_cancellations
        if isinstance(error, asyncio.CancelledError) and not is_cancelled_by_others:
            raise TimeoutError from error

    def expired(self) -> bool:
        """Whether the limit has cancelled the task."""
        return self._is_expired

    def when(self) -> float | None:
        """The limit on the event loop's clock."""
        return self._when_s

    def reschedule(self, when_s: float | None) -> None:
        """Move the limit. Call this only while the block runs and the limit has not expired."""
        self._cancel_timer()
        self._when_s = when_s
        if when_s is not None:
            self._timer = LazyTimer(when_s, self._expire)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None  # the timer refers to this object, and a cycle is costly to free

    def _expire(self) -> None:
        self._is_expired = True
        self._task.cancel()


def timeout(delay_s: float | None) -> TimeLimit:
    """Raises TimeoutError if the block takes longer. None is no limit."""
    return TimeLimit(None if delay_s is None else asyncio.get_running_loop().time() + delay_s)


def timeout_at(when_s: float | None) -> TimeLimit:
    """Raises TimeoutError if the block still runs at this time of the event loop's clock. None is no limit."""
    return TimeLimit(when_s)
