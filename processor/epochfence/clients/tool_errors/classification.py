"""Classifies an exception by the table. It reads classes and status codes, and never a message.

1. The outermost error that the table knows decides, following `__cause__`. A bug decides only if no cause does.
2. An error that follows a lost request is LOST too. The library's retry or the tool's own may have met the first
   request's effect.
3. A group of errors is never a refusal, because other tasks of the group may have sent requests.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import UTC
from http import HTTPStatus
from typing import NamedTuple

from epochfence.clients.tool_errors import table
from epochfence.clients.tool_errors.responses import (
    HttpResponse,
    http_response_of,
    smtp_reply_of,
    sqlstate_of,
    was_resent_by_urllib3,
)
from epochfence.clients.tool_errors.table import ErrorKind, class_names, package_of

_NOT_CARRIED_OUT = (ErrorKind.REFUSED, ErrorKind.TRANSIENT)
_LONGEST_CHAIN = 64
_UNIX_TIME_FROM_MS = 10**12
"""Some APIs send a Unix time in `Retry-After`. As a delay, this number would be 31 years."""


class Classification(NamedTuple):
    """The kind of an error, and the backend's HTTP response if there is one."""

    kind: ErrorKind
    response: HttpResponse | None = None

    @property
    def is_conflict(self) -> bool:
        """Whether the status is 409, which a retry also gets while an earlier request has its key."""
        return self.response is not None and self.response.status == HTTPStatus.CONFLICT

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

    It knows the errors of httpx, requests, aiohttp, urllib, botocore, stripe, smtplib, and database drivers with or
    without SQLAlchemy. It speaks of one request, so declare it only for a tool that has written nothing before.
    """
    return classify(error).kind in _NOT_CARRIED_OUT


def classify(error: BaseException) -> Classification:
    """The kind of an exception, by the rules of this module."""
    fallback = ErrorKind.UNKNOWN
    for cause in _chain(error, lambda each: each.__cause__):
        kind = _kind_of(cause)
        if kind in _NOT_CARRIED_OUT and _follows_lost_request(cause, kind):
            kind = ErrorKind.LOST
        if kind is ErrorKind.BUG:
            fallback = kind
        elif kind is not ErrorKind.UNKNOWN:
            return Classification(kind, http_response_of(cause))
    return Classification(fallback)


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

    A failure to connect has the errors of lower layers behind it, such as a TimeoutError. Those are no other request.
    """
    has_answer = kind is ErrorKind.REFUSED or http_response_of(error) is not None
    for earlier in _chain(error.__context__, lambda each: each.__context__):
        is_other_request = has_answer or package_of(type(earlier)) == package_of(type(error))
        if is_other_request and _kind_of(earlier) is ErrorKind.LOST:
            return True
    return False


def _kind_of(error: BaseException) -> ErrorKind:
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
        return _kind_of_response(response)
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
    return kind


def _kind_by_class(error: BaseException) -> ErrorKind:
    names = class_names(error)
    if not table.WRAPPERS.isdisjoint(names) and not was_resent_by_urllib3(error):
        parts = (getattr(error, "reason", None), *error.args, error.__cause__)
        wrapped = next((part for part in parts if isinstance(part, BaseException)), None)
        if wrapped is not None and _kind_of(wrapped) is ErrorKind.TRANSIENT:
            return ErrorKind.TRANSIENT
    return next((table.BY_CLASS[name] for name in names if name in table.BY_CLASS), ErrorKind.UNKNOWN)
