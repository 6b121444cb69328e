"""Tracks whether an MCP client is still reading its responses.

Many clients abandon a request without cancelling it: they just drop the connection or close the server's stdin. The
response might still reach them, so the call continues and the response is sent, but it does not count as delivered to
the model.

Only the HTTP listener (`--listen`) can see a client's connections. It reports changes to the daemon through two
internal notifications, which are never forwarded to the server.
"""

from typing import Final

from epochfence.mcp_proxy.transport.messages import RpcMessage, build_notification, normalize_id

STREAM_METHOD: Final = "epochfence/stream"
PRESENCE_METHOD: Final = "epochfence/presence"
TURN_WINDOW_S: Final = 1.0
"""Messages from one model turn arrive within this window. A later one may mean the client stopped waiting."""


def build_stream_notification(request_id: object, *, is_open: bool) -> RpcMessage:
    return build_notification(STREAM_METHOD, {"requestId": request_id, "is_open": is_open})


def build_presence_notification(*, is_disconnected: bool) -> RpcMessage:
    return build_notification(PRESENCE_METHOD, {"is_away": is_disconnected})


class ClientPresence:
    def __init__(self) -> None:
        self.is_disconnected = False
        """Whether the client appears to have left without closing its session. It may return in a new session."""
        self._abandoned_ids: set[str] = set()

    def is_response_stream_open(self, request_id: object) -> bool:
        return not self._abandoned_ids or normalize_id(request_id) not in self._abandoned_ids

    def set_reading(self, request_id: object, *, is_reading: bool) -> None:
        if is_reading:
            self._abandoned_ids.discard(normalize_id(request_id))
        else:
            self._abandoned_ids.add(normalize_id(request_id))
