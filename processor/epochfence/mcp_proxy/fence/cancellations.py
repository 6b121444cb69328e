"""Decides when to forward a client's cancellation for a tool with `in_doubt = "finish"`, and when to stop waiting.

An MCP server does not respond to a cancelled request, even if the tool completes, so forwarding a cancellation leaves
the effect unknown.

1. A user's cancellation is forwarded immediately.
2. A client-side timeout is withheld, because the user still wants the work and the model will probably retry. It is
   forwarded if no identical call arrives within `linger_s`.
3. After forwarding, the proxy waits `linger_s` for a response, and then aborts the call.

Both waits are capped at `settle_s` while another call needs one of this call's resources.
"""

import re
from enum import Enum
from typing import NamedTuple

from epochfence.mcp_proxy.transport.messages import RpcMessage, ServerResponse, get_object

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


def is_cancellation_ack(response: ServerResponse) -> bool:
    """Whether this is the error with which Python SDK 1.x immediately acknowledges every cancellation.

    It proves nothing: the tool may already have taken effect, or may still be running in a thread.
    """
    error = get_object(response.message, "error")
    return error.get("code") == 0 and error.get("message") == "Request cancelled"
