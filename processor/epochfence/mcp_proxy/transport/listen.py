"""The HTTP listener: `epochfence mcp serve --listen` serves MCP clients over streamable HTTP.

This module handles access control, then dispatches to `listen_sessions` (MCP up to 2025-11-25) or `listen_sessionless`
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
from epochfence.logger import Logger
from epochfence.mcp_proxy.config import read_config
from epochfence.mcp_proxy.transport import messages as rpc
from epochfence.mcp_proxy.transport.invalid_unicode import mask_surrogates
from epochfence.mcp_proxy.transport.listen_connection import (
    WITHHELD_REASON,
    HttpUser,
    Receive,
    Send,
    error_response,
    open_daemon_connection,
)
from epochfence.mcp_proxy.transport.listen_sessionless import SessionlessHandler
from epochfence.mcp_proxy.transport.listen_sessions import SESSION_HEADER, HttpSessionManager
from epochfence.mcp_proxy.transport.listen_users import METADATA_PATH, UpstreamAuthenticator
from epochfence.mcp_proxy.transport.messages import INVALID_REQUEST, TRANSPORT_ERROR, RpcMessage, get_object
from epochfence.mcp_proxy.transport.servers import Handshake, resolve_headers
from epochfence.mcp_proxy.transport.token_owners import TOKEN_UPDATE_METHOD, has_authorization_header

with extra("mcp-http"):
    import uvicorn
    from mcp.server.transport_security import TransportSecurityMiddleware, TransportSecuritySettings
    from mcp.shared.inbound import MCP_PROTOCOL_VERSION_HEADER
    from mcp_types.version import HANDSHAKE_PROTOCOL_VERSIONS
    from starlette.requests import ClientDisconnect, Request
    from starlette.responses import Response

log = Logger()

MCP_PATH: Final = "/mcp"
_FENCED_METHODS: Final = ("tools/call", "tasks/get", "tasks/cancel")
_LOOPBACK_HOSTS: Final = ("127.0.0.1", "localhost", "[::1]")
_PUBLIC_URL: Final = re.compile(r"(?P<origin>https?://(?P<host>[\w.-]+(:\d+)?))(/[\w./~%-]*)?", re.ASCII)
_ORIGIN: Final = re.compile(r"[a-z][\w+.-]*://[^/\s]+", re.IGNORECASE)


class ListenerApp:
    """The ASGI application that serves `/mcp`.

    `token` is the shared bearer token, if any. `public_url` is the external URL when running behind a reverse proxy.
    `origins` lists additional allowed `Origin` values.
    """

    def __init__(
        self,
        config_path: Path,
        host: str,
        token: str | None,
        *,
        public_url: str | None = None,
        origins: Sequence[str] = (),
    ) -> None:
        self._config_path = config_path
        self._host = host
        self._public_url = public_url
        self._token = token or None  # an empty environment variable counts as unset
        self._security = _build_security_middleware(host, public_url, origins, has_token=self._token is not None)
        connect = partial(open_daemon_connection, config_path, hides_reason=self._token is None)
        self._sessions = HttpSessionManager(connect)
        self._sessionless = SessionlessHandler(connect)
        self._authenticator: UpstreamAuthenticator | None = None
        self._config_version: object = None
        self._protected_url: str | None = None
        """The upstream URL verified at startup to require tokens. Set if that is the listener's only protection."""

    def load_authenticator(self) -> UpstreamAuthenticator | None:
        """Return the authenticator for clients' own tokens, or None if those are not forwarded upstream.

        Reloads the config if the file has changed. Raises EpochfenceError if it is invalid.
        """
        if self._token is not None:
            return None
        try:
            stat = self._config_path.stat()
            version: object = (stat.st_mtime_ns, stat.st_size, stat.st_ino)
        except OSError:
            version = object()  # forces a reload, so that `read_config` reports the error
        if version != self._config_version:
            server = read_config(self._config_path).server
            if server.url is None or has_authorization_header(server):
                self._authenticator = None
            else:
                headers = resolve_headers(server, Handshake(dict(os.environ), "."))
                current = self._authenticator
                if current is None or current.url != server.url or current.headers != headers:
                    self._authenticator = UpstreamAuthenticator(server.url, headers)
            self._config_version = version
        return self._authenticator

    async def require_auth(self) -> None:
        """Raise UsageError if a client without any token could use the server, even only on loopback."""
        if self._token is not None:
            return
        has_known_url = self._host in _LOOPBACK_HOSTS or self._public_url is not None
        authenticator = self.load_authenticator() if has_known_url else None
        if authenticator is None or not await authenticator.probe_requires_token():
            raise UsageError(
                "--listen needs a token: set EPOCHFENCE_MCP_TOKEN, and have clients send it as their bearer token. "
                "A server behind a URL needs none if it is running and answers a client without a token with HTTP 401. "
                "For other machines, then also pass --public-url"
            )
        self._protected_url = authenticator.url

    async def __call__(self, scope: Any, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        try:
            response = await self._check_access(request) or await self._dispatch(request, send)
        except ClientDisconnect:
            response = Response(status_code=400)
        if response is not None:
            await response(scope, receive, send)

    async def _check_access(self, request: Request) -> Response | None:
        """Check the Host and Origin headers, the path and the shared token. Return an error response, or None."""
        rejection: Response | None = await self._security.validate_request(request)
        if rejection is not None:
            return rejection
        if request.url.path.rstrip("/") != MCP_PATH and not _is_metadata_request(request):
            return Response("the protocol is spoken at /mcp\n", 404)
        if self._token is None or _is_metadata_request(request):
            return None
        scheme, _, client_token = request.headers.get("authorization", "").rpartition(" ")
        is_same_token = hmac.compare_digest(client_token.encode(), self._token.encode())
        if not is_same_token or scheme.lower() not in ("bearer", ""):
            return Response("the token is missing or wrong\n", 401, {"WWW-Authenticate": "Bearer"})
        return None

    async def _dispatch(self, request: Request, send: Send) -> Response | None:
        """Identify the user and route by protocol version. Return the response, or None if it was already sent."""
        content = await _read_body(request)
        if isinstance(content, Response):
            return content
        raw_body, body = content
        request = Request(request.scope, _replay_body(raw_body, request.receive))
        is_sessionless = _is_sessionless(request, body)
        try:
            authenticator = self.load_authenticator()
        except EpochfenceError as error:
            if "id" in body and (is_sessionless or body.get("method") == "initialize"):
                log.warning("a client was not served", why=str(error))
                return error_response(200, TRANSPORT_ERROR, WITHHELD_REASON, body["id"])
            # Keep existing sessions working while the config is temporarily invalid.
            authenticator = self._authenticator
        # The config now points to a server that was never verified to require tokens.
        if self._protected_url is not None and (authenticator is None or authenticator.url != self._protected_url):
            return error_response(503, TRANSPORT_ERROR, "the proxy must be restarted: start the command again")
        proxy_url = self._public_url or f"{request.url.scheme}://{request.url.netloc}{MCP_PATH}"
        if _is_metadata_request(request):
            return Response(status_code=404) if authenticator is None else await authenticator.fetch_metadata(proxy_url)
        user = rewrite_challenge = None
        if authenticator is not None:
            user_or_error = await authenticator.authenticate(request.headers.get("authorization"), proxy_url)
            if not isinstance(user_or_error, HttpUser):
                return user_or_error
            user = user_or_error
            # The fence can answer a call without the server, and its reasons show the config.
            is_anonymous_call = user.authorization is None and body.get("method") in _FENCED_METHODS
            if is_anonymous_call and (rejection := await authenticator.reject_anonymous(proxy_url, body.get("id"))):
                return rejection
            rewrite_challenge = partial(authenticator.rewrite_challenge, proxy_url)
        if is_sessionless:
            return await self._sessionless.handle(request, body, user, rewrite_challenge)
        await self._sessions.handle(request, send, body, user, rewrite_challenge)
        return None

    def close(self) -> None:
        self._sessionless.close()
        self._sessions.close()


def _build_security_middleware(
    host: str, public_url: str | None, origins: Sequence[str], *, has_token: bool
) -> TransportSecurityMiddleware:
    """Build the Host and Origin check that keeps untrusted web pages out. Raises UsageError.

    With a shared token, Host is not checked, so a reverse proxy can use any host name.
    """
    for origin in origins:
        if not _ORIGIN.fullmatch(origin):
            raise UsageError(f"invalid --allow-origin {origin!r}: write SCHEME://HOST, such as https://app.example.com")
    hosts = [name + port for name in (*_LOOPBACK_HOSTS, host) for port in ("", ":*")]
    origins = [*(f"http://{name}" for name in hosts), *origins]
    if public_url is not None:
        if not (parts := _PUBLIC_URL.fullmatch(public_url)):
            raise UsageError("--public-url is not a plain URL: write it as https://mcp.example.com/mcp")
        hosts.append(parts["host"])
        origins.append(parts["origin"])
    settings = TransportSecuritySettings(validate_host=not has_token, allowed_hosts=hosts, allowed_origins=origins)
    return TransportSecurityMiddleware(settings)


def _is_metadata_request(request: Request) -> bool:
    """Return whether this requests the OAuth metadata, which clients fetch before they have a token."""
    return request.method == "GET" and f"{request.url.path}/".startswith(f"{METADATA_PATH}/")


def _is_sessionless(request: Request, body: RpcMessage) -> bool:
    """Return whether the header or body indicates MCP 2026-07-28 or an unknown protocol version."""
    version = request.headers.get(MCP_PROTOCOL_VERSION_HEADER)
    if version is not None and version not in HANDSHAKE_PROTOCOL_VERSIONS:
        return True
    is_in_session = SESSION_HEADER in request.headers or body.get("method") == "initialize"
    return not is_in_session and rpc.VERSION_KEY in get_object(get_object(body, "params"), "_meta")


async def _read_body(request: Request) -> tuple[bytes, RpcMessage] | Response:
    if request.method != "POST":
        return b"", {}
    if not request.headers.get("content-type", "").lower().startswith("application/json"):
        return error_response(415, INVALID_REQUEST, "the Content-Type must be application/json")
    content_length = request.headers.get("content-length", "")
    if content_length.isdecimal() and int(content_length) > rpc.MESSAGE_MAX_BYTES:
        return error_response(413, INVALID_REQUEST, rpc.format_size_error("the message"))
    buffer = bytearray()
    async for chunk in request.stream():
        buffer += chunk
        if len(buffer) > rpc.MESSAGE_MAX_BYTES:
            return error_response(413, INVALID_REQUEST, rpc.format_size_error("the message"))
    content = mask_surrogates(bytes(buffer))
    try:
        body = json.loads(content)
    except (ValueError, RecursionError):
        return error_response(400, rpc.PARSE_ERROR, "Parse error")
    if not isinstance(body, dict):
        return error_response(400, INVALID_REQUEST, "the body must be one message")
    if body.get("method") == TOKEN_UPDATE_METHOD:
        return error_response(400, rpc.METHOD_NOT_FOUND, "this method is not for clients")
    return content, body


def _replay_body(body: bytes, receive: Receive) -> Receive:
    unread = [{"type": "http.request", "body": body, "more_body": False}]

    async def receive_with_replay() -> Any:
        return unread.pop() if unread else await receive()

    return receive_with_replay


def serve(
    config_path: Path,
    address: str,
    token: str | None,
    *,
    public_url: str | None = None,
    origins: Sequence[str] = (),
) -> None:
    """Serve clients at `address` (HOST:PORT) until the process is stopped. Raises UsageError."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 65_535:
        raise UsageError(f"invalid --listen {address!r}: write HOST:PORT, such as 127.0.0.1:8765")
    # Silence the SDK's logger, whose errors include message contents.
    logging.getLogger("mcp.server.streamable_http").setLevel(logging.CRITICAL + 1)
    app = ListenerApp(config_path, host, token, public_url=public_url, origins=origins)
    bind_host = host.strip("[]")  # an IPv6 address is written in brackets
    settings = uvicorn.Config(app, bind_host, int(port), lifespan="off", log_config=None, timeout_graceful_shutdown=5)

    async def run() -> None:
        await app.require_auth()
        try:
            await uvicorn.Server(settings).serve()
        except SystemExit:
            # uvicorn has already logged the cause, and its exit code means something else in this CLI.
            raise UsageError(f"cannot listen at {address}: pass --listen a local host and a free port") from None
        finally:
            app.close()  # while the event loop is still running

    asyncio.run(run())
