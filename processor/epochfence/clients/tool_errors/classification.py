"""Classifies a tool's exception by whether its request may have been executed.

LOST means that it may have been. REFUSED (permanent) and TRANSIENT (retriable) are refusals: it was not. UNKNOWN means
that there is no evidence. Classes and status codes are looked up in `table.py`. Message text can rule out a refusal,
but never prove one.
1. The first error along `__cause__` that has a status or a table entry determines the result. A status on a
   user-defined class is only a fallback, since it is often meant for the application's own caller. It proves a refusal
   only if the tool declares `is_refusal` and the class does not hard-code it.
2. An error raised after a lost request is LOST too: a retry may have failed because the first attempt succeeded.
3. An exception group is never a refusal, because sibling tasks may have sent requests.
4. If an SDK's retry behavior is unknown, a status that an earlier write could explain, such as 409, is UNKNOWN.
5. A rate-limited read is LOST, because it may have been polling after the write.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC
from http import HTTPStatus
from typing import NamedTuple

from epochfence.clients.tool_errors import table
from epochfence.clients.tool_errors.authorship import is_authors_class
from epochfence.clients.tool_errors.own_status import may_come_from_backend
from epochfence.clients.tool_errors.responses import (
    HttpResponse,
    hints_at_server_error,
    http_response_of,
    is_unreadable_response,
    may_follow_resend,
    smtp_reply_of,
    sqlstate_of,
    values_at,
)
from epochfence.clients.tool_errors.table import ErrorKind, class_names, package_of

_LONGEST_CHAIN = 64
_UNIX_TIME_FROM_MS = 10**12
"""Some APIs send a Unix time in `Retry-After`. As a delay, this number would be 31 years."""


class Classification(NamedTuple):
    """The kind of an error, and the backend's HTTP response if there is one."""

    kind: ErrorKind
    response: HttpResponse | None = None

    @property
    def is_refusal(self) -> bool:
        """Whether the request was refused or never sent."""
        return self.kind in (ErrorKind.REFUSED, ErrorKind.TRANSIENT)

    @property
    def is_conflict(self) -> bool:
        """Whether the status is 409, which a retry also gets while its idempotency key is still in use."""
        return self.response is not None and self.response.status == HTTPStatus.CONFLICT

    @property
    def is_rate_limit(self) -> bool:
        """Whether the last request, read or write, was refused with a valid `Retry-After` and is not a conflict."""
        return self.has_reason and not self.is_conflict and self.retry_after_ms(0) is not None

    @property
    def has_reason(self) -> bool:
        """Whether the last request was refused or never sent. An earlier one may still have an effect."""
        if self.is_refusal:
            return True
        response = self.response
        return response is not None and response.status in table.BY_HTTP_STATUS and not response.follows_doubt

    def retry_after_ms(self, now_ms: int) -> int | None:
        """Parse `Retry-After`, which holds seconds or a date (RFC 9110, 10.2.3). Return None if absent or invalid."""
        from email.utils import parsedate_to_datetime  # slow to import

        header = None if self.response is None else self.response.retry_after
        if header is None:
            return None
        with suppress(ValueError, OverflowError):
            number_ms = round(float(header) * 1000)
            return max(number_ms - now_ms if number_ms >= _UNIX_TIME_FROM_MS else number_ms, 0)
        with suppress(ValueError, OverflowError):
            date = parsedate_to_datetime(header)
            at_ms = round(date.replace(tzinfo=date.tzinfo or UTC).timestamp() * 1000)
            return max(at_ms - now_ms, 0)
        return None


def is_refusal(error: BaseException) -> bool:
    """Return whether the request that caused this error was refused or never sent. Use as `no_effect=is_refusal`.

    It supports HTTP and gRPC SDKs, smtplib and database drivers. It judges only the failed request, so use it only for
    a tool whose sole write is its last request.
    """
    return classify(error, trusts_own_status=True).is_refusal


def classify(error: BaseException, *, trusts_own_status: bool = False) -> Classification:
    """Classify an exception and its chain. Set `trust_user_status` if the tool declares `is_refusal`."""
    fallback = Classification(ErrorKind.UNKNOWN)
    for cause in _chain(error, lambda each: each.__cause__):
        kind = own_kind_of(cause)
        response = http_response_of(cause)
        if kind is ErrorKind.UNKNOWN and response is None:
            continue
        if _follows_lost_request(cause, kind):
            kind = ErrorKind.LOST
        if response is None or response.has_known_retries or not is_authors_class(type(cause)):
            return Classification(kind, response)
        if kind is ErrorKind.REFUSED and not (trusts_own_status and may_come_from_backend(cause, response.status)):
            kind = ErrorKind.UNKNOWN
        fallback = Classification(kind, response)
    return fallback


def shows_lost_request(error: BaseException, *, is_deliberate: bool) -> bool:
    """Return whether the error is LOST, or is inconclusive and was raised while handling a LOST error.

    `is_deliberate` means that user code explicitly raised a `no_effect` error, asserting that nothing was written. A
    rate-limited read is then ignored, since it is LOST only because a write might have preceded it.
    """
    for each in _chain(error, _earlier):
        classified = classify(each)
        is_refused_read = classified.response is not None and classified.response.answers_read and classified.has_reason
        if classified.kind is ErrorKind.LOST and not (is_deliberate and is_refused_read):
            return True
        if classified.is_refusal and own_kind_of(each) is not ErrorKind.UNKNOWN:
            # `classify` has checked the rest of the chain. Continuing could mistake a connect timeout for a lost
            # request.
            return False
        if not classified.is_refusal and not is_authors_class(type(each)) and hints_at_server_error(each):
            return True
    return False


def _earlier(error: BaseException) -> BaseException | None:
    return error.__cause__ if error.__context__ is None else error.__context__


def _chain(
    error: BaseException | None, inner: Callable[[BaseException], BaseException | None]
) -> Iterator[BaseException]:
    """Yield the error and its predecessors. The length is capped, because a chain can be cyclic."""
    for _ in range(_LONGEST_CHAIN):
        if error is None:
            return
        yield error
        error = inner(error)


def _follows_lost_request(error: BaseException, kind: ErrorKind) -> bool:
    """Return whether the error was raised while handling an earlier, lost request.

    A connect failure wraps lower-level errors down to a socket error such as TimeoutError. That socket error looks LOST
    but belongs to the same attempt, so it is skipped. Anything beyond it is a separate request.
    """
    has_answer = kind is ErrorKind.REFUSED or http_response_of(error) is not None
    is_past_socket = has_answer or _is_of_socket(error)
    for earlier in _chain(_earlier(error), _earlier):
        if not is_past_socket and _is_of_socket(earlier):
            is_past_socket = True
        elif own_kind_of(earlier) is ErrorKind.LOST:
            return True
    return False


def _is_of_socket(error: BaseException) -> bool:
    return isinstance(error, OSError) and package_of(type(error)) in ("builtins", "socket", "ssl")


def own_kind_of(error: BaseException) -> ErrorKind:
    """Classify one exception without walking its chain."""
    if isinstance(error, BaseExceptionGroup):
        is_lost = any(classify(member).kind is ErrorKind.LOST for member in error.exceptions)
        return ErrorKind.LOST if is_lost else ErrorKind.UNKNOWN
    try:
        return _kind_by_code(error) or _kind_by_class(error)
    except Exception:  # noqa: BLE001 - a subclass or another version of a library may have other attributes
        return ErrorKind.UNKNOWN


def _kind_by_code(error: BaseException) -> ErrorKind | None:
    if (response := http_response_of(error)) is not None:
        return _kind_of_response(response) if response.has_known_retries else _kind_in_unknown_sdk(error, response)
    if package_of(type(error)) == "mcp":
        return table.BY_MCP_CODE.get(next(values_at(error, "error.code"), 0))
    if (reply := smtp_reply_of(error)) is not None:
        return table.BY_SMTP_DIGIT.get(reply // 100)
    if sqlstate := sqlstate_of(error):
        return table.BY_SQLSTATE.get(sqlstate) or table.BY_SQLSTATE.get(sqlstate[:2])
    return table.BY_SQLITE_CODE.get(getattr(error, "sqlite_errorcode", 0) & 0xFF)


def _kind_of_response(response: HttpResponse) -> ErrorKind:
    kind = table.BY_SERVICE_CODE.get(response.service_code) or table.BY_HTTP_STATUS.get(response.status, ErrorKind.LOST)
    if kind is ErrorKind.REFUSED and response.retry_after is not None:
        is_key_in_use = response.status == HTTPStatus.CONFLICT
        kind = ErrorKind.LOST if is_key_in_use else ErrorKind.TRANSIENT
    if response.follows_doubt or (response.hides_retries and kind is ErrorKind.TRANSIENT):
        return ErrorKind.LOST
    is_rate_limit = response.status == HTTPStatus.TOO_MANY_REQUESTS or response.retry_after is not None
    return ErrorKind.LOST if is_rate_limit and response.answers_read else kind


def _kind_in_unknown_sdk(error: BaseException, response: HttpResponse) -> ErrorKind:
    """Classify conservatively: the SDK may have retried, so the response may be to a duplicate request."""
    kind = _kind_of_response(response)
    if ErrorKind.LOST in (kind, _kind_by_class(error)):
        return ErrorKind.LOST
    if kind is not ErrorKind.REFUSED or response.status not in table.FAULTS_OF_THE_REQUEST:
        return ErrorKind.UNKNOWN
    reason = f"{error} {response.read_body()}".lower()
    return ErrorKind.UNKNOWN if any(word in reason for word in table.WORDS_OF_A_CONFLICT) else kind


def _kind_by_class(error: BaseException) -> ErrorKind:
    if is_unreadable_response(error):
        return ErrorKind.LOST
    kind = _row_of_class(error)
    return ErrorKind.LOST if kind is ErrorKind.TRANSIENT and may_follow_resend(error) else kind


def _row_of_class(error: BaseException) -> ErrorKind:
    names = class_names(error)
    if not table.WRAPPERS.isdisjoint(names):
        parts = (getattr(error, "reason", None), *error.args, error.__cause__)
        wrapped = next((part for part in parts if isinstance(part, BaseException)), None)
        if wrapped is not None and own_kind_of(wrapped) is ErrorKind.TRANSIENT:
            return ErrorKind.TRANSIENT
    return next((table.BY_CLASS[name] for name in names if name in table.BY_CLASS), ErrorKind.UNKNOWN)
