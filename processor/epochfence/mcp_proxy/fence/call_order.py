"""Sends each client's calls to the server in the order in which they arrived.

Pipelined calls could otherwise be reordered: the log may open a later call first, and read-only calls bypass the log.
Each call takes a ticket, waits for its turn, and releases the ticket when it is sent.
"""

import asyncio
from weakref import WeakKeyDictionary

from epochfence.mcp_proxy.transport.session import Session

_MAX_WAIT_S = 5.0
"""Read-only calls must proceed even if the log is unavailable."""


class SendTicket:
    """A call's position in its session's queue. `predecessor` is the previous ticket's `cleared` future."""

    def __init__(self, predecessor: "asyncio.Future[None] | None") -> None:
        self._predecessor = predecessor
        self._is_released = False
        self.cleared: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolves when this ticket and all earlier ones are released."""

    async def wait_for_turn(self) -> None:
        if self._predecessor is not None and not self._predecessor.done():
            await asyncio.wait([self._predecessor], timeout=_MAX_WAIT_S)

    def release(self) -> None:
        """Stop blocking later calls. They still wait for any earlier tickets."""
        if self._is_released:
            return
        self._is_released = True
        if self._predecessor is None or self._predecessor.done():
            self.cleared.set_result(None)
        else:
            self._predecessor.add_done_callback(lambda _: self.cleared.set_result(None))


class CallOrder:
    def __init__(self) -> None:
        self._tail_by_session: WeakKeyDictionary[Session, asyncio.Future[None]] = WeakKeyDictionary()

    def has_unsent_calls(self, session: Session) -> bool:
        return session in self._tail_by_session and not self._tail_by_session[session].done()

    def enqueue(self, session: Session) -> SendTicket:
        ticket = SendTicket(self._tail_by_session.get(session))
        self._tail_by_session[session] = ticket.cleared
        return ticket
