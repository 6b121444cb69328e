"""The HTTP listener: `epochfence mcp serve --listen` serves MCP clients over streamable HTTP.

This module handles access control, then dispatches to `listen_sessions` (MCP up to 2025-11-25) or `listen_requests`
(the sessionless MCP 2026-07-28). Both relay to the proxy daemon. Clients authenticate either with one shared token,
`EPOCHFENCE_MCP_TOKEN`, or with their own tokens, which the upstream server validates (`listen_users`). Requires
`epochfence[mcp-http]`.
"""

import asyncio
import hmac
import json
import logging
import os
import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from epochfence.errors import EpochfenceError, UsageError, extra
from epochfence.mcp_proxy.config import read_config
from epochfence.mcp_proxy.transport import messages
from epochfence.mcp_proxy.transport.invalid_unicode import masked
from epochfence.mcp_proxy.transport.listen_link import Receive, Send, User, open_link, refusal
from epochfence.mcp_proxy.transport.listen_requests import SessionlessRequests
from epochfence.mcp_proxy.transport.listen_sessions import SESSION_HEADER, Sessions
from epochfence.mcp_proxy.transport.listen_users import METADATA_PATH, Users
from epochfence.mcp_proxy.transport.messages import (
    INVALID_REQUEST,
    METHOD_NOT_FOUND,
    PARSE_ERROR,
    TRANSPORT_ERROR,
    VERSION_KEY,
    Message,
    object_in,
    too_long,
)
from epochfence.mcp_proxy.transport.servers import Greeting, headers_for
from epochfence.mcp_proxy.transport.token_owners import NEW_TOKEN, has_own_authorization

with extra("mcp-http"):
    import uvicorn
    from mcp.server.transport_security import TransportSecurityMiddleware, TransportSecuritySettings
    from mcp.shared.inbound import MCP_PROTOCOL_VERSION_HEADER
    from mcp_types.version import HANDSHAKE_PROTOCOL_VERSIONS
    from starlette.requests import ClientDisconnect, Request
    from starlette.responses import Response

PATH: Final = "/mcp"
_LOOPBACK: Final = ("127.0.0.1", "localhost", "[::1]")
_PUBLIC_URL: Final = re.compile(r"(?P<origin>https?://(?P<host>[\w.-]+(:\d+)?))(/[\w./~%-]*)?", re.ASCII)
_ORIGIN: Final = re.compile(r"[a-z][\w+.-]*://[^/\s]+", re.IGNORECASE)


class HttpClients:
    """The ASGI application that serves `/mcp`.

    `token` is the shared bearer token, if any. `public_url` is the external URL when running behind a reverse proxy.
    `origins` lists additional allowed `Origin` values.
    """

    def __init__(
        self,
        config: Path,
        host: str,
        token: str | None,
        *,
        observe: bool = False,
        public_url: str | None = None,
        origins: Sequence[str] = (),
    ) -> None:
        self._config = config
        self._host = host
        self._public_url = public_url
        # Treat an empty environment variable as unset.
        self._token = token or None
        self._security = _security(host, public_url, origins, has_token=self._token is not None)
        connect = partial(open_link, config, observe=observe)
        self._sessions = Sessions(connect)
        self._requests = SessionlessRequests(connect)
        self._users: Users | None = None
        self._read_version: object = None
        self._guarded_url: str | None = None
        """The upstream URL verified at startup to require tokens. Set if that is the listener's only protection."""

    def users(self) -> Users | None:
        """Return the authenticator for clients' own tokens, or None if those are not forwarded upstream.

        Reloads the config if the file has changed. Raises EpochfenceError if it is invalid.
        """
        if self._token is not None:
            return None
        try:
            stat = self._config.stat()
            version: object = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
        except OSError:
            # Force a reload, so that `read_config` reports the error.
            version = object()
        if version != self._read_version:
            server = read_config(self._config).server
            if server.url is None or has_own_authorization(server):
                self._users = None
            else:
                headers = headers_for(server, Greeting(dict(os.environ), "."))
                if self._users is None or (self._users.url, self._users.headers) != (server.url, headers):
                    self._users = Users(server.url, headers)
            self._read_version = version
        return self._users

    async def require_a_guard(self) -> None:
        """Raise UsageError if other machines could use the server without any token."""
        if self._token is not None or (self._host in _LOOPBACK and self._public_url is None):
            return
        users = self.users() if self._public_url is not None else None
        if users is None or not await users.are_asked_for_tokens():
            raise UsageError(
                f"other machines reach {self._public_url or self._host}, so clients need a token: set "
                "EPOCHFENCE_MCP_TOKEN, here and in theirs. With --public-url, a server that answers 401 is enough"
            )
        self._guarded_url = users.url

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            response = await self._refusal(request) or await self._serve(request, send)
        except ClientDisconnect:
            response = Response(status_code=400)
        if response is not None:
            await response(scope, receive, send)

    async def _refusal(self, request: Request) -> Response | None:
        """Check the Host and Origin headers, the path and the shared token. Return an error response, or None."""
        refused: Response | None = await self._security.validate_request(request)
        if refused is not None:
            return refused
        if request.url.path.rstrip("/") != PATH and not _is_for_metadata(request):
            return Response("the protocol is spoken at /mcp\n", 404)
        scheme, _, given = request.headers.get("authorization", "").rpartition(" ")
        is_same_token = hmac.compare_digest(given.encode(), (self._token or "").encode())
        is_right = is_same_token and scheme.lower() in ("bearer", "")
        if self._token is not None and not is_right and not _is_for_metadata(request):
            return Response("the token is missing or wrong\n", 401, {"WWW-Authenticate": "Bearer"})
        return None

    async def _serve(self, request: Request, send: Send) -> Response | None:
        """Identify the user and route the request to the handler for its protocol version.

        Return the response to send, or None if the session handler has already sent one.
        """
        content = await _content_of(request)
        if isinstance(content, Response):
            return content
        raw_body, body = content
        request = Request(request.scope, _read_again(raw_body, request.receive))
        is_sessionless = _has_no_session(request, body)
        try:
            users = self.users()
        except EpochfenceError as error:
            if "id" in body and (is_sessionless or body.get("method") == "initialize"):
                return refusal(200, TRANSPORT_ERROR, str(error), body["id"])
            # Keep existing sessions working while the config is temporarily invalid.
            users = self._users
        # The config now points to a server that was never verified to require tokens.
        if self._guarded_url is not None and (users is None or users.url != self._guarded_url):
            return refusal(503, TRANSPORT_ERROR, "the config names another server now: start the command again")
        own_url = self._public_url or f"{request.url.scheme}://{request.url.netloc}{PATH}"
        if _is_for_metadata(request):
            return Response(status_code=404) if users is None else await users.metadata(own_url)
        user = None if users is None else await users.user_of(request.headers.get("authorization"), own_url)
        if user is not None and not isinstance(user, User):
            return user
        challenge = partial(users.challenge, own_url) if users is not None else None
        if is_sessionless:
            return await self._requests.answer(request, body, user, challenge)
        await self._sessions.handle(request, send, body, user, challenge)
        return None

    def close(self) -> None:
        self._requests.close()
        self._sessions.close()


def _security(
    host: str, public_url: str | None, origins: Sequence[str], *, has_token: bool
) -> TransportSecurityMiddleware:
    """Build the Host and Origin check that keeps untrusted web pages out. Raises UsageError.

    With a shared token, Host is not checked, so a reverse proxy can use any host name.
    """
    for origin in origins:
        if not _ORIGIN.fullmatch(origin):
            raise UsageError(f"{origin!r} is not an origin: write it without a path, as https://app.example.com")
    hosts = [name + port for name in (*_LOOPBACK, host) for port in ("", ":*")]
    allowed = [*(f"http://{name}" for name in hosts), *origins]
    if public_url is not None:
        if not (parts := _PUBLIC_URL.fullmatch(public_url)):
            raise UsageError("--public-url is not a plain URL: write it as https://mcp.example.com/mcp")
        hosts.append(parts["host"])
        allowed.append(parts["origin"])
    settings = TransportSecuritySettings(validate_host=not has_token, allowed_hosts=hosts, allowed_origins=allowed)
    return TransportSecurityMiddleware(settings)


def _is_for_metadata(request: Request) -> bool:
    """Return whether this requests the OAuth metadata, which clients fetch before they have a token."""
    return request.method == "GET" and f"{request.url.path}/".startswith(f"{METADATA_PATH}/")


def _has_no_session(request: Request, body: Message) -> bool:
    """Return whether the header or body indicates MCP 2026-07-28 or an unknown protocol version."""
    version = request.headers.get(MCP_PROTOCOL_VERSION_HEADER)
    if version is not None and version not in HANDSHAKE_PROTOCOL_VERSIONS:
        return True
    is_in_session = SESSION_HEADER in request.headers or body.get("method") == "initialize"
    return not is_in_session and VERSION_KEY in object_in(object_in(body, "params"), "_meta")


async def _content_of(request: Request) -> tuple[bytes, Message] | Response:
    """Return the raw body and the parsed message, or an error response."""
    if request.method != "POST":
        return b"", {}
    if not request.headers.get("content-type", "").lower().startswith("application/json"):
        return refusal(415, INVALID_REQUEST, "the Content-Type must be application/json")
    declared = request.headers.get("content-length", "")
    if declared.isdecimal() and int(declared) > messages.MESSAGE_MAX_BYTES:
        return refusal(413, INVALID_REQUEST, too_long("the message"))
    received = bytearray()
    async for chunk in request.stream():
        received += chunk
        if len(received) > messages.MESSAGE_MAX_BYTES:
            return refusal(413, INVALID_REQUEST, too_long("the message"))
    content = masked(bytes(received))
    try:
        body = json.loads(content)
    except (ValueError, RecursionError):
        return refusal(400, PARSE_ERROR, "Parse error")
    if not isinstance(body, dict):
        return refusal(400, INVALID_REQUEST, "the body must be one message")
    if body.get("method") == NEW_TOKEN:
        return refusal(400, METHOD_NOT_FOUND, "this method is not for clients")
    return content, body


def _read_again(body: bytes, receive: Receive) -> Receive:
    """Wrap an ASGI `receive` so that it yields the already consumed body again."""
    unread = [{"type": "http.request", "body": body, "more_body": False}]

    async def again() -> Any:
        return unread.pop() if unread else await receive()

    return again


def serve(
    config: Path,
    address: str,
    token: str | None,
    *,
    observe: bool = False,
    public_url: str | None = None,
    origins: Sequence[str] = (),
) -> None:
    """Serve clients at `address` (HOST:PORT) until the process is stopped. Raises UsageError."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65_535:
        raise UsageError(f"{address!r} is not an address: write HOST:PORT, as 127.0.0.1:8765")
    # Silence the SDK's logger, whose errors include message contents.
    logging.getLogger("mcp.server.streamable_http").setLevel(logging.CRITICAL + 1)
    clients = HttpClients(config, host, token, observe=observe, public_url=public_url, origins=origins)
    settings = uvicorn.Config(
        clients, host.strip("[]"), int(port), lifespan="off", log_config=None, timeout_graceful_shutdown=5
    )

    async def run() -> None:
        await clients.require_a_guard()
        try:
            await uvicorn.Server(settings).serve()
        except SystemExit:
            # uvicorn has already logged the cause, and its exit code means something else in this CLI.
            raise UsageError(f"cannot listen at {address}: choose another address") from None
        finally:
            # Close while the event loop is still running.
            clients.close()

    asyncio.run(run())
