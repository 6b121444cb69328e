"""Sends each client's calls to the server in the order in which they arrived.

Pipelined calls could otherwise be reordered: the log may open a later call first, and read-only calls bypass the log.
Each call takes a ticket, waits for its turn, and releases the ticket when it is sent.
"""

import asyncio
from weakref import WeakKeyDictionary

from epochfence.mcp_proxy.transport.session import Session

_LONGEST_WAIT_S = 5.0
"""Read-only calls must proceed even if the log is unavailable."""


class PlaceInLine:
    """A call's position in its session's queue. `predecessor` is the previous ticket's `cleared` future."""

    def __init__(self, earlier: "asyncio.Future[None] | None") -> None:
        self._earlier = earlier
        self._has_left = False
        self.cleared: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolves when this ticket and all earlier ones are released."""

    async def wait_for_turn(self) -> None:
        if self._earlier is not None and not self._earlier.done():
            await asyncio.wait([self._earlier], timeout=_LONGEST_WAIT_S)

    def leave(self) -> None:
        """Stop blocking later calls. They still wait for any earlier tickets."""
        if self._has_left:
            return
        self._has_left = True
        if self._earlier is None or self._earlier.done():
            self.cleared.set_result(None)
        else:
            self._earlier.add_done_callback(lambda _: self.cleared.set_result(None))


class CallOrder:
    """One queue of unsent calls per session."""

    def __init__(self) -> None:
        self._last: WeakKeyDictionary[Session, asyncio.Future[None]] = WeakKeyDictionary()

    def has_unsent_calls(self, session: Session) -> bool:
        return session in self._last and not self._last[session].done()

    def line_up(self, session: Session) -> PlaceInLine:
        place = PlaceInLine(self._last.get(session))
        self._last[session] = place.cleared
        return place
