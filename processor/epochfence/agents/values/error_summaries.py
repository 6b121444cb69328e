"""What a model may read of an exception that leaves its call in doubt."""

from collections.abc import Callable

from epochfence.agents.values.stored_errors import refusal_text
from epochfence.calls.advice.rules import ErrorSummary
from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.messages import is_withheld, message_of
from epochfence.protocol.conventions.remarks import bounded
from epochfence.text.secret_masking import without_credentials


def summarize_error(error: BaseException, mask: Callable[[str], str], *, logs_messages: bool) -> ErrorSummary:
    """The class, with the message that the log may store, or with the backend's reason for a refusal.

    A message may hold an unlogged value in a form that `mask` cannot find, so it is replaced by the status. Only the
    reason for a refusal is shown beside such a value, as it is if `no_effect` declares it.
    """
    first = error
    while isinstance(first, BaseExceptionGroup):  # the message of a task group only counts its errors
        first = first.exceptions[0]
    message = refusal_text(first)
    if not message and logs_messages and not is_withheld(error):
        message = message_of(first)
    if not message and (response := classify(first).response) is not None:
        message = f"status {response.status}"
    return ErrorSummary(type(first).__name__, bounded(without_credentials(mask(message))))
