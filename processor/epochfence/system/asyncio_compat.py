"""Replacements for `asyncio.timeout` and `asyncio.timeout_at`, with two differences.

- They work during the cleanup of a cancelled task, where Python before 3.11.3 raises CancelledError instead of
  TimeoutError (python/cpython#102780). Debian 12 ships 3.11.2.
- They use a `LazyTimer`, so a block that finishes quickly never schedules an event loop timer of its own.
"""

import asyncio
from types import TracebackType

from epochfence.system.lazy_timer import LazyTimer


class TimeLimit:
    """A single-use equivalent of `asyncio.Timeout`. `deadline_s` is in event loop time, or None for no limit."""

    __slots__ = ("_cancellations_at_entry", "_deadline_s", "_is_expired", "_task", "_timer")

    def __init__(self, deadline_s: float | None) -> None:
        self._deadline_s = deadline_s
        self._timer: LazyTimer | None = None
        self._is_expired = False

    async def __aenter__(self) -> "TimeLimit":
        task = asyncio.current_task()
        if task is None:
            raise RuntimeError("a time limit works only inside a task")
        self._task = task
        self._cancellations_at_entry = task.cancelling()
        if self._deadline_s is not None:
            self._timer = LazyTimer(self._deadline_s, self._expire)
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._cancel_timer()
        if not self._is_expired:
            return
        is_cancelled_externally = self._task.uncancel() > self._cancellations_at_entry
        if isinstance(error, asyncio.CancelledError) and not is_cancelled_externally:
            raise TimeoutError from error

    def expired(self) -> bool:
        return self._is_expired

    def when(self) -> float | None:
        return self._deadline_s

    def reschedule(self, deadline_s: float | None) -> None:
        """Move the deadline. Only valid inside the block, before it has expired."""
        self._cancel_timer()
        self._deadline_s = deadline_s
        if deadline_s is not None:
            self._timer = LazyTimer(deadline_s, self._expire)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None  # breaks a reference cycle, to spare the garbage collector

    def _expire(self) -> None:
        self._is_expired = True
        self._task.cancel()


def timeout(delay_s: float | None) -> TimeLimit:
    return TimeLimit(None if delay_s is None else asyncio.get_running_loop().time() + delay_s)


def timeout_at(deadline_s: float | None) -> TimeLimit:
    return TimeLimit(deadline_s)
