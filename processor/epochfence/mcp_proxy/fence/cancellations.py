"""Decides when the server gets the cancellation of a call that is finished, and when the fence stops waiting for it.

A server that gets a cancellation gives no answer, even if its tool runs to the end. Then nobody knows the effect.

1. A user's cancellation goes to the server at once.
2. A client's timeout is held back, because the user still wants the work, and the model is likely to ask again. It goes
   to the server if no equal call has come for `linger_s`.
3. After the server has got the cancellation, the fence waits `linger_s` for an answer. Then a user is asked.

Both waits end after `settle_s` if another call waits for one of the call's resources.
"""

import re
from enum import Enum
from typing import NamedTuple

from epochfence.mcp_proxy.transport.messages import Message, ServerAnswer, object_in

_TIMEOUT = re.compile(
    r"(^|: )((the|mcp|request|tools?|call|client|context|operation|read|maximum|total|was aborted due to)[ /_])*"
    r"(time[d _-]*out(error)?|deadline exceeded)( exceeded)?($|[.:]| after | for | while | waiting | \()",
    re.IGNORECASE,
)
"""The SDKs' clients write "Request timed out", "timed out after 60s" and "context deadline exceeded". A user's words
that only mention a deadline must not hold a cancellation back."""


class CancellationStep(Enum):
    """The fence's next step for a cancelled call that has no answer."""

    WAIT = "wait"
    SEND = "send the cancellation to the server"
    GIVE_UP = "give the call up in the log"


class CancelledCall(NamedTuple):
    """The facts about a cancelled call that has no answer.

    `waited_s` counts from the sending of the cancellation. Before that, it counts from the last time that a client
    waited for the call.
    """

    is_sent: bool
    is_timeout: bool
    is_repeated: bool
    blocks_a_call: bool
    waited_s: float


def next_step(call: CancelledCall, linger_s: float, settle_s: float) -> CancellationStep:
    """The step that is due by the three rules of this module."""
    patience_s = min(settle_s, linger_s) if call.blocks_a_call else linger_s
    is_patience_over = call.waited_s >= patience_s
    if call.is_sent:
        return CancellationStep.GIVE_UP if is_patience_over else CancellationStep.WAIT
    if call.is_repeated:
        return CancellationStep.WAIT
    if not call.is_timeout or is_patience_over:
        return CancellationStep.SEND
    return CancellationStep.WAIT


def is_timeout(cancellation: Message) -> bool:
    """Whether a cancellation's reason says that the client's time is over, and not that a user has stopped it."""
    return _TIMEOUT.search(str(object_in(cancellation, "params").get("reason", ""))) is not None


def only_confirms_cancellation(answer: ServerAnswer) -> bool:
    """Whether an answer is the error that version 1 of the Python SDK sends at once for each cancellation.

    The tool may have had its effect before, and a tool in a thread runs on.
    """
    error = object_in(answer.message, "error")
    return error.get("code") == 0 and error.get("message") == "Request cancelled"
