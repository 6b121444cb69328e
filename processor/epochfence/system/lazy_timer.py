"""A timer that costs little if it is cancelled soon, as nearly every time limit of a fenced call is.

A timer of the event loop takes about twenty function calls to set and to cancel. A lazy timer first waits in a list.
A quarter of a second after the list was begun, each timer that is still there becomes a timer of the event loop. A
timer that is due before that becomes one at once, so every timer fires on time.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context, copy_context
from weakref import WeakKeyDictionary

_LAZY_S = 0.25

_lists: "WeakKeyDictionary[asyncio.AbstractEventLoop, dict[LazyTimer, None]]" = WeakKeyDictionary()
"""For each event loop: the timers that the loop does not know yet, oldest first."""


class LazyTimer:
    """Calls `callback` at `when_s` on the clock of the running event loop, in the present context."""

    __slots__ = ("_callback", "_context", "_handle", "_list", "_when_s")

    def __init__(self, when_s: float, callback: Callable[[], object]) -> None:
        self._when_s = when_s
        self._callback = callback
        self._context = copy_context()
        self._handle: asyncio.Handle | None = None
        loop = asyncio.get_running_loop()
        if when_s <= loop.time() + _LAZY_S:
            self._set_in(loop)
            return
        timers = _lists.get(loop)
        self._list = _begin_list(loop) if timers is None else timers
        self._list[self] = None

    def cancel(self) -> None:
        """Do not call the callback. This does nothing after the call, or for a second time."""
        if self._handle is None:
            self._list.pop(self, None)
        else:
            self._handle.cancel()

    def _set_in(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._when_s <= loop.time():  # a timer would come after the callbacks that are ready later
            self._handle = loop.call_soon(self._callback, context=self._context)
        else:
            self._handle = loop.call_at(self._when_s, self._callback, context=self._context)


def _begin_list(loop: asyncio.AbstractEventLoop) -> dict[LazyTimer, None]:
    _lists[loop] = {}
    loop.call_later(_LAZY_S, _set_listed_timers, loop, context=Context())  # it belongs to no caller
    return _lists[loop]


def _set_listed_timers(loop: asyncio.AbstractEventLoop) -> None:
    timers = _lists.pop(loop)
    for timer in timers:
        timer._set_in(loop)
    timers.clear()
