"""Finds the backend's response in an exception. Each library keeps it in other attributes."""

import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from epochfence.clients.tool_errors.table import BY_HTTP_STATUS, class_names

_REDIRECTS_WITHOUT_EFFECT = (301, 307, 308)
"""A 302 or a 303 may answer a POST that was carried out."""


@dataclass(frozen=True)
class HttpResponse:
    """The facts of an error response."""

    status: int
    headers: Any
    service_code: str = ""
    """The API's own code, after the name of its library."""
    follows_doubt: bool = False
    """Whether the library has sent an earlier request that may have been carried out."""
    hides_retries: bool = False
    """Whether the library may have sent such a request without a trace."""
    read_body: Callable[[], str] = str
    """Gives the body if the error's message lacks it. The body stays readable for the caller. This may raise."""

    @property
    def retry_after(self) -> str | None:
        """The value of the header `Retry-After`."""
        headers = (self.headers or {}).items()
        return next((str(value) for name, value in headers if name.lower() == "retry-after"), None)


def http_response_of(error: BaseException) -> HttpResponse | None:
    """The response in this exception itself. None if there is none, as in an exception that was made by hand."""
    for name in class_names(error):
        if name in _READERS:
            with suppress(AttributeError, KeyError, TypeError, ValueError):
                return _READERS[name](error)
    return None


def _may_have_written(redirects: Iterable[int]) -> bool:
    """A challenge for credentials is in a response's history too."""
    return any(status not in _REDIRECTS_WITHOUT_EFFECT and status not in BY_HTTP_STATUS for status in redirects)


def _of_httpx(error: Any) -> HttpResponse:
    response = error.response
    follows_doubt = _may_have_written(earlier.status_code for earlier in response.history)
    return HttpResponse(
        int(response.status_code), response.headers, follows_doubt=follows_doubt, read_body=lambda: response.text
    )


def _of_requests(error: Any) -> HttpResponse:
    """An adapter with `max_retries` leaves its earlier requests in urllib3's response. A lost one has no status."""
    response = error.response
    retries = getattr(response.raw, "retries", None)
    statuses = [earlier.status_code for earlier in response.history]
    statuses += [earlier.status for earlier in getattr(retries, "history", ())]
    return HttpResponse(
        int(response.status_code),
        response.headers,
        follows_doubt=_may_have_written(statuses),
        read_body=lambda: response.text,
    )


def _of_aiohttp(error: Any) -> HttpResponse:
    """Two facts of aiohttp can hide an effect.

    client_reqrep.py gives a response that cannot be parsed the status 400, with the parser's error as the cause.
    client.py sends a PUT or a DELETE again after a disconnect, without a trace. It may meet its own effect then.
    """
    is_unparsed = error.__cause__ is not None and "aiohttp.HttpProcessingError" in class_names(error.__cause__)
    may_be_resent = getattr(error.request_info, "method", None) in ("PUT", "DELETE")
    may_meet_itself = may_be_resent and error.status in (404, 409, 410, 412)
    follows_doubt = is_unparsed or may_meet_itself or _may_have_written(earlier.status for earlier in error.history)
    return HttpResponse(int(error.status), error.headers, follows_doubt=follows_doubt, hides_retries=may_be_resent)


def _of_urllib(error: Any) -> HttpResponse:
    return HttpResponse(int(error.code), error.headers, read_body=lambda: error.fp.peek().decode(errors="replace"))


def _of_botocore(error: Any) -> HttpResponse:
    """The count of retries does not say why they were made, so each may follow a lost request."""
    metadata = error.response["ResponseMetadata"]
    return HttpResponse(
        int(metadata["HTTPStatusCode"]),
        metadata.get("HTTPHeaders"),
        service_code=f"botocore.{error.response.get('Error', {}).get('Code')}",
        follows_doubt=bool(metadata.get("RetryAttempts")),
    )


def _of_stripe(error: Any) -> HttpResponse:
    """An IdempotencyError says that an earlier request had this key."""
    return HttpResponse(
        int(error.http_status),
        error.headers,
        service_code=f"stripe.{error.code or getattr(error.error, 'code', None)}",
        follows_doubt="stripe.IdempotencyError" in class_names(error) or error.http_status == 409,
        hides_retries=True,
    )


def _of_openai(error: Any) -> HttpResponse:
    """_base_client.py counts its retries in a header of the request. Anthropic's SDK does the same."""
    was_retried = error.request.headers.get("x-stainless-retry-count") != "0"
    return HttpResponse(int(error.status_code), error.response.headers, follows_doubt=was_retried)


_READERS: dict[str, Callable[[Any], HttpResponse]] = {
    "httpx.HTTPStatusError": _of_httpx,
    "httpx2.HTTPStatusError": _of_httpx,
    "requests.HTTPError": _of_requests,
    "aiohttp.ClientResponseError": _of_aiohttp,
    "urllib.HTTPError": _of_urllib,
    "botocore.ClientError": _of_botocore,
    "stripe.StripeError": _of_stripe,
    "openai.APIStatusError": _of_openai,
    "anthropic.APIStatusError": _of_openai,
}


def was_resent_by_urllib3(error: BaseException) -> bool:
    """connectionpool.py retries by recursion. Its MaxRetryError has only the last reason, and no other trace."""
    if "urllib3.MaxRetryError" not in class_names(error):
        return False
    names = [frame.f_code.co_qualname for frame, _ in traceback.walk_tb(error.__traceback__)]
    return names.count("HTTPConnectionPool.urlopen") != 1


def sqlstate_of(error: BaseException) -> str:
    """The SQLSTATE in an error of a database driver, or an empty text."""
    if "pg8000.DatabaseError" in class_names(error) and error.args and isinstance(error.args[0], dict):
        return str(error.args[0].get("C", ""))
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def smtp_reply_of(error: Any) -> int | None:
    """The reply by which a server has not taken a mail. Of several recipients' replies, the lowest.

    A plain SMTPResponseException has none: `SMTP.__exit__` raises it for QUIT, after the mail was taken.
    """
    names = class_names(error)
    if "smtplib.SMTPRecipientsRefused" in names:
        return min((code for code, _ in error.recipients.values()), default=None)
    if "smtplib.SMTPResponseException" in names[1:]:
        return int(error.smtp_code)
    return None
