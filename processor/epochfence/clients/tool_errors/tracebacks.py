"""Reads from an error's traceback how far its library had got, where the error itself does not say.

aiohttp sends a PUT, the server stores it and dies, and aiohttp silently sends it again. The caller sees only
"connection refused", which would prove that nothing was sent. But a variable in aiohttp's frame shows the second try.

These readers depend on the libraries' internals, so the tests run each against the real library.
"""

import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from operator import attrgetter
from types import FrameType
from typing import Any

from epochfence.clients.tool_errors.table import CONNECT_FUNCTIONS, REDIRECTS_WITHOUT_EFFECT
from epochfence.system.introspection import get_mro_names

_Variables = Mapping[str, Any]


def _has_aiohttp_resent(variables: _Variables) -> bool:
    """client.py resends once after a disconnect, and then clears its flag. A resent read is harmless."""
    is_resendable = variables["method"] in ("PUT", "DELETE") and variables["self"]._retry_connection
    return is_resendable and not variables["retry_persistent_connection"]


def _is_redirect_after_effect(status: int) -> bool:
    return status not in REDIRECTS_WITHOUT_EFFECT


def _has_httpx_been_redirected(variables: _Variables) -> bool:
    writes = (response for response in variables["history"] if response.request.method != "GET")
    return any(response.is_redirect and _is_redirect_after_effect(response.status_code) for response in writes)


_SHOWS_EARLIER_REQUEST: dict[str, tuple[Callable[[_Variables], object], ...]] = {
    # By package. Each function is tried on the variables of each of its frames, and raises if it is the wrong frame.
    "aiohttp": (
        _has_aiohttp_resent,
        lambda frame: any(r.method != "GET" and _is_redirect_after_effect(r.status) for r in frame["history"]),
    ),
    "httpx": (_has_httpx_been_redirected,),
    "httpx2": (_has_httpx_been_redirected,),
    "requests": (
        lambda frame: frame["r"].request.method != "GET" and _is_redirect_after_effect(frame["r"].status_code),
    ),
    "urllib": (lambda frame: frame["new"] and frame["req"].get_method() != "GET",),  # `new` is the redirected request
    "slack_sdk": (lambda frame: frame["retry_state"].current_attempt,),
    # Libraries that repeat any function, and can raise its last error as if it were the only one.
    "tenacity": (lambda frame: frame["retry_state"].attempt_number > 1,),
    "backoff": (lambda frame: frame["tries"] > 1,),
    "aiohttp_retry": (lambda frame: frame["current_attempt"] > 1,),
    "google": (lambda frame: len(frame["error_list"]) > 1,),  # google.api_core.retry
}


def _iter_frames(error: BaseException) -> Iterator[tuple[str, FrameType]]:
    """Yield each frame with its top-level package."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        yield str(frame.f_globals.get("__name__")).partition(".")[0], frame


def _iter_values(error: BaseException, package: str, paths: str) -> Iterator[Any]:
    """Yield the values at these space-separated paths, such as `self.session`, in all frames of the package."""
    frames = [frame for frame_package, frame in _iter_frames(error) if frame_package == package]
    for path in paths.split():
        variable, _, attributes = path.partition(".")
        for frame in frames:
            with suppress(KeyError, AttributeError):
                value = frame.f_locals[variable]
                yield attrgetter(attributes)(value) if attributes else value


def shows_earlier_request(error: BaseException) -> bool:
    """Whether a library had already sent a request that may have run, and failed on its retry or its redirect."""
    frames = list(_iter_frames(error))
    if "urllib3.MaxRetryError" in get_mro_names(error):  # connectionpool.py retries by recursion
        return [frame.f_code.co_qualname for _, frame in frames].count("HTTPConnectionPool.urlopen") != 1
    for package, frame in frames:
        for reader in _SHOWS_EARLIER_REQUEST.get(package, ()):
            with suppress(KeyError, AttributeError, TypeError):
                if reader(frame.f_locals):
                    return True
    return False


def shows_single_request(error: BaseException) -> bool:
    """Whether the SDK is known to have sent its request only once. False for every SDK that is not read here."""
    if retries := list(_iter_values(error, "github", "self._Requester__retry")):
        return not any(retries)
    if pools := list(_iter_values(error, "twilio", "self.domain.twilio.http_client.session.adapters")):
        return not any(adapter.max_retries.total for adapter in pools[0].values())
    paths = "http_resp.response.retries.history r.urllib3_response.retries.history"
    histories = list(_iter_values(error, "kubernetes", paths))
    return bool(histories) and not any(histories)


def find_method(error: BaseException) -> str:
    """Return the HTTP method of an SDK's failed request, or "" if the SDK's frames do not name it."""
    values = _iter_values(error, type(error).__module__.partition(".")[0], "method verb")
    return next((value.upper() for value in values if isinstance(value, str)), "")


def was_connecting(error: BaseException) -> bool:
    """Whether the error arose while a client opened its connection, on which nothing can have been sent yet."""
    functions = (f"{package}.{frame.f_code.co_qualname}" for package, frame in _iter_frames(error))
    return not CONNECT_FUNCTIONS.isdisjoint(functions)


def is_unreadable_response(error: BaseException) -> bool:
    """Whether `response.json()` raised this. Most clients propagate the parser's ValueError."""
    if not isinstance(error, ValueError):
        return False
    return any(frame.f_code.co_qualname.endswith("Response.json") for _, frame in _iter_frames(error))
