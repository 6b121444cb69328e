"""Extracts the backend's response from an exception, for `classification.py`.

A generic extractor probes the attribute names that SDKs commonly use. Libraries with known retry behavior have their
own, because retries change what a status proves: a 404 on a resent DELETE may mean that the first attempt succeeded.
"""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

from epochfence.clients.tool_errors import tracebacks
from epochfence.clients.tool_errors.error_texts import reports_doubt
from epochfence.clients.tool_errors.table import (
    BY_HTTP_STATUS,
    HTTP_STATUS_BY_GRPC_CODE,
    MALFORMED_REQUEST_STATUSES,
    REDIRECTS_WITHOUT_EFFECT,
    WEB_FRAMEWORK_ERRORS,
    WEB_FRAMEWORK_RESPONSES,
)
from epochfence.system.introspection import get_mro_names

_STATUS_PATHS = "status_code status http_status resp.status response.status_code response.status response_code"
_POSSIBLE_STATUS_PATHS = (
    "code errcode error_code http_code http_status_code response_status response_status_code statusCode"
)
_HEADER_PATHS = "response.headers headers resp"
_METHOD_PATHS = "response.request.method request.method request_info.method response.http_verb fp._method method"
_BODY_PATHS = "response.text body content"


@dataclass(frozen=True)
class HttpResponse:
    status: int
    headers: Any = None
    method: str = ""  # of the request, if known
    grpc_code: str = ""  # from which `status` was mapped
    service_code: str = ""  # the API's error code after the library's name, as in `stripe.rate_limit`
    has_known_retries: bool = False  # we know how the library retries, so the next two fields can be trusted
    may_follow_write: bool = False  # the library sent an earlier request that may have been executed
    hides_retries: bool = False  # the library may have retried without recording it
    read_body: Callable[[], str] = str  # does not consume the body. Returns "" if there is none, and may raise

    @property
    def retry_after(self) -> str | None:
        headers = (self.headers or {}).items()
        return next((str(value) for name, value in headers if str(name).lower() == "retry-after"), None)

    @property
    def label(self) -> str:
        return f"gRPC {self.grpc_code}" if self.grpc_code else f"HTTP {self.status}"

    @property
    def is_read_request(self) -> bool:
        return self.method in ("GET", "HEAD")


def extract_http_response(error: BaseException) -> HttpResponse | None:
    """Return the error response in this exception, ignoring its chain, or None."""
    names = get_mro_names(error)
    if not WEB_FRAMEWORK_ERRORS.isdisjoint(names):  # a web application's own response, not a backend's
        return None
    extractor = next((_EXTRACTOR_BY_CLASS[name] for name in names if name in _EXTRACTOR_BY_CLASS), None)
    with suppress(Exception):  # it has no status, or was made by hand
        if extractor is not None:
            return replace(extractor(error), has_known_retries=True)
        response = _from_grpc(error) if "grpc.RpcError" in names else _from_any_sdk(error)
        if response.status >= 300:
            return replace(response, has_known_retries=tracebacks.shows_single_request(error))
    return None


def iter_attributes(source: object, paths: str) -> Iterator[Any]:
    """Yield the non-None attribute values at these space-separated dotted paths."""
    for path in paths.split():
        with suppress(Exception):  # a property may raise anything
            if (value := attrgetter(path)(source)) is not None:
                yield value


def find_status(source: object) -> int | None:
    values = iter_attributes(source, _STATUS_PATHS)
    return next((int(value) for value in values if isinstance(value, int) and 200 <= value < 600), None)


def holds_response(error: BaseException, status: int) -> bool:
    """Return whether the exception has a backend's response with this status, and not only the number."""
    attached = iter_attributes(error, "response resp")
    received = (response for response in attached if WEB_FRAMEWORK_RESPONSES.isdisjoint(get_mro_names(response)))
    return status in map(find_status, received)


def hints_at_server_error(error: BaseException) -> bool:
    """Return whether an error without a clear status has a code that looks like 408 or 5xx.

    The code may not be an HTTP status, so use this only to rule out a refusal.
    """
    if find_status(error) is not None or not WEB_FRAMEWORK_ERRORS.isdisjoint(get_mro_names(error)):
        return False
    codes = iter_attributes(error, f"{_STATUS_PATHS} {_POSSIBLE_STATUS_PATHS}")
    return any(re.fullmatch(r"408|5\d\d", str(code)) for code in codes if isinstance(code, int | str))


def find_text(source: object, paths: str) -> str:
    text = next((value for value in iter_attributes(source, paths) if isinstance(value, str | bytes)), "")
    return text.decode(errors="replace") if isinstance(text, bytes) else text


def _from_any_sdk(error: BaseException) -> HttpResponse:
    status = find_status(error)
    if status is None:
        raise LookupError("the error has no status")
    return HttpResponse(
        status,
        headers=next((value for value in iter_attributes(error, _HEADER_PATHS) if hasattr(value, "items")), None),
        method=find_text(error, _METHOD_PATHS).upper() or tracebacks.find_method(error),
        may_follow_write=_history_may_include_write(error),
        read_body=lambda: find_text(error, _BODY_PATHS),
    )


def _history_may_include_write(error: BaseException) -> bool:
    """Check earlier redirects, auth challenges and urllib3 retries for a request that may have been executed.

    BY_HTTP_STATUS lists the statuses that rule that out. An entry without a status got no response, so it counts.
    """
    histories = iter_attributes(error, "history response.history response.raw.retries.history")
    statuses = [find_status(earlier) for history in histories for earlier in history]
    return any(status not in REDIRECTS_WITHOUT_EFFECT and status not in BY_HTTP_STATUS for status in statuses)


def _from_grpc(error: Any) -> HttpResponse:
    name = error.code().name
    status = HTTP_STATUS_BY_GRPC_CODE.get(name, 500)
    return HttpResponse(status, grpc_code=name, service_code=f"grpc.{name}", read_body=lambda: error.details())


def _from_aiohttp(error: Any) -> HttpResponse:
    """Account for two aiohttp behaviors that can make an executed request look refused.

    - client_reqrep.py reports an unparsable response as 400, with the parser's error as the cause.
    - client.py silently resends a PUT or DELETE after a disconnect, which may fail because the first one succeeded.
    """
    response = _from_any_sdk(error)
    is_unparsed = error.__cause__ is not None and "aiohttp.HttpProcessingError" in get_mro_names(error.__cause__)
    may_be_resent = response.method in ("PUT", "DELETE")
    may_be_caused_by_resend = may_be_resent and response.status not in MALFORMED_REQUEST_STATUSES
    may_follow_write = is_unparsed or may_be_caused_by_resend or response.may_follow_write
    return replace(response, may_follow_write=may_follow_write, hides_retries=may_be_resent)


def _from_urllib(error: Any) -> HttpResponse:
    return replace(_from_any_sdk(error), read_body=lambda: error.fp.peek().decode(errors="replace"))


def _from_botocore(error: Any) -> HttpResponse:
    """botocore records only a retry count, so assume that any retried request may have been executed.

    Some AWS services also answer 400 when their own request has failed, and say so only in the message.
    """
    metadata = error.response["ResponseMetadata"]
    message = str(error.response.get("Error", {}).get("Message") or "")
    has_failed_behind = reports_doubt(message) or "link failure" in message
    return HttpResponse(
        int(metadata["HTTPStatusCode"]),
        metadata.get("HTTPHeaders"),
        service_code=f"botocore.{error.response.get('Error', {}).get('Code')}",
        may_follow_write=bool(metadata.get("RetryAttempts")) or has_failed_behind,
    )


def _from_stripe(error: Any) -> HttpResponse:
    """Stripe retries silently. A POST has an idempotency key, so its retry gets the first answer. A DELETE has none.

    An IdempotencyError means that an earlier request used this key.
    """
    response = _from_any_sdk(error)
    is_key_in_use = "stripe.IdempotencyError" in get_mro_names(error) or error.http_status == 409
    return replace(
        response,
        service_code=f"stripe.{find_text(error, 'code error.code')}",
        may_follow_write=is_key_in_use or response.method == "DELETE",
        hides_retries=True,
    )


def _from_openai(error: Any) -> HttpResponse:
    """The OpenAI and Anthropic SDKs count retries in a request header (_base_client.py)."""
    was_retried = error.request.headers.get("x-stainless-retry-count") != "0"
    return replace(_from_any_sdk(error), may_follow_write=was_retried)


_EXTRACTOR_BY_CLASS: dict[str, Callable[[Any], HttpResponse]] = {
    "httpx.HTTPStatusError": _from_any_sdk,
    "httpx2.HTTPStatusError": _from_any_sdk,
    "requests.HTTPError": _from_any_sdk,
    "aiohttp.ClientResponseError": _from_aiohttp,
    "urllib.HTTPError": _from_urllib,
    "botocore.ClientError": _from_botocore,
    "stripe.StripeError": _from_stripe,
    "openai.APIStatusError": _from_openai,
    "anthropic.APIStatusError": _from_openai,
}


def extract_sqlstate(error: BaseException) -> str:
    if "pg8000.DatabaseError" in get_mro_names(error) and error.args and isinstance(error.args[0], dict):
        return str(error.args[0].get("C", ""))
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def extract_smtp_code(error: Any) -> int | None:
    """Return the code with which an SMTP server rejected a message, the lowest if there are several recipients.

    Only subclasses of SMTPResponseException count. `SMTP.__exit__` raises the base class when QUIT fails, after the
    message was accepted.
    """
    names = get_mro_names(error)
    if "smtplib.SMTPRecipientsRefused" in names:
        return min((code for code, _ in error.recipients.values()), default=None)
    if "smtplib.SMTPResponseException" in names[1:]:
        return int(error.smtp_code)
    return None
