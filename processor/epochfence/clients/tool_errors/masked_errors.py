"""Detect a harmless-looking exception that masks a *lost* request, one that the backend may have executed.

    try:
        client.post("/bookings")    # raises ReadTimeout: the seat may be booked
    except Exception:
        raise ValueError("sold")    # declared by the tool to mean "no effect"

`classify` finds no evidence in this error, which has no status and no `__cause__`. Before the declaration is believed,
the exceptions that were being handled must be checked too.
"""

from epochfence.clients.tool_errors import responses
from epochfence.clients.tool_errors.classification import (
    Classification,
    classify,
    classify_single,
    get_context_or_cause,
    walk_chain,
)
from epochfence.clients.tool_errors.table import ErrorKind
from epochfence.clients.tool_errors.user_code import is_user_class


def indicates_lost_request(error: BaseException, *, is_deliberate: bool) -> bool:
    """Return whether the error is LOST, or is inconclusive and was raised while handling a LOST error.

    A rate-limited GET normally counts as LOST, because a write might have preceded it. `is_deliberate` lifts this
    suspicion: the user's own code raised the error, and thereby asserts that it wrote nothing.
    """
    for current in walk_chain(error, get_context_or_cause):
        classification = classify(current)
        is_harmless_read = _is_refused_read(classification) and is_deliberate
        if classification.kind is ErrorKind.LOST and not is_harmless_read:
            return True
        if classification.proves_no_effect:
            # Stop at the error that is itself the proof, not at a wrapper of it. `classify` has checked its chain, and
            # going on would mistake the TimeoutError inside a connect failure for a lost request.
            if classify_single(current) is not ErrorKind.UNKNOWN:
                return False
        elif not is_user_class(type(current)) and responses.hints_at_server_error(current):
            return True  # a library's error with a code that looks like 408 or 5xx
    return False


def _is_refused_read(classification: Classification) -> bool:
    response = classification.response
    return response is not None and response.is_read_request and classification.is_last_request_refused
