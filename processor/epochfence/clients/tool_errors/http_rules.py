"""Decides from an HTTP error response whether a tool's write may have been executed, for `classification.py`.

REFUSED and TRANSIENT mean that it was not, and after TRANSIENT a retry may succeed. LOST means that it may have been.
"""

from http import HTTPStatus

from epochfence.clients.tool_errors import table
from epochfence.clients.tool_errors.responses import HttpResponse
from epochfence.clients.tool_errors.table import ErrorKind


def classify_response(response: HttpResponse) -> ErrorKind:
    kind = _classify_status(response)
    if response.may_follow_write or (response.hides_retries and kind is ErrorKind.TRANSIENT):
        return ErrorKind.LOST  # the SDK sent, or may silently have sent, an earlier request that could have run
    is_rate_limit = response.status == HTTPStatus.TOO_MANY_REQUESTS or response.retry_after is not None
    # A rate-limited read may have been polling for the result of a write that did run.
    return ErrorKind.LOST if is_rate_limit and response.is_read_request else kind


def _classify_status(response: HttpResponse) -> ErrorKind:
    kind = table.BY_SERVICE_CODE.get(response.service_code) or table.BY_HTTP_STATUS.get(response.status, ErrorKind.LOST)
    if kind is ErrorKind.REFUSED and response.retry_after is not None:
        # "Conflict, retry later" suggests that an earlier request with this idempotency key is still running.
        is_key_in_use = response.status == HTTPStatus.CONFLICT
        return ErrorKind.LOST if is_key_in_use else ErrorKind.TRANSIENT
    return kind
