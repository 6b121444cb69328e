"""Holds back a client's cancellation of a call with `in_doubt = "finish"`, so that the call's result is not lost.

An MCP server sends no result for a cancelled request, even if the tool ran. A client that timed out will probably send
a duplicate of the call, which needs that result. So the proxy delays forwarding the cancellation (SEND), and later
stops waiting for the server (ABORT):

    client times out --(no duplicate comes)--> SEND --(no response comes)--> ABORT
    user cancels ------(at once)-------------> SEND

Each wait lasts the configured `linger_s`, but at most `settle_s` while another call waits for this one.
"""

import asyncio
import re
from collections.abc import Callable, Sequence
from enum import Enum
from typing import NamedTuple

from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.transport.messages import RpcMessage, get_object

_POLL_INTERVAL_S = 0.5

_TIMEOUT_REASON = re.compile(
    r"(^|: )((the|mcp|request|tools?|call|client|context|operation|read|maximum|total|was aborted due to)[ /_])*"
    r"(time[d _-]*out(error)?|deadline exceeded)( exceeded)?($|[.:]| after | for | while | waiting | \()",
    re.IGNORECASE,
)
"""Matches SDK messages such as "Request timed out", but not a user's reason that merely mentions a deadline."""


class CancellationAction(Enum):
    WAIT = "wait"
    SEND = "send the cancellation to the server"
    ABORT = "give the call up in the log"


class CancelledCall(NamedTuple):
    """The state of a cancelled call that has no response yet."""

    is_cancellation_sent: bool
    is_timeout: bool
    has_waiting_duplicate: bool
    is_blocking: bool  # another call needs one of its resources
    waited_s: float  # since the cancellation was forwarded or, until then, since a client last waited for the call


def choose_action(call: CancelledCall, linger_s: float, settle_s: float) -> CancellationAction:
    max_wait_s = min(settle_s, linger_s) if call.is_blocking else linger_s
    has_wait_expired = call.waited_s >= max_wait_s
    if call.is_cancellation_sent:
        return CancellationAction.ABORT if has_wait_expired else CancellationAction.WAIT
    if call.has_waiting_duplicate:
        return CancellationAction.WAIT
    return CancellationAction.SEND if has_wait_expired or not call.is_timeout else CancellationAction.WAIT


def is_timeout(cancellation: RpcMessage) -> bool:
    """Whether the cancellation was caused by a client-side timeout rather than by a user."""
    return _TIMEOUT_REASON.search(str(get_object(cancellation, "params").get("reason", ""))) is not None


class HeldCancellation:
    """One per call, idle until `hold`. `is_blocking` checks whether another call is waiting for the same data."""

    def __init__(
        self, settle_s: float, is_blocking: Callable[[ProxiedCall], bool], waiting_duplicates: Sequence[ProxiedCall]
    ) -> None:
        self._settle_s = settle_s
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
            is_timeout=is_timeout(self.message),
            has_waiting_duplicate=bool(self._waiting_duplicates),
            is_blocking=self._is_blocking(call),
            waited_s=loop.time() - self._wait_started_s,
        )
        action = choose_action(state, call.server_config.linger_s, self._settle_s)
        if action is CancellationAction.ABORT:
            call.stop_waiting_for_server()
            return
        if action is CancellationAction.SEND:
            call.session.send_cancellation(self.message)
            self.is_sent = True
            self._wait_started_s = loop.time()
        self._timer = loop.call_later(_POLL_INTERVAL_S, self._poll, call)
