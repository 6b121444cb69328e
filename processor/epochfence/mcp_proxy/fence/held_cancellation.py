"""Holds back a client's cancellation of an MCP tool call, so that the call's result is not lost.

A server sends no result for a cancelled request, even if the tool ran. A client that timed out will probably send a
duplicate of the call, which needs that result. So the proxy delays forwarding the cancellation (SEND), and later
stops waiting for the server (ABORT):

    client times out --(no duplicate)--> SEND --(no response comes)--> ABORT
    user cancels ----------------------> SEND

Each wait lasts the configured `linger_s`, but at most `blocking_wait_s` while another call waits for this one.
"""

import asyncio
from collections.abc import Callable, Sequence

from epochfence.mcp_proxy.fence import cancellations
from epochfence.mcp_proxy.fence.cancellations import CancellationAction, CancelledCall
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.transport.messages import RpcMessage

_POLL_INTERVAL_S = 0.5


class HeldCancellation:
    """One per call, idle until `hold`. `is_blocking` checks whether another call is waiting for the same data."""

    def __init__(
        self,
        blocking_wait_s: float,
        is_blocking: Callable[[ProxiedCall], bool],
        waiting_duplicates: Sequence[ProxiedCall],
    ) -> None:
        self._blocking_wait_s = blocking_wait_s
        self._is_blocking = is_blocking
        self._waiting_duplicates = waiting_duplicates  # the call keeps this list up to date
        self.message: RpcMessage | None = None
        self.is_sent = False
        self._wait_started_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def hold(self, call: ProxiedCall, message: RpcMessage | None) -> None:
        """Start or restart the wait. Without a message, as after a disconnect, there is nothing to forward."""
        self.message = message
        self._wait_started_s = asyncio.get_running_loop().time()
        self._poll(call)

    def restart_hold(self, call: ProxiedCall, duplicate_cancellation: RpcMessage | None) -> None:
        """Restart the wait when a duplicate stops waiting. A user who cancelled it meant to cancel this call too."""
        if self.is_sent:
            return
        message = self.message
        if duplicate_cancellation is not None and not call.needs_reply:
            params = duplicate_cancellation["params"] | {"requestId": call.request["id"]}
            message = duplicate_cancellation | {"params": params}
        self.hold(call, message)

    def _poll(self, call: ProxiedCall) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self.message is None or not call.is_sent or call.server_wait_ended.done():
            return
        loop = asyncio.get_running_loop()
        state = CancelledCall(
            is_cancellation_sent=self.is_sent,
            is_timeout=cancellations.is_timeout(self.message),
            has_waiting_duplicate=bool(self._waiting_duplicates),
            is_blocking=self._is_blocking(call),
            waited_s=loop.time() - self._wait_started_s,
        )
        action = cancellations.choose_action(state, call.server_config.linger_s, self._blocking_wait_s)
        if action is CancellationAction.ABORT:
            call.stop_waiting_for_server()
            return
        if action is CancellationAction.SEND:
            call.session.send_cancellation(self.message)
            self.is_sent = True
            self._wait_started_s = loop.time()
        self._timer = loop.call_later(_POLL_INTERVAL_S, self._poll, call)
