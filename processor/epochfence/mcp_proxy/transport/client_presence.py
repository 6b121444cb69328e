"""The signs of whether a client reads its answers, besides its cancellations.

Many clients give up without a cancellation: they drop a connection, or end their input. They may still get the answer,
so the call goes on and its answer is sent. But the model does not count as told.

Only `--listen` sees a client's connections. It tells the daemon of them in two notices, which no server gets.
"""

from typing import Final

from epochfence.mcp_proxy.transport.messages import Message, id_text

STREAM_NOTICE: Final = "epochfence/stream"
PRESENCE_NOTICE: Final = "epochfence/presence"
ONE_TURN_S: Final = 1.0
"""A client sends the messages of one turn within this time. A later message may mean that it has given up."""


def stream_notice(request_id: object, *, is_open: bool) -> Message:
    """The notice that the stream for a request's answer has broken off, or that the client has resumed it."""
    return {"jsonrpc": "2.0", "method": STREAM_NOTICE, "params": {"requestId": request_id, "is_open": is_open}}


def presence_notice(*, is_away: bool) -> Message:
    """The notice that a client seems to have left its session, or that it is back."""
    return {"jsonrpc": "2.0", "method": PRESENCE_NOTICE, "params": {"is_away": is_away}}


class Presence:
    """The presence of one session's client."""

    def __init__(self) -> None:
        self.is_away = False
        """Whether the client seems to have left, although its session has not ended. It may return in a new one."""
        self._unread: set[str] = set()

    def reads(self, request_id: object) -> bool:
        """Whether the client is expected to read the answer to this request."""
        return not self._unread or id_text(request_id) not in self._unread

    def note_reading(self, request_id: object, *, reads: bool) -> None:
        """Note whether the client is expected to read the answer to this request."""
        if reads:
            self._unread.discard(id_text(request_id))
        else:
            self._unread.add(id_text(request_id))
