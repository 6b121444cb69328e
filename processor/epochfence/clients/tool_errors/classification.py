"""Classifies an exception by the table. It reads classes and status codes. A message can only add doubt.

1. The outermost error that has a status, or that the table knows, decides, following `__cause__`. The status in an
   author's own class decides only if no cause does. It is often the application's answer to its own client, so it is a
   refusal only for a tool that declares `is_refusal`, and never as a constant of the class.
2. An error that follows a lost request is LOST too. The library's retry or the tool's own may have met the first
   request's effect.
3. A group of errors is never a refusal, because other tasks of the group may have sent requests.
4. If we do not know an SDK's retries, a status that an earlier write can explain is UNKNOWN.
5. A rate limit on a read is LOST, because the read may be a poll after the write.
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
        """Whether the status is 409, which a retry also gets while an earlier request has its key."""
        return self.response is not None and self.response.status == HTTPStatus.CONFLICT

    @property
    def is_rate_limit(self) -> bool:
        """Whether the backend has refused the last request, a read or a write, and names a time for another."""
        return self.has_reason and not self.is_conflict and self.retry_after_ms(0) is not None

    @property
    def has_reason(self) -> bool:
        """Whether the last request was refused or never sent. An earlier one may still have an effect."""
        if self.is_refusal:
            return True
        response = self.response
        return response is not None and response.status in table.BY_HTTP_STATUS and not response.follows_doubt

    def retry_after_ms(self, now_ms: int) -> int | None:
        """The delay that the backend asks for, or None. `Retry-After` has seconds or a date (RFC 9110, 10.2.3)."""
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
    """Whether the request that has caused this error was refused or never sent. Use it as `no_effect=is_refusal`.

    It reads the status in the error of any HTTP or gRPC SDK, and knows smtplib and the database drivers. It speaks of
    one request, so declare it only for a tool whose only write is its last request.
    """
    return classify(error, trusts_own_status=True).is_refusal


def classify(error: BaseException, *, trusts_own_status: bool = False) -> Classification:
    """The kind of an exception, by the rules of this module. `trusts_own_status`: the tool declares `is_refusal`."""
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
    """Whether the error is LOST, or says nothing itself and was raised while such an error was handled.

    A rate limit on a read has lost nothing. It is LOST because the tool may have written before, which an author who
    raises a declared error for it (`is_deliberate`) denies.
    """
    for each in _chain(error, _earlier):
        classified = classify(each)
        is_refused_read = classified.response is not None and classified.response.answers_read and classified.has_reason
        if classified.kind is ErrorKind.LOST and not (is_deliberate and is_refused_read):
            return True
        if classified.is_refusal and own_kind_of(each) is not ErrorKind.UNKNOWN:
            return False  # `classify` has looked behind it, and knows a connect timeout from a lost request
        if not classified.is_refusal and not is_authors_class(type(each)) and hints_at_server_error(each):
            return True
    return False


def _earlier(error: BaseException) -> BaseException | None:
    return error.__cause__ if error.__context__ is None else error.__context__


def _chain(
    error: BaseException | None, inner: Callable[[BaseException], BaseException | None]
) -> Iterator[BaseException]:
    """An error and those behind it. The length is limited, because causes can form a circle."""
    for _ in range(_LONGEST_CHAIN):
        if error is None:
            return
        yield error
        error = inner(error)


def _follows_lost_request(error: BaseException, kind: ErrorKind) -> bool:
    """Whether the error was raised while a lost request was handled.

    A failure to connect has the errors of lower layers behind it, down to that of the socket, such as a TimeoutError.
    That one is no other request, but whatever lies behind it is.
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
    """The row of the table for one exception, without its causes."""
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
    """The SDK may have sent the request twice, and this response may be to the second."""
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
