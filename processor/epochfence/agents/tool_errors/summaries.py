"""Summarize a tool's exception for the model, when it is unknown whether the call took effect."""

from collections.abc import Callable

from epochfence.agents.tool_errors.stored_errors import format_refusal
from epochfence.calls.advice.rules import ErrorSummary
from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.messages import is_withheld, safe_str
from epochfence.protocol.conventions.reason_codes import sanitize_detail
from epochfence.text.secret_masking import mask_credentials


def summarize_error(error: BaseException, mask: Callable[[str], str], *, logs_messages: bool) -> ErrorSummary:
    """Return the exception's class name and a message that is safe to show.

    The message is the first available of:

    1. the backend's reason for refusing the request, which is always shown, as it is for `no_effect` errors;
    2. the exception's message, if messages are logged and it cannot hold an unlogged value that `mask` might miss;
    3. the HTTP status.
    """
    first = error
    # An exception group's own message only counts its errors.
    while isinstance(first, BaseExceptionGroup):
        first = first.exceptions[0]
    message = format_refusal(first)
    if not message and logs_messages and not is_withheld(error):
        message = safe_str(first)
    if not message and (response := classify(first).response) is not None:
        message = f"status {response.status}"
    return ErrorSummary(type(first).__name__, sanitize_detail(mask_credentials(mask(message))))
