"""Check the token and the limits of each request before the API sees it, and answer errors as RFC 9457 problems."""

import hmac
from collections.abc import Mapping
from http import HTTPStatus

from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from epochfence.serving.models import Problem
from epochfence.serving.status import ServerStatus
from epochfence.system.tasks import timeout

PROBLEM_TYPE = "application/problem+json"
MAX_REQUEST_BYTES = 2**20
MAX_WAITING_REQUESTS = 1_000
_BODY_TIMEOUT_S = 10.0
_OPEN_PATHS = ("/ready", "/live", "/openapi.json")


def build_problem(status: int, detail: str, headers: Mapping[str, str] | None = None) -> Response:
    problem = Problem(title=HTTPStatus(status).phrase, status=status, detail=detail)
    return Response(problem.model_dump_json(), status, headers, media_type=PROBLEM_TYPE)


class Guard:
    """ASGI middleware."""

    def __init__(self, app: ASGIApp, token: str, status: ServerStatus) -> None:
        self._app = app
        self._token = token.encode()
        self._status = status

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http" or scope["path"] in _OPEN_PATHS:
            await self._app(scope, receive, send)
            return

        async def send_and_count(message: Message) -> None:
            if message["type"] == "http.response.start":
                self._status.responses[message["status"]] += 1
            await send(message)

        self._status.waiting_requests += 1
        try:
            await self._handle(Request(scope, receive), send_and_count)
        except HTTPException as error:
            await build_problem(error.status_code, error.detail, error.headers)(scope, receive, send_and_count)
        except ClientDisconnect:
            pass
        finally:
            self._status.waiting_requests -= 1

    async def _handle(self, request: Request, send: Send) -> None:
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        if scheme.lower() != "bearer" or not hmac.compare_digest(token.strip().encode("latin-1"), self._token):
            detail = "send `Authorization: Bearer TOKEN`, with the server's EPOCHFENCE_HTTP_TOKEN"
            raise HTTPException(HTTPStatus.UNAUTHORIZED, detail, {"WWW-Authenticate": "Bearer"})
        if self._status.waiting_requests > MAX_WAITING_REQUESTS:
            detail = f"{MAX_WAITING_REQUESTS:,} requests are waiting. Repeat the request later, with the same id"
            raise HTTPException(HTTPStatus.SERVICE_UNAVAILABLE, detail, {"Retry-After": "1"})
        unread = [{"type": "http.request", "body": await _read_body(request)}]

        async def receive_again() -> Message:
            return unread.pop() if unread else await request.receive()

        MutableHeaders(scope=request.scope)["content-type"] = "application/json"  # `fetch` says text/plain by default
        await self._app(request.scope, receive_again, send)


async def _read_body(request: Request) -> bytes:
    _require_small(int(request.headers.get("content-length", 0)))
    body = bytearray()
    try:
        async with timeout(_BODY_TIMEOUT_S):
            async for chunk in request.stream():
                body += chunk
                _require_small(len(body))
    except TimeoutError:
        raise HTTPException(HTTPStatus.REQUEST_TIMEOUT, f"the body took over {_BODY_TIMEOUT_S:.0f} s") from None
    return bytes(body)


def _require_small(size: int) -> None:
    if size > MAX_REQUEST_BYTES:
        detail = f"the body has more than {MAX_REQUEST_BYTES:,} bytes. Store large data elsewhere, and pass its address"
        raise HTTPException(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, detail)
