"""Adapts a streamable HTTP MCP server to the line-based `UpstreamServer` interface.

The daemon's `Session` treats it like a subprocess. A stdio client knows nothing about HTTP, so this module recovers
from two rejections itself, retrying a request at most once:

- The server has lost the session: open a new one (see `UrlServer`).
- `Mcp-Param-*` headers are missing: fetch the tool schemas, which say what arguments to mirror as headers.

Requires `epochfence[mcp-http]`.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeGuard

from pydantic import ValidationError

from epochfence.errors import extra
from epochfence.logger import Log
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport import messages
from epochfence.mcp_proxy.transport.invalid_unicode import masked, unmasked
from epochfence.mcp_proxy.transport.messages import (
    OWN_ID,
    PARSE_ERROR,
    REQUEST_KEY,
    VERSION_KEY,
    Message,
    TransportFault,
    fault_error,
    object_in,
    parse_line,
    protocol_error,
    to_line,
    too_long,
)
from epochfence.mcp_proxy.transport.oauth_refresh import auth_of
from epochfence.mcp_proxy.transport.open_requests import OpenRequests
from epochfence.mcp_proxy.transport.token_owners import NEW_TOKEN, Passed, login_of
from epochfence.mcp_proxy.transport.tool_hints import MAX_TOOL_PAGES
from epochfence.mcp_proxy.transport.url_exchange import (
    EXCHANGE,
    OLD_TRANSPORT,
    Exchange,
    HttpAccess,
    Token,
    fault_in,
    speaks_old_transport,
)
from epochfence.system.tasks import RunningTasks

with extra("mcp-http"):
    from mcp.client.streamable_http import streamable_http_client
    from mcp.shared.exceptions import SessionNotFoundError
    from mcp.shared.inbound import (
        MCP_METHOD_HEADER,
        MCP_NAME_HEADER,
        MCP_PROTOCOL_VERSION_HEADER,
        NAME_BEARING_METHODS,
        encode_header_value,
        mcp_param_headers,
        x_mcp_header_map,
    )
    from mcp.shared.message import ClientMessageMetadata, SessionMessage
    from mcp_types import (
        HEADER_MISMATCH,
        JSONRPCError,
        JSONRPCRequest,
        JSONRPCResponse,
        jsonrpc_message_adapter,
    )

log = Log()

_LEAVE_S = 5.0
_GREETING_S = 60.0
_LISTING_ID: Final = f"{OWN_ID}tools"
_REPEATED_ID: Final = f"{OWN_ID}again"
_READY: Final = {"jsonrpc": "2.0", "method": "notifications/initialized"}


class _Incoming(NamedTuple):
    """An item in the incoming queue. A None `message` means the session closed; a None `session` means shutdown."""

    link: "_UrlSession | None"
    message: SessionMessage | None
    about: Exchange | None = None
    """The request whose response stream carried the message."""


class _UrlSession:
    """One MCP session with the upstream server.

    It runs in its own task, because the SDK's transport context must be entered and exited in the same task.
    """

    def __init__(self, url: str, access: HttpAccess, incoming: "asyncio.Queue[_Incoming]") -> None:
        self._url = url
        self._access = access
        self._incoming = incoming
        self.open: OpenRequests[Exchange] = OpenRequests()
        self._leaving = asyncio.Event()
        self._begun = asyncio.Event()
        self.task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        """Keep the SDK transport open until `close` is called. If it closes early, report that through the queue."""
        EXCHANGE.set(None)
        try:
            async with (
                self._access.client() as http,
                streamable_http_client(
                    self._url,
                    http_client=http,
                    max_sse_event_size=messages.MESSAGE_MAX_BYTES,
                    keep_open_on_network_error=True,
                ) as (incoming, self._outgoing),
            ):
                self._begun.set()
                reading = asyncio.create_task(self._read(incoming))
                leaving = asyncio.create_task(self._leaving.wait())
                await asyncio.wait([reading, leaving], return_when=asyncio.FIRST_COMPLETED)
                reading.cancel()
                leaving.cancel()
        except* Exception as errors:  # noqa: BLE001 - an error of the library ends only this session
            kinds = [type(error).__name__ for error in errors.exceptions]
            log.warning("the session with the server has ended", kinds=kinds)
        finally:
            self._begun.set()
            if not self._leaving.is_set():
                self._incoming.put_nowait(_Incoming(self, None))

    async def _read(self, incoming: Any) -> None:
        async for received in incoming:
            if isinstance(received, SessionMessage):
                self._incoming.put_nowait(_Incoming(self, received, incoming.last_context.get(EXCHANGE)))
            else:
                log.warning("the server sent something that is not a message", kind=type(received).__name__)

    async def send(self, message: SessionMessage) -> None:
        """Send a message, or drop it if the session has closed."""
        exchange = None
        if isinstance(message.message, JSONRPCRequest):
            exchange = Exchange(message.message)
            self.open.add(exchange)
        EXCHANGE.set(exchange)
        await self._begun.wait()
        if not self.task.done():
            with suppress(Exception):
                await self._outgoing.send(message)

    async def leave(self) -> None:
        """Close the transport, which also terminates the session on the server."""
        self._leaving.set()
        await asyncio.wait([self.task], timeout=_LEAVE_S)
        self.task.cancel()


class UrlServer:
    """An `UpstreamServer` reached over HTTP.

    A server loses its sessions when it restarts. On the first "session not found" error:

    1. A new session replays the client's `initialize`. Client messages are queued until it completes.
    2. The old session stays open until its requests complete, since some may still be running. Only rejected requests
       are retried.
    3. If the renewal fails, every queued request gets an error. The next request triggers another attempt.

    `tag_log_messages` adds the related request id to log messages, for routing when clients share this connection.
    """

    def __init__(
        self, url: str, headers: Mapping[str, str], *, user: str = "", token: Token = None, names_requests: bool = False
    ) -> None:
        self._url = url
        self._access = HttpAccess(headers, user, token)
        self._names_requests = names_requests
        self._incoming: asyncio.Queue[_Incoming] = asyncio.Queue()
        self._version: str | None = None
        self._initialize: JSONRPCRequest | None = None
        self._parameter_headers: dict[str, dict[tuple[str, ...], str]] = {}
        self._is_greeted = True
        """False from the time the server reports an unknown session until it has been renewed."""
        self._waiting: list[Any] = []
        """Client messages waiting for the session to be renewed."""
        self._repeated: set[str] = set()
        self._without_headers: list[JSONRPCRequest] = []
        self._pages = 0
        self._leaving = RunningTasks()
        self._input_has_ended = False

    async def start(self) -> None:
        """Create the first session. An unreachable server is reported later, as an error for each request."""
        self._links = [_UrlSession(self._url, self._access, self._incoming)]
        """The last session is the current one. Earlier ones are draining."""

    async def send(self, line: bytes) -> None:
        """Send a message, or queue it while the session is being renewed."""
        try:
            message = jsonrpc_message_adapter.validate_json(masked(line), by_name=False)
        except ValidationError:
            await self._refuse(line)
            return
        method = getattr(message, "method", None)
        params = getattr(message, "params", None) or {}
        if method == NEW_TOKEN:
            if self._access.passed is not None:
                self._access.passed.renew(params.get("authorization"))
            return
        if method == "notifications/cancelled" and self._version is None:
            # In the sessionless protocol, the SDK cancels by closing the request's stream, so no response will arrive.
            self._links[-1].open.pop(params.get("requestId"))
        if _begins_a_session(message):
            self._initialize = message
            self._version = None
            self._is_greeted = True
        if self._is_greeted:
            await self._send(message)
            return
        self._waiting.append(message)
        if isinstance(message, JSONRPCRequest) and self._links[-1].open.get(_REPEATED_ID) is None:
            await self._renew_session()

    async def _refuse(self, line: bytes) -> None:
        """Handle a line that the SDK cannot parse as a single message.

        Split a batch, since MCP dropped batching after 2025-03-26. Reject anything else, echoing the request id if
        there is one so that the client does not hang.
        """
        try:
            parsed = parse_line(masked(line))
        except (ValueError, RecursionError):
            parsed = None
        if isinstance(parsed, list) and parsed:
            for message in parsed:
                await self.send(to_line(message))
            return
        request_id = None
        if isinstance(parsed, dict) and "method" in parsed and type(parsed.get("id")) in (str, int):
            request_id = parsed["id"]
        refusal = protocol_error(request_id, PARSE_ERROR, "this is not a message of the protocol")
        self._incoming.put_nowait(
            _Incoming(self._links[-1], SessionMessage(jsonrpc_message_adapter.validate_python(refusal)))
        )

    async def _send(self, message: Any) -> None:
        """Send a message on the current session, with the headers that MCP requires."""
        headers = self._headers_of(message) if not _begins_a_session(message) else None
        await self._links[-1].send(SessionMessage(message, ClientMessageMetadata(headers=headers)))

    def _headers_of(self, message: Any) -> dict[str, str] | None:
        params: dict[str, Any] = getattr(message, "params", None) or {}
        meta = params.get("_meta")
        version = meta.get(VERSION_KEY) if isinstance(meta, dict) else None
        if version is None:
            return None if not self._version else {MCP_PROTOCOL_VERSION_HEADER: self._version}
        # MCP 2026-07-28 also mirrors the method, the target's name and selected tool arguments in headers.
        headers = {MCP_PROTOCOL_VERSION_HEADER: version, MCP_METHOD_HEADER: message.method}
        name = params.get(messages.name_parameter(message.method) or NAME_BEARING_METHODS.get(message.method, ""))
        if isinstance(name, str):
            headers[MCP_NAME_HEADER] = encode_header_value(name)
        if isinstance(name, str) and message.method == "tools/call":
            headers |= mcp_param_headers(self._parameter_headers.get(name, {}), object_in(params, "arguments"))
        return headers

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield server messages until the current session closes, or input is closed and no requests remain."""
        while True:
            link, received, about = await self._incoming.get()
            if link is None or (received is None and link is self._links[-1]):
                return
            # Here, `received` is None only if an old, draining session has closed.
            for_client = self._lost_with(link) if received is None else await self._for_client(link, received, about)
            for message in for_client:
                yield unmasked(_line_of(message))
            if self._input_has_ended and not self._has_open_requests:
                return

    @property
    def _has_open_requests(self) -> bool:
        return any(link.open for link in self._links) or any(
            isinstance(message, JSONRPCRequest) for message in self._waiting
        )

    def _lost_with(self, link: _UrlSession) -> list[Any]:
        """Remove a closed session, and return an error response for each request still open on it."""
        lost = link.open.pop_all()
        if link in self._links:
            self._links.remove(link)
        return [fault_error(exchange.request.id, TransportFault.LOST, "the session has ended") for exchange in lost]

    async def _for_client(self, link: _UrlSession, received: SessionMessage, about: Exchange | None) -> list[Any]:
        """Process a server message and return the messages to send to the client.

        The list is empty if the request will be retried or was internal to this class.
        """
        message = received.message
        if not isinstance(message, JSONRPCResponse | JSONRPCError):
            if self._names_requests and about is not None and message.method == "notifications/message":
                params = message.params or {}
                message.params = {**params, "_meta": {**object_in(params, "_meta"), REQUEST_KEY: about.request.id}}
            return [message]
        request_id = str(message.id)
        exchange = link.open.pop(message.id)
        request = exchange.request if exchange is not None else None
        if exchange is not None and isinstance(message, JSONRPCError):
            message = await self._explained(exchange, message, getattr(received.metadata, "cause", None))
        is_forgotten = getattr(received.metadata, "error_type", None) is SessionNotFoundError
        for_client: list[Any] = []
        if request is not None and is_forgotten and self._initialize is not None and request_id not in self._repeated:
            await self._repeat(link, request)
        elif request is not None and _lacks_headers(request, message) and request_id not in self._repeated:
            await self._repeat_with_headers(request)
        elif request is not None and request_id == _LISTING_ID:
            await self._go_on_listing(request, message)
        elif request_id == _REPEATED_ID:
            if link is self._links[-1] and not self._is_greeted:
                for_client = await self._begin(message)
        else:
            self._repeated.discard(request_id)
            if isinstance(message, JSONRPCResponse):
                self._learn(message.result)
            for_client = [message]
        self._leave_former()
        return for_client

    async def _explained(self, exchange: Exchange, sdk_error: JSONRPCError, cause: Exception | None) -> JSONRPCError:
        """Replace an error synthesized by the SDK with a transport fault. Return the server's own errors unchanged."""
        fault = fault_in(exchange, sdk_error, cause, self._access)
        is_first = _begins_a_session(exchange.request) and exchange.status in (400, 404, 405)
        if is_first and await speaks_old_transport(self._url, self._access):
            fault = fault_error(exchange.request.id, TransportFault.REFUSED, OLD_TRANSPORT)
        if fault is None:
            return sdk_error
        return JSONRPCError.model_validate(fault)

    async def _repeat_with_headers(self, refused: JSONRPCRequest) -> None:
        """Queue a call rejected for its `Mcp-Param-*` headers, and fetch the tool schemas that define them.

        This happens on a connection that has not seen `tools/list` yet, such as one opened for an undo.
        """
        self._repeated.add(str(refused.id))
        self._without_headers.append(refused)
        if len(self._without_headers) == 1:
            self._pages = 0
            meta = messages.sender_in(object_in(refused.params or {}, "_meta"))
            await self._send(JSONRPCRequest(jsonrpc="2.0", id=_LISTING_ID, method="tools/list", params={"_meta": meta}))

    async def _go_on_listing(self, request: JSONRPCRequest, answer: JSONRPCResponse | JSONRPCError) -> None:
        """Record a page of `tools/list` and request the next. After the last page, retry the queued calls."""
        result = answer.result if isinstance(answer, JSONRPCResponse) else {}
        self._learn(result)
        self._pages += 1
        if result.get("nextCursor") and self._pages < MAX_TOOL_PAGES:
            params = {**(request.params or {}), "cursor": result["nextCursor"]}
            await self._send(request.model_copy(update={"params": params}))
            return
        if result.get("nextCursor"):
            log.warning("the list of tools is too long: calls of later tools lack their headers", pages=self._pages)
        waiting = self._without_headers
        self._without_headers = []
        for call in waiting:
            await self._send(call)

    def _learn(self, result: dict[str, Any]) -> None:
        """Record the protocol version and each tool's header parameters, if present, for `_build_headers`."""
        if isinstance(result.get("protocolVersion"), str):
            self._version = result["protocolVersion"]
        tools = result.get("tools")
        for tool in tools if isinstance(tools, list) else []:
            if isinstance(tool, dict) and isinstance(tool.get("name"), str):
                self._parameter_headers[tool["name"]] = x_mcp_header_map(tool.get("inputSchema"))

    async def _repeat(self, link: _UrlSession, refused: JSONRPCRequest) -> None:
        """Retry a request that failed with "session not found", renewing the session if necessary."""
        self._repeated.add(str(refused.id))
        if self._is_greeted and link is not self._links[-1]:  # the session was renewed for another request
            await self._send(refused)
            return
        self._waiting.append(refused)
        if self._is_greeted:
            self._is_greeted = False
            await self._renew_session()

    async def _renew_session(self) -> None:
        """Open a new session and replay the client's `initialize` on it."""
        assert self._initialize is not None, "only a session can be forgotten"
        log.info("the server has forgotten the session, and a new one is begun")
        link = _UrlSession(self._url, self._access, self._incoming)
        self._links.append(link)
        self._leave_former()
        self._version = None
        asyncio.get_running_loop().call_later(_GREETING_S, self._wait_no_longer, link)
        await self._send(self._initialize.model_copy(update={"id": _REPEATED_ID}))

    def _wait_no_longer(self, link: _UrlSession) -> None:
        """Fail the replayed `initialize` if it is still pending."""
        if link.open.pop(_REPEATED_ID) is not None:
            error = fault_error(_REPEATED_ID, TransportFault.REFUSED, "the server does not begin a session")
            self._incoming.put_nowait(_Incoming(link, SessionMessage(JSONRPCError.model_validate(error))))

    async def _begin(self, answer: JSONRPCResponse | JSONRPCError) -> list[Any]:
        """Handle the replayed `initialize`'s response: flush the queue on success, or return errors for it."""
        if isinstance(answer, JSONRPCError):
            waiting = self._waiting
            self._waiting = []
            self._repeated.clear()
            return [_not_sent(message, answer) for message in waiting if isinstance(message, JSONRPCRequest)]
        self._learn(answer.result)
        self._is_greeted = True
        await self._send(jsonrpc_message_adapter.validate_python(_READY))
        while self._waiting:
            await self._send(self._waiting.pop(0))
        return []

    def _leave_former(self) -> None:
        for link in [former for former in self._links[:-1] if not former.open]:
            self._links.remove(link)
            self._leaving.spawn(link.leave())

    def end_input(self) -> None:
        """Make `lines` stop once all requests have completed."""
        self._input_has_ended = True
        if not self._has_open_requests:
            self._incoming.put_nowait(_Incoming(None, None))

    async def close(self) -> None:
        """Stop `lines` and close all sessions."""
        self._incoming.put_nowait(_Incoming(None, None))
        await asyncio.gather(*(link.leave() for link in self._links), *self._leaving)


def url_server_of(
    config: ServerConfig,
    headers: Mapping[str, str],
    secret: str | None,
    user: str,
    passed: Passed | None,
    *,
    names_requests: bool,
) -> UrlServer:
    """Create a `UrlServer` with one client's credentials. Raises EpochfenceError."""
    assert config.url is not None, "the config was checked"
    token: Token = passed
    if user and passed is None:
        token = (login_of(config), auth_of(config, secret))
    return UrlServer(config.url, headers, user=user, token=token, names_requests=names_requests)


def _begins_a_session(message: Any) -> TypeGuard[JSONRPCRequest]:
    """Return whether a message starts a session. In MCP 2026-07-28, `initialize` is just an unknown method."""
    is_named = isinstance(message, JSONRPCRequest) and message.method == "initialize"
    return is_named and VERSION_KEY not in object_in(message.params or {}, "_meta")


def _lacks_headers(request: JSONRPCRequest, answer: JSONRPCResponse | JSONRPCError) -> bool:
    """Return whether a tool call was rejected because its `Mcp-Param-*` headers do not match its arguments."""
    return request.method == "tools/call" and isinstance(answer, JSONRPCError) and answer.error.code == HEADER_MISMATCH


def _not_sent(request: JSONRPCRequest, refusal: JSONRPCError) -> Message:
    """Build the error for a queued request that was not sent because session renewal failed."""
    error = refusal.model_dump(mode="json", exclude_unset=True)
    if messages.fault_of(error) is TransportFault.SIGN_IN:
        return {**error, "id": request.id}
    return fault_error(request.id, TransportFault.REFUSED, refusal.error.message, refusal.error.code)


def _line_of(message: Any) -> bytes:
    """Serialize a message, replacing an oversized response with a LOST transport fault."""
    if isinstance(message, dict):
        return to_line(message)
    line: bytes = message.model_dump_json(by_alias=True, exclude_unset=True).encode() + b"\n"
    if len(line) > messages.MESSAGE_MAX_BYTES and isinstance(message, JSONRPCResponse | JSONRPCError):
        return to_line(fault_error(message.id, TransportFault.LOST, too_long("the answer of the server")))
    return line
