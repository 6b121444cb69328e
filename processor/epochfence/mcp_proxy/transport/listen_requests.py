"""Serves HTTP clients of the sessionless protocol, MCP 2026-07-28.

`listen` routes requests here. Requests with the same token are multiplexed over one connection to the proxy daemon. The
HTTP response is plain JSON if the result arrives first, or an SSE stream if a notification or keep-alive precedes it.

The SDK's transport for this protocol works only with the SDK's own server, so only its validation helpers are reused.
Requires `epochfence[mcp-http]`.
"""

import asyncio
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from typing import Any, Final

from pydantic import ValidationError

from epochfence.errors import EpochfenceError, extra
from epochfence.logger import Log
from epochfence.mcp_proxy.transport.listen_link import (
    Challenge,
    Connect,
    Link,
    Receive,
    User,
    event_of,
    json_response,
    refusal,
    servers_refusal,
)
from epochfence.mcp_proxy.transport.messages import (
    INVALID_REQUEST,
    PARSE_ERROR,
    TRANSPORT_ERROR,
    Message,
    fault_of,
    name_parameter,
    object_in,
    protocol_error,
    sender_in,
)
from epochfence.mcp_proxy.transport.open_requests import (
    OpenRequests,
    RenamedRequest,
    names_a_request,
    progress_token_of,
    remove_request_key,
)
from epochfence.mcp_proxy.transport.tool_hints import MAX_TOOL_PAGES
from epochfence.system.asyncio_compat import timeout

with extra("mcp-http"):
    from mcp.shared.inbound import (
        ERROR_CODE_HTTP_STATUS,
        MCP_PARAM_HEADER_PREFIX,
        MCP_PROTOCOL_VERSION_HEADER,
        InboundLadderRejection,
        classify_inbound_request,
        find_duplicated_routing_header,
        unsupported_protocol_version_rejection,
        validate_mcp_param_headers,
    )
    from mcp_types import HEADER_MISMATCH, INVALID_PARAMS, JSONRPCRequest, methods
    from starlette.requests import Request
    from starlette.responses import Response, StreamingResponse

log = Log()

IDLE_S = 1800.0
"""An idle daemon connection is closed after this long, which stops its upstream server."""
LINKS = 200
PING_S = 15.0
"""SSE keep-alive interval. A reverse proxy would close a silent stream, which cancels the call."""
_SCHEMAS_S = 30.0
"""Also used as the timeout for fetching the schemas."""
_SWEEP_S = 1.0
_PING: Final = b": ping\n\n"
_LOG_LEVEL: Final = "io.modelcontextprotocol/logLevel"
_STREAM_HEADERS: Final = {"Cache-Control": "no-cache, no-transform", "X-Accel-Buffering": "no"}


@dataclass(eq=False, kw_only=True)
class _StreamedRequest(RenamedRequest):
    """An open request with a queue of related server messages. None is queued when the connection closes."""

    wants_logs: bool
    messages: "asyncio.Queue[Message | None]" = field(default_factory=asyncio.Queue)


class _SharedLink:
    """A daemon connection shared by many requests, whose ids are remapped to avoid collisions."""

    def __init__(self, connect: Connect, user: User | None) -> None:
        self._connect = connect
        self._user = user
        self._link: Link | None = None
        self._opening = asyncio.Lock()
        self._open: OpenRequests[_StreamedRequest] = OpenRequests()
        self._schemas: dict[str, Any] = {}
        self._listed_s: float | None = None
        self._active_s = time.monotonic()
        self._has_answered = False

    @property
    def idle_s(self) -> float:
        """Seconds since the last request completed, or 0 while in use."""
        return 0 if self._open or self._opening.locked() else time.monotonic() - self._active_s

    async def _open_link(self) -> Link:
        async with self._opening:
            if self._link is None:
                self._link = await self._connect(self._user)
                self._reading = asyncio.create_task(self._read(self._link))
            return self._link

    async def _read(self, link: Link) -> None:
        """Route each server message to its request's queue. When the connection closes, wake all pending requests."""
        try:
            async for message in link.messages():
                self._has_answered = True
                if message.get("method") == "notifications/tools/list_changed":
                    self._listed_s = None
                request = self._request_of(message)
                if request is not None:
                    remove_request_key(message)
                    request.messages.put_nowait(message)
        finally:
            self._link = self._listed_s = None
            self._has_answered = False
            link.close()
            for request in self._open:
                request.messages.put_nowait(None)

    def _request_of(self, message: Message) -> _StreamedRequest | None:
        """Find the request that a server message belongs to.

        Log messages from a stdio server do not identify one. They are dropped unless exactly one open request wants
        logs.
        """
        if names_a_request(message):
            return self._open.about(message)
        wanting = [request for request in self._open if request.wants_logs]
        return wanting[0] if message["method"] == "notifications/message" and len(wanting) == 1 else None

    async def answers(self, request: Message) -> AsyncGenerator[Message | None, None]:
        """Send a request and yield its related messages, ending with the response. Yield None when a ping is due.

        Closing the generator early cancels the request. Raises EpochfenceError if the daemon is unavailable.
        """
        # The first ping commits to HTTP 200 and rules out a 401, so delay it while the daemon may still be starting.
        silence_s = PING_S if self._has_answered else 3 * PING_S
        link = await self._open_link()
        server_id = f"http-{secrets.token_hex(8)}"
        client_token = progress_token_of(request)
        opened = _StreamedRequest(
            number=server_id,
            method=request["method"],
            progress_token=None if client_token is None else server_id,  # two clients may have chosen the same token
            client_number=request["id"],
            client_token=client_token,
            wants_logs=_LOG_LEVEL in request["params"]["_meta"] and request["method"] != "subscriptions/listen",
        )
        self._open.add(opened)
        is_answered = False
        try:
            await link.send(opened.for_server(request))
            while not is_answered:
                try:
                    async with timeout(silence_s):
                        message = await opened.messages.get() or protocol_error(server_id, TRANSPORT_ERROR, link.why)
                except TimeoutError:
                    yield None
                    continue
                is_answered = "method" not in message
                yield opened.for_client(message)
        finally:
            self._open.pop(server_id)
            self._active_s = time.monotonic()
            if not is_answered:
                params = {"requestId": server_id}
                await link.send({"jsonrpc": "2.0", "method": "notifications/cancelled", "params": params})

    async def wrong_header(self, request: Message, headers: Any) -> InboundLadderRejection | None:
        """Check a tool call's `Mcp-Param-*` headers against the arguments they mirror. Return None if they match."""
        params = request["params"]
        name = params.get("name")
        arguments = object_in(params, "arguments")
        if request["method"] == "tools/list":
            # Invalidate the cache, since the client may be about to see newer schemas.
            self._listed_s = None
        has_header = any(header.startswith(MCP_PARAM_HEADER_PREFIX.lower()) for header in headers)
        if request["method"] != "tools/call" or not isinstance(name, str) or not (arguments or has_header):
            return None
        is_fresh = self._listed_s is not None and time.monotonic() - self._listed_s < _SCHEMAS_S
        # Also refresh before rejecting, in case the mismatch is due to an outdated schema.
        if not is_fresh or validate_mcp_param_headers(self._schemas.get(name), arguments, headers):
            with suppress(TimeoutError):
                async with timeout(_SCHEMAS_S):
                    self._schemas = await self._list_schemas(sender_in(params["_meta"]))
            self._listed_s = time.monotonic()
        return validate_mcp_param_headers(self._schemas.get(name), arguments, headers)

    async def _list_schemas(self, meta: dict[str, Any]) -> dict[str, Any]:
        """Fetch the input schemas by tool name, on behalf of the client described in `meta`."""
        schemas: dict[str, Any] = {}
        params: dict[str, Any] = {"_meta": meta}
        for _ in range(MAX_TOOL_PAGES):
            request = {"jsonrpc": "2.0", "id": 0, "method": "tools/list", "params": params}
            received = [message async for message in self.answers(request)]
            # The last message is the response.
            result = object_in(received[-1] or {}, "result")
            if isinstance(result.get("tools"), list):
                tools = [tool for tool in result["tools"] if isinstance(tool, dict)]
                schemas |= {str(tool.get("name")): tool.get("inputSchema") for tool in tools}
            if not result.get("nextCursor"):
                return schemas
            params = {"_meta": meta, "cursor": result["nextCursor"]}
        log.warning("the list of tools is too long: headers of later tools are not checked", pages=MAX_TOOL_PAGES)
        return schemas

    def close(self) -> None:
        if self._link is not None:
            self._link.close()


class SessionlessRequests:
    """Handles a listener's sessionless requests, keeping one daemon connection per token."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._shared: dict[User | None, _SharedLink] = {}
        self._sweeping: asyncio.Task[None] | None = None

    async def answer(self, request: Request, body: Message, user: User | None, challenge: Challenge | None) -> Response:
        """Return the response to an HTTP request. `body` is the parsed message, or empty if there is none."""
        if (own_response := _without_the_server(request, body)) is not None:
            return own_response
        if (shared := self._shared_of(user)) is None:
            return refusal(503, TRANSPORT_ERROR, "too many clients have open requests", body["id"])
        try:
            if (rejection := await shared.wrong_header(body, request.headers)) is not None:
                return _rejected(rejection, body["id"])
            answers = shared.answers(body)
            first = await _first_of(answers, request.receive)
        except EpochfenceError as error:
            log.warning("a client was not served", why=str(error))
            return refusal(200, TRANSPORT_ERROR, str(error), body["id"])
        except ConnectionAbortedError:
            return Response(status_code=400)
        if first is None or "method" in first:
            return StreamingResponse(_events(first, answers), headers=_STREAM_HEADERS, media_type="text/event-stream")
        await answers.aclose()
        return servers_refusal(first, challenge) or json_response(first, _status_of(first, body))

    def _shared_of(self, user: User | None) -> _SharedLink | None:
        """Get or create the user's connection. At capacity, evict the longest idle, or return None if all are busy."""
        if user not in self._shared:
            if len(self._shared) >= LINKS:
                idlest = max(self._shared, key=lambda other: self._shared[other].idle_s)
                if not self._shared[idlest].idle_s:
                    return None
                self._shared.pop(idlest).close()
            self._shared[user] = _SharedLink(self._connect, user)
            if self._sweeping is None or self._sweeping.done():
                self._sweeping = asyncio.create_task(self._sweep())
        return self._shared[user]

    async def _sweep(self) -> None:
        """Periodically close idle connections, until no connections remain."""
        while self._shared:
            await asyncio.sleep(_SWEEP_S)
            for user in [user for user, shared in self._shared.items() if shared.idle_s > IDLE_S]:
                self._shared.pop(user).close()

    def close(self) -> None:
        for shared in self._shared.values():
            shared.close()
        if self._sweeping is not None:
            self._sweeping.cancel()


def _without_the_server(request: Request, body: Message) -> Response | None:
    """Return the response to a notification or invalid request, or None if the request should go upstream."""
    if request.method != "POST":
        return Response(status_code=405, headers={"Allow": "POST"})
    if "id" not in body and isinstance(body.get("method"), str):
        # Acknowledge and ignore: this protocol has no client notifications, and clients cancel by disconnecting.
        unknown = unsupported_protocol_version_rejection(request.headers.get(MCP_PROTOCOL_VERSION_HEADER, ""))
        return Response(status_code=202) if unknown is None else _rejected(unknown, None)
    try:
        JSONRPCRequest.model_validate(body)
    except ValidationError:
        return refusal(400, INVALID_REQUEST, "the body must be one request or notification")
    if (twice := find_duplicated_routing_header(request.headers.items())) is not None:
        return refusal(400, HEADER_MISMATCH, f"the header {twice} is there more than once", body["id"])
    route = classify_inbound_request(body, headers=request.headers, name_param=name_parameter(body["method"]))
    return None if not isinstance(route, InboundLadderRejection) else _rejected(route, body["id"])


def _rejected(rejection: InboundLadderRejection, request_id: Any) -> Response:
    answer = protocol_error(request_id, rejection.code, rejection.message)
    if rejection.data is not None:
        answer["error"]["data"] = rejection.data
    return json_response(answer, ERROR_CODE_HTTP_STATUS.get(rejection.code, 400))


def _status_of(answer: Message, request: Message) -> int:
    """Map a JSON-RPC response to an HTTP status. Generic error codes map to 400 only if `_meta` is malformed."""
    code = object_in(answer, "error").get("code")
    if not isinstance(code, int) or fault_of(answer) is not None:
        return 200
    if code in (PARSE_ERROR, INVALID_REQUEST, INVALID_PARAMS):
        with suppress(ValidationError):
            # `server/discover` needs no other parameters, so this validates `_meta` alone.
            methods.validate_client_request("server/discover", "2026-07-28", {"_meta": request["params"]["_meta"]})
            return 200
    return int(ERROR_CODE_HTTP_STATUS.get(code, 200))


async def _first_of(answers: AsyncIterator[Message | None], receive: Receive) -> Message | None:
    """Return the first item. If the client disconnects first, cancel the request and raise ConnectionAbortedError."""

    async def hang_up() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    answer = asyncio.ensure_future(anext(answers))
    leaving = asyncio.create_task(hang_up())
    try:
        await asyncio.wait([answer, leaving], return_when=asyncio.FIRST_COMPLETED)
        if not answer.done():
            raise ConnectionAbortedError
        return answer.result()
    finally:
        leaving.cancel()
        if answer.cancel():
            await asyncio.wait([answer])


async def _events(first: Message | None, others: AsyncGenerator[Message | None, None]) -> AsyncIterator[bytes]:
    """Yield an SSE event for each message and a keep-alive ping for each None."""
    async with aclosing(others):
        yield _PING if first is None else event_of(first)
        async for message in others:
            yield _PING if message is None else event_of(message)
