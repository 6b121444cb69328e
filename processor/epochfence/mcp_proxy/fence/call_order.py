"""Keeps the order of a client's calls. The log may open a later call first, and a call that only reads skips the log.

A client that sends two calls without waiting expects its server to get them in this order, as it does without a proxy.
"""

import asyncio
from weakref import WeakKeyDictionary

from epochfence.mcp_proxy.transport.session import Session

_LONGEST_WAIT_S = 5.0
"""If the log does not answer, a call that only reads must still go on."""


class PlaceInLine:
    """The place of one call. `earlier` is done when no earlier call of its session is still to be sent."""

    def __init__(self, earlier: "asyncio.Future[None] | None") -> None:
        self._earlier = earlier
        self._has_left = False
        self.cleared: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when this call and all earlier ones have left the line."""

    async def wait_for_turn(self) -> None:
        """Wait until the earlier calls are sent, but only for a few seconds."""
        if self._earlier is not None and not self._earlier.done():
            await asyncio.wait([self._earlier], timeout=_LONGEST_WAIT_S)

    def leave(self) -> None:
        """Let later calls go on once the earlier ones have. This call is sent now, or shall not hold them up."""
        if self._has_left:
            return
        self._has_left = True
        if self._earlier is None or self._earlier.done():
            self.cleared.set_result(None)
        else:
            self._earlier.add_done_callback(lambda _: self.cleared.set_result(None))


class CallOrder:
    """The line of each session."""

    def __init__(self) -> None:
        self._last: WeakKeyDictionary[Session, asyncio.Future[None]] = WeakKeyDictionary()

    def has_unsent_calls(self, session: Session) -> bool:
        """Whether a new call of this session would overtake another."""
        return session in self._last and not self._last[session].done()

    def line_up(self, session: Session) -> PlaceInLine:
        """Give a new call the last place in its session's line."""
        place = PlaceInLine(self._last.get(session))
        self._last[session] = place.cleared
        return place
