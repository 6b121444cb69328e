"""A timer that is cheap to cancel early, which is what happens to nearly every timeout.

Scheduling and cancelling an asyncio timer takes about twenty function calls. A lazy timer only joins a per-loop batch.
After `_DEFER_S`, the timers left in the batch are scheduled for real. A timer due sooner than that is scheduled
immediately, so none fires late.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from weakref import WeakKeyDictionary

_DEFER_S = 0.25

_pending_by_loop: "WeakKeyDictionary[asyncio.AbstractEventLoop, dict[LazyTimer, None]]" = WeakKeyDictionary()
"""Each loop's unscheduled timers. The inner dict serves as an ordered set."""


class LazyTimer:
    """Calls `callback` at event loop time `when_s`, with the current context variables."""

    __slots__ = ("_batch", "_callback", "_context", "_handle", "_when_s")

    def __init__(self, when_s: float, callback: Callable[[], object]) -> None:
        self._when_s = when_s
        self._callback = callback
        self._context = copy_context()
        self._handle: asyncio.Handle | None = None
        loop = asyncio.get_running_loop()
        if when_s <= loop.time() + _DEFER_S:
            self._schedule(loop)
            return
        timers = _pending_by_loop.get(loop)
        self._batch = _start_batch(loop) if timers is None else timers
        self._batch[self] = None

    def cancel(self) -> None:
        """Cancel the timer. Does nothing if it has already fired or been cancelled."""
        if self._handle is None:
            self._batch.pop(self, None)
        else:
            self._handle.cancel()

    def _schedule(self, loop: asyncio.AbstractEventLoop) -> None:
        # If already due, use call_soon: with call_at, callbacks queued after this one would run first.
        if self._when_s <= loop.time():
            self._handle = loop.call_soon(self._callback, context=self._context)
        else:
            self._handle = loop.call_at(self._when_s, self._callback, context=self._context)


def _start_batch(loop: asyncio.AbstractEventLoop) -> dict[LazyTimer, None]:
    _pending_by_loop[loop] = {}
    # The batch is shared, so it must not capture the first caller's context.
    loop.call_later(_DEFER_S, _schedule_batch, loop, context=Context())
    return _pending_by_loop[loop]


def _schedule_batch(loop: asyncio.AbstractEventLoop) -> None:
    timers = _pending_by_loop.pop(loop)
    for timer in timers:
        timer._schedule(loop)
    timers.clear()
