"""Tracks whether an MCP server is waiting for its client, so that the proxy can pause the deadlines of its calls."""

import asyncio

from epochfence.mcp_proxy.transport import messages as rpc


class ServerInitiatedRequests:
    """The ids of pending server-to-client requests, such as prompts for user input.

    Entries expire, because some servers abandon a request silently and some clients never respond.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._is_closed = False

    def __bool__(self) -> bool:
        return bool(self._timers)

    def add(self, request_id: object) -> None:
        self.remove(request_id)
        if not self._is_closed:
            timer = asyncio.get_running_loop().call_later(self._timeout_s, self.remove, request_id)
            self._timers[rpc.normalize_id(request_id)] = timer

    def remove(self, request_id: object) -> None:
        timer = self._timers.pop(rpc.normalize_id(request_id), None)
        if timer is not None:
            timer.cancel()

    def close(self) -> None:
        """Drop all entries and ignore new ones, since the client can no longer respond."""
        self._is_closed = True
        for request_id in list(self._timers):
            self.remove(request_id)
