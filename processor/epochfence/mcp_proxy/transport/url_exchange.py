"""The HTTP requests to a server behind a URL: their tokens, and the meaning of each way in which they fail.

The SDK's transport turns every failure into an error of the protocol, and drops the HTTP status. The fence needs it to
know whether a tool may have run. Needs `epochfence[mcp-http]`.
"""

import json
import re
from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import cache
from ssl import SSLContext
from typing import Any, Final

from epochfence.errors import extra
from epochfence.mcp_proxy.transport import messages
from epochfence.mcp_proxy.transport.invalid_unicode import masked_stream, unmasked
from epochfence.mcp_proxy.transport.messages import OWN_ID, Message, TransportFault, fault_error, too_long
from epochfence.mcp_proxy.transport.oauth_refresh import LoginAuth
from epochfence.mcp_proxy.transport.open_requests import OpenRequest
from epochfence.mcp_proxy.transport.token_owners import Login, Passed
from epochfence.system.asyncio_compat import timeout

with extra("mcp-http"):
    import httpx2
    from mcp.client.oauth import AuthorizationRequiredError, OAuthError, UserAuth
    from mcp_types import JSONRPCError, JSONRPCRequest

_CONNECT_S: Final = 30.0
_OLD_TRANSPORT_S: Final = 5.0
_NEVER_SENT: Final = (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.PoolTimeout, httpx2.LocalProtocolError)
_MAY_HAVE_RUN: Final = (303, 408, 499)
"""303 points to a result. With the others, a gateway says that it has stopped waiting."""
_SDK_NO_ANSWER: Final = ("Failed to parse ", "SSE stream ", "Unexpected content type", "server answered a request with")
_SDK_NO_BODY: Final = ("Server returned an error response", "Session terminated", "Not Found")
"""The beginnings of the errors that the SDK makes up: for an answer that it cannot read, and for a bare status."""
_SCOPE: Final = re.compile(r'(?<![\w-])scope\s*=\s*(?:"([^"]*)"|([^\s,]*))', re.IGNORECASE)
_LOGIN: Final = "run `epochfence mcp login` with the config or the server's URL"
OLD_TRANSPORT: Final = (
    "the URL speaks only HTTP+SSE, the transport of MCP 2024-11-05, which epochfence does not. "
    "Use the server's URL for streamable HTTP, which often ends in /mcp"
)


class Exchange(OpenRequest):
    """A request, and the head of the server's last HTTP response to it. `status` is None until there is one."""

    def __init__(self, request: JSONRPCRequest) -> None:
        super().__init__(number=request.id, method=request.method)
        self.request = request
        self.status: int | None = None
        self.headers: Mapping[str, str] = {}
        self.is_too_long = False

    @property
    def is_own(self) -> bool:
        """Whether epochfence has made the request, and not a client."""
        return str(self.request.id).startswith(OWN_ID)


EXCHANGE: Final[ContextVar[Exchange | None]] = ContextVar("exchange", default=None)
"""The SDK sends a message in the context of its sender, and hands on the server's messages about it in the same one."""


Token = tuple[Login, UserAuth] | Passed | None


class _MaskingClient(httpx2.AsyncClient):
    """The HTTP client for the SDK. The server gets halves of characters as they were sent, and the SDK gets masks."""

    def build_request(self, *arguments: Any, **options: Any) -> httpx2.Request:
        """Build a request whose JSON has no masks."""
        message = options.pop("json", None)
        if message is None:
            return super().build_request(*arguments, **options)
        options["content"] = unmasked(json.dumps(message, separators=(",", ":"), ensure_ascii=False).encode())
        request = super().build_request(*arguments, **options)
        request.headers.setdefault("Content-Type", "application/json")
        return request

    async def send(self, *arguments: Any, **options: Any) -> httpx2.Response:
        """Send a request. Each way to read the response's body uses `aiter_bytes`, and so gets the masks."""
        response = await super().send(*arguments, **options)
        read_body = response.aiter_bytes

        def read_masked_body(chunk_size: int | None = None) -> AsyncGenerator[bytes, None]:
            return masked_stream(read_body(chunk_size))

        response.aiter_bytes = read_masked_body  # type: ignore[method-assign]
        return response


class HttpAccess:
    """The credentials with which a server is called: headers of the config, and a login or a client's own token."""

    def __init__(self, headers: Mapping[str, str], user: str, token: Token) -> None:
        self._headers = headers
        self._user = user
        self.passed: Passed | None = None
        self.login: Login | None = None
        self._auth: httpx2.Auth | None = None
        if isinstance(token, Passed):
            self.passed = token
            self._auth = _PassedAuth(token)
        elif token is not None:
            self.login = token[0]
            self._auth = LoginAuth(user, *token)

    def client(self) -> httpx2.AsyncClient:
        """A new HTTP client with these credentials."""
        return _MaskingClient(
            headers=dict(self._headers),
            auth=self._auth,
            verify=certificates(),
            timeout=httpx2.Timeout(_CONNECT_S, read=None),  # the server may ask a user before it answers
            limits=httpx2.Limits(max_connections=None),  # a cancelled call may keep its connection for ever
            event_hooks={"request": [_note_request], "response": [_note_response, self._note_missing_scopes]},
        )

    async def _note_missing_scopes(self, response: httpx2.Response) -> None:
        """Store the scopes that a 403 names, so that the next `login` asks for them."""
        if self.login is not None and response.status_code == 403:
            with suppress(OSError):
                self.login.add_wanted_scopes(missing_scopes(response.headers.get("www-authenticate", "")))

    def who_must_sign_in(self) -> str:
        """A sentence for a user, after the server has asked for a token."""
        if self.passed is not None:
            return f"{self._user if self.passed.authorization else 'the user'} must sign in, in their MCP client"
        if self._auth is not None:
            return f"{self._user} must sign in again: {_LOGIN}"
        if any(name.lower() == "authorization" for name in self._headers):
            return "renew the token in `headers` of the config, and start the client again"
        return f"sign in with OAuth: {_LOGIN}. Or put a token into `headers` of the config. Then start the client again"


@cache
def certificates() -> SSLContext:
    """The trusted certificates. Loading them takes longer than a call, so all clients share them."""
    context: SSLContext = httpx2.create_ssl_context()
    return context


async def _note_request(request: httpx2.Request) -> None:
    """A hook of httpx: forget the status of an earlier try of the current request."""
    if request.method == "POST" and (exchange := EXCHANGE.get()) is not None:
        exchange.status = None  # after a 401 the request is sent again, and may then run


async def _note_response(response: httpx2.Response) -> None:
    """A hook of httpx: note the status and the headers for the current request. Refuse a body over the limit."""
    if response.request.method == "POST" and (exchange := EXCHANGE.get()) is not None:
        exchange.status = response.status_code
        exchange.headers = response.headers
        length = response.headers.get("content-length", "")
        if length.isdecimal() and int(length) > messages.MESSAGE_MAX_BYTES:
            exchange.is_too_long = True
            raise httpx2.ReadError("too long")


class _PassedAuth(httpx2.Auth):
    """Sends a client's own token. If the server refuses it for an undo, the newest token of its user is tried."""

    requires_request_body = True

    def __init__(self, passed: Passed) -> None:
        self._passed = passed

    async def async_auth_flow(self, request: httpx2.Request) -> AsyncGenerator[httpx2.Request, httpx2.Response]:
        """Send the request with the client's token. After a 401, a request of epochfence tries the newest one."""
        if (sent := self._passed.authorization) is not None:
            request.headers["Authorization"] = sent
        response = yield request
        exchange = EXCHANGE.get()
        newest = self._passed.newest
        is_ours = exchange is None or exchange.is_own  # a notification or the end of a session changes nothing
        if response.status_code == 401 and is_ours and newest is not None and newest != sent:
            request.headers["Authorization"] = newest
            yield request


def missing_scopes(challenge: str) -> list[str]:
    """The scopes that a header `WWW-Authenticate` names for the error `insufficient_scope`."""
    named = _SCOPE.search(challenge)
    return [] if named is None or "insufficient_scope" not in challenge else (named[1] or named[2] or "").split()


def fault_in(
    exchange: Exchange, sdk_error: JSONRPCError, cause: Exception | None, access: HttpAccess
) -> Message | None:
    """The error for the client, if the transport has failed. None if `sdk_error` is the server's own answer.

    `cause`: the exception that the SDK has caught.
    """
    request_id = exchange.request.id
    status = exchange.status
    text = sdk_error.error.message
    challenge = exchange.headers.get("www-authenticate", "")
    if exchange.is_too_long:
        return fault_error(request_id, TransportFault.LOST, too_long("the answer of the server"))
    if status is not None and 200 <= status < 300:
        is_lost = cause is not None or text.startswith(_SDK_NO_ANSWER)
        # The SDK's text may quote the answer.
        if not is_lost:
            return None
        return fault_error(request_id, TransportFault.LOST, "the server's answer broke off or is no message")
    if isinstance(cause, OAuthError) and not isinstance(cause, AuthorizationRequiredError) and status != 403:
        return fault_error(
            request_id, TransportFault.SIGN_IN, f"the token of the login cannot be used or renewed now: {cause}"
        )
    if isinstance(cause, OAuthError) or status == 401 or (status == 403 and "insufficient_scope" in challenge):
        wants = "a valid token (HTTP 401)"
        if status == 403:
            wants = f"a token with more scopes (HTTP 403, it names {' '.join(missing_scopes(challenge)) or 'none'})"
        text = f"the server wants {wants}: {access.who_must_sign_in()}"
        return fault_error(request_id, TransportFault.SIGN_IN, text, status=status or 401, challenge=challenge)
    if status is None and isinstance(cause, _NEVER_SENT):
        return fault_error(request_id, TransportFault.REFUSED, f"the server cannot be reached ({type(cause).__name__})")
    if status is None:
        return fault_error(request_id, TransportFault.LOST, "the connection to the server broke before its answer")
    has_servers_text = cause is None and text not in _SDK_NO_BODY
    if has_servers_text and status in (400, 404):  # the statuses of the protocol's own errors
        return None
    data: dict[str, Any] = {}
    if retry_after := exchange.headers.get("retry-after"):
        data["retry_after"] = retry_after
    detail = f": {text}" if has_servers_text else ""
    text = f"the server answers with HTTP {status}{detail}"
    fault = TransportFault.LOST if status >= 500 or status in _MAY_HAVE_RUN else TransportFault.REFUSED
    return fault_error(request_id, fault, text, sdk_error.error.code, status=status, **data)


async def speaks_old_transport(url: str, access: HttpAccess) -> bool:
    """Whether the URL is a stream of HTTP+SSE. Its first event names the address for messages."""
    EXCHANGE.set(None)
    with suppress(httpx2.HTTPError, httpx2.SSEError, OAuthError, TimeoutError):
        async with (
            timeout(_OLD_TRANSPORT_S),
            access.client() as http,
            http.stream("GET", url, headers={"Accept": "text/event-stream"}) as response,
        ):
            async for event in httpx2.EventSource(response):
                return bool(event.event == "endpoint")
    return False
