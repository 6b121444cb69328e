"""An OAuth authorization server, and an MCP server of the official SDK that wants its tokens. Both listen on loopback.

The provider checks PKCE, registers clients, rotates refresh tokens, and signs in whom a test names.
"""

import asyncio
import base64
import hashlib
import hmac
import json
import secrets
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from urllib.parse import parse_qsl, urlencode

import uvicorn
from mcp.server.auth.middleware.auth_context import get_access_token
from mcp.server.auth.provider import AccessToken
from mcp.server.auth.settings import AuthSettings
from mcp.server.mcpserver import MCPServer
from starlette.applications import Starlette
from starlette.responses import JSONResponse, RedirectResponse, Response
from starlette.routing import Route

from tests.support.waiting import until


@contextmanager
def served(make_app, **options) -> Iterator[str]:
    """Run an ASGI application in a thread. `make_app` gets its origin, which is also yielded."""
    with socket.socket() as door:
        door.bind(("127.0.0.1", 0))
        origin = f"http://127.0.0.1:{door.getsockname()[1]}"
        server = uvicorn.Server(
            uvicorn.Config(make_app(origin), log_config=None, timeout_graceful_shutdown=1, **options)
        )
        thread = threading.Thread(target=server.run, args=[[door]], daemon=True)
        thread.start()
        until(lambda: server.started, "the server to listen")
        try:
            yield origin
        finally:
            server.should_exit = True
            thread.join(30)


def _text(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


class Provider:
    """`user` is signed in by the next visit of a browser; None declines. `makes_jwts`: else tokens say nothing."""

    def __init__(self, *, makes_jwts: bool = True, registers: bool = True) -> None:
        self.user: str | None = "ada"
        self.makes_jwts, self.registers = makes_jwts, registers
        self.clients = {"by-hand": "s3cret"}
        self.grants: list[str] = []
        self.issued: list[str] = []
        self.asked_scopes: list[str] = []
        self.valid: dict[str, str] = {}
        self._codes, self._refreshable = {}, {}

    def app(self, origin: str) -> Starlette:
        self.issuer = origin
        routes = [
            Route("/.well-known/oauth-authorization-server", self._metadata),
            Route("/authorize", self._authorize),
        ]
        posts = {"/register": self._register, "/token": self._token, "/revoke": self._revoke}
        return Starlette(routes=routes + [Route(path, work, methods=["POST"]) for path, work in posts.items()])

    def token_of(self, user: str, **claims: str) -> str:
        """A new valid access token."""
        token = secrets.token_hex(16)
        if self.makes_jwts:
            body = json.dumps({"iss": self.issuer, "sub": user, "jti": token, **claims})
            signed = f"{_text(b'{}')}.{_text(body.encode())}"
            token = f"{signed}.{_text(hmac.digest(b'key', signed.encode(), 'sha256'))}"
        self.valid[token] = user
        self.issued.append(token)
        return token

    def expire(self, *, refresh_too: bool = False) -> None:
        """End all access tokens."""
        self.valid.clear()
        if refresh_too:
            self._refreshable.clear()

    async def verify_token(self, token: str) -> AccessToken | None:
        user = self.valid.get(token)
        return None if user is None else AccessToken(token=token, client_id=user, scopes=["seats"])

    async def _metadata(self, _) -> Response:
        ends = {"authorization": "authorize", "token": "token", "revocation": "revoke"}
        ends |= {"registration": "register"} if self.registers else {}
        facts = {"response_types_supported": ["code"], "code_challenge_methods_supported": ["S256"]}
        facts |= {"grant_types_supported": ["authorization_code", "refresh_token"], "issuer": self.issuer}
        return JSONResponse(facts | {f"{name}_endpoint": f"{self.issuer}/{path}" for name, path in ends.items()})

    async def _register(self, request) -> Response:
        number = secrets.token_hex(4)
        self.clients[number] = None
        return JSONResponse(await request.json() | {"client_id": number, "token_endpoint_auth_method": "none"}, 201)

    async def _authorize(self, request) -> Response:
        asked, code = dict(request.query_params), secrets.token_hex(8)
        self._codes[code] = self.user, asked
        self.asked_scopes.append(asked.get("scope", ""))
        answer = {"error": "access_denied"} if self.user is None else {"code": code}
        return RedirectResponse(f"{asked['redirect_uri']}?{urlencode(answer | {'state': asked['state']})}", 302)

    async def _token(self, request) -> Response:
        form = dict(parse_qsl((await request.body()).decode()))
        if self.clients.get(form.get("client_id"), "unknown") != form.get("client_secret"):
            return JSONResponse({"error": "invalid_client"}, 401)
        if form["grant_type"] == "refresh_token":
            user = self._refreshable.pop(form["refresh_token"], None)
        else:
            user, asked = self._codes.pop(form["code"])
            user = (
                user
                if asked["code_challenge"] == _text(hashlib.sha256(form["code_verifier"].encode()).digest())
                else None
            )
        if user is None:
            return JSONResponse({"error": "invalid_grant"}, 400)
        self.grants.append(form["grant_type"])
        self._refreshable[refresh := secrets.token_hex(16)] = user
        self.issued.append(refresh)
        tokens = {"access_token": self.token_of(user), "refresh_token": refresh}
        return JSONResponse(tokens | {"token_type": "Bearer", "expires_in": 3600})

    async def _revoke(self, _) -> Response:
        self.expire(refresh_too=True)
        return Response()


class Seats:
    """The MCP server. `held`: the seats of each user. A call with `late` answers only after `let_answer` is set."""

    def __init__(self, provider: Provider) -> None:
        self.provider, self.url = provider, ""
        self.held: set[tuple[str, str]] = set()
        self.bookings = 0
        self.wants_scope: str | None = None
        """If set, each message gets a 403 that names this scope."""
        self.let_answer = threading.Event()

    def app(self, origin: str) -> Starlette:
        self.url = f"{origin}/mcp"
        auth = AuthSettings(
            issuer_url=self.provider.issuer,
            resource_server_url=self.url,
            required_scopes=["seats"],
            validate_token_resource=False,
        )
        server = MCPServer("seats", token_verifier=self.provider, auth=auth, log_level="CRITICAL")

        async def book(seat: str, late: bool = False) -> str:
            user = get_access_token().client_id
            self.held.add((user, seat))
            self.bookings += 1
            while late and not self.let_answer.is_set():
                await asyncio.sleep(0.01)
            return json.dumps({"seat": seat, "user": user})

        async def free(seat: str) -> str:
            self.held.discard((get_access_token().client_id, seat))
            return "free"

        for name, work in {"book": book, "book_soon": book, "free": free}.items():
            server.add_tool(work, name=name)
        app = server.streamable_http_app()

        async def guarded(scope, receive, send) -> None:
            if self.wants_scope is None or scope.get("method") != "POST":
                return await app(scope, receive, send)
            challenge = f'Bearer error="insufficient_scope", scope="{self.wants_scope}"'
            return await Response(None, 403, {"WWW-Authenticate": challenge})(scope, receive, send)

        return guarded


@contextmanager
def protected_seats(**options: bool) -> Iterator[Seats]:
    """The MCP server and its provider."""
    provider = Provider(**options)
    seats = Seats(provider)
    with served(provider.app), served(seats.app):
        try:
            yield seats
        finally:
            seats.let_answer.set()
