"""Tracks whether an MCP client is still reading its responses.

Many clients abandon a request without cancelling it: they just drop the connection or close the server's stdin. The
response might still reach them, so the call continues and the response is sent, but it does not count as delivered to
the model.

Only the HTTP listener (`--listen`) can see a client's connections. It reports changes to the daemon through two
internal notifications, which are never forwarded to the server.
"""

from typing import Final

from epochfence.mcp_proxy.transport.messages import Message, id_text

STREAM_NOTICE: Final = "epochfence/stream"
PRESENCE_NOTICE: Final = "epochfence/presence"
ONE_TURN_S: Final = 1.0
"""Messages from one model turn arrive within this window. A later one may mean the client stopped waiting."""


def stream_notice(request_id: object, *, is_open: bool) -> Message:
    """Build the notification that a request's response stream was dropped or resumed."""
    return {"jsonrpc": "2.0", "method": STREAM_NOTICE, "params": {"requestId": request_id, "is_open": is_open}}


def presence_notice(*, is_away: bool) -> Message:
    """Build the notification that a client appears to have disconnected, or has reconnected."""
    return {"jsonrpc": "2.0", "method": PRESENCE_NOTICE, "params": {"is_away": is_away}}


class Presence:
    """The connection state of one session's client."""

    def __init__(self) -> None:
        self.is_away = False
        """Whether the client appears to have left without closing its session. It may return in a new session."""
        self._unread: set[str] = set()

    def reads(self, request_id: object) -> bool:
        """Return whether the client is expected to read the response to this request."""
        return not self._unread or id_text(request_id) not in self._unread

    def note_reading(self, request_id: object, *, reads: bool) -> None:
        if reads:
            self._unread.discard(id_text(request_id))
        else:
            self._unread.add(id_text(request_id))
