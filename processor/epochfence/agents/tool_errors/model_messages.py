"""Turn a tool's exception into a message for the LLM.

A message that the tool's author wrote is passed on. For an HTTP or database library's exception, the LLM gets the
backend's reason, with credentials masked. A *refusal* is a request that the backend definitely rejected.
"""

from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.messages import (
    format_refusal_reason,
    safe_str,
)
from epochfence.clients.tool_errors.table import ErrorKind
from epochfence.clients.tool_errors.user_code import is_raised_by_user, is_user_class
from epochfence.text.secret_masking import mask_credentials

_MAX_MESSAGE_LENGTH = 16_384


def format_error_for_model(error: BaseException) -> str:
    """Return the tool author's own message, or the reason extracted from a library's exception."""
    message = safe_str(error)[:_MAX_MESSAGE_LENGTH]
    if not is_backend_error(error):
        return message
    if error.__cause__ is None or not is_raised_by_user(error):
        return format_refusal_reason(error)
    # The author wrote `raise LibraryError("…") from cause`, so the message is their own.
    if classify(error).is_last_request_refused:
        return f"{mask_credentials(message)} ({format_refusal_reason(error.__cause__)})"
    return mask_credentials(message)


def format_refusal(error: BaseException | None) -> str:
    """Return the backend's reason for refusing a request, or "" if the error is not a refusal."""
    return format_error_for_model(error) if error is not None and classify(error).is_last_request_refused else ""


def is_backend_error(error: BaseException) -> bool:
    """Return whether this is a library's exception class that describes a failed request."""
    kind, response = classify(error)
    is_request_error = response is not None or kind is not ErrorKind.UNKNOWN
    return is_request_error and not is_user_class(type(error))
