"""Adapts a streamable HTTP MCP server to the line-based `UpstreamServer` interface.

The daemon's `Session` treats it like a subprocess. A stdio client knows nothing about HTTP, so this module recovers
from two rejections itself, retrying a request at most once:

- The server has lost the session: open a new one (see `UrlServer`).
- `Mcp-Param-*` headers are missing: fetch the tool schemas, which say what arguments to mirror as headers.

Other failures become a `TransportFault`: REFUSED if the request did not run, and LOST if it may have. Requires
`epochfence[mcp-http]`.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeAlias, TypeGuard

from pydantic import ValidationError

from epochfence.errors import extra
from epochfence.logger import Logger
from epochfence.mcp_proxy.config import ServerConfig
from epochfence.mcp_proxy.transport import messages as rpc
from epochfence.mcp_proxy.transport.invalid_unicode import mask_surrogates, unmask_surrogates
from epochfence.mcp_proxy.transport.messages import RpcMessage, TransportFault, build_fault_error, get_object, to_line
from epochfence.mcp_proxy.transport.oauth_refresh import create_user_auth
from epochfence.mcp_proxy.transport.open_requests import OpenRequests
from epochfence.mcp_proxy.transport.token_owners import TOKEN_UPDATE_METHOD, ForwardedToken, get_stored_login
from epochfence.mcp_proxy.transport.tool_hints import MAX_TOOL_PAGES, find_next_cursor
from epochfence.mcp_proxy.transport.url_exchange import (
    CURRENT_EXCHANGE,
    LEGACY_TRANSPORT_MESSAGE,
    HttpCredentials,
    HttpExchange,
    TokenSource,
    classify_sdk_error,
    detect_legacy_transport,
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
    from mcp_types import HEADER_MISMATCH, JSONRPCError, JSONRPCRequest, JSONRPCResponse, jsonrpc_message_adapter

log = Logger()

_Response: TypeAlias = JSONRPCResponse | JSONRPCError

_CLOSE_TIMEOUT_S = 5.0
_INITIALIZE_TIMEOUT_S = 60.0
_LIST_TOOLS_ID: Final = f"{rpc.PROXY_ID_PREFIX}tools"
_REINITIALIZE_ID: Final = f"{rpc.PROXY_ID_PREFIX}again"
_INITIALIZED_NOTIFICATION: Final = rpc.build_notification("notifications/initialized")


class _Received(NamedTuple):
    session: "_UrlSession"
    message: SessionMessage
    exchange: HttpExchange | None = None  # the request whose response stream carried the message


class _SessionClosed(NamedTuple):
    session: "_UrlSession"


_IncomingItem = _Received | _SessionClosed | None
"""None makes `UrlServer.lines` stop."""


class _UrlSession:
    """One MCP session. It has its own task, because the SDK's transport must be entered and exited in the same one."""

    def __init__(self, url: str, credentials: HttpCredentials, incoming: "asyncio.Queue[_IncomingItem]") -> None:
        self._url = url
        self._credentials = credentials
        self._incoming = incoming
        self.open_requests: OpenRequests[HttpExchange] = OpenRequests()
        self.end_reason = "the session has ended"
        self._close_requested = asyncio.Event()
        self._started = asyncio.Event()
        self.task = asyncio.create_task(self._run())

    async def _run(self) -> None:
        """Keep the SDK transport open until `close` is called. If it closes early, report that through the queue."""
        CURRENT_EXCHANGE.set(None)
        try:
            async with (
                self._credentials.create_client() as http,
                streamable_http_client(
                    self._url,
                    http_client=http,
                    max_sse_event_size=rpc.MESSAGE_MAX_BYTES,
                    keep_open_on_network_error=True,
                ) as (incoming, self._outgoing),
            ):
                self._started.set()
                read_task = asyncio.create_task(self._enqueue_messages(incoming))
                close_waiter = asyncio.create_task(self._close_requested.wait())
                await asyncio.wait([read_task, close_waiter], return_when=asyncio.FIRST_COMPLETED)
                close_waiter.cancel()
                if not read_task.cancel():
                    read_task.result()  # raises its error, if any
        except* Exception as errors:  # noqa: BLE001 - an error of the library ends only this session
            error_types = [type(error).__name__ for error in errors.exceptions]
            log.warning("the session with the server has ended", kinds=error_types)
            self.end_reason += f" ({', '.join(error_types)})"
        finally:
            self._started.set()
            if not self._close_requested.is_set():
                self._incoming.put_nowait(_SessionClosed(self))

    async def _enqueue_messages(self, incoming: Any) -> None:
        async for received in incoming:
            if isinstance(received, SessionMessage):
                self._incoming.put_nowait(_Received(self, received, incoming.last_context.get(CURRENT_EXCHANGE)))
            else:
                log.warning("the server sent something that is not a message", kind=type(received).__name__)

    async def send(self, message: SessionMessage) -> None:
        """Send a message, or drop it if the session has closed."""
        exchange = None
        if isinstance(message.message, JSONRPCRequest):
            exchange = HttpExchange(message.message)
            self.open_requests.add(exchange)
        CURRENT_EXCHANGE.set(exchange)
        await self._started.wait()
        if not self.task.done():
            with suppress(Exception):
                await self._outgoing.send(message)

    async def close(self) -> None:
        """Close the transport, which also terminates the session on the server."""
        self._close_requested.set()
        await asyncio.wait([self.task], timeout=_CLOSE_TIMEOUT_S)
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
        self,
        url: str,
        headers: Mapping[str, str],
        *,
        user: str = "",
        token: TokenSource = None,
        tag_log_messages: bool = False,
    ) -> None:
        self._url = url
        self._credentials = HttpCredentials(headers, user, token)
        self._tag_log_messages = tag_log_messages
        self._incoming: asyncio.Queue[_IncomingItem] = asyncio.Queue()
        self._protocol_version: str | None = None
        """From the response to `initialize`. It stays None in MCP 2026-07-28, which is sessionless."""
        self._initialize_request: JSONRPCRequest | None = None
        self._parameter_headers: dict[str, dict[tuple[str, ...], str]] = {}
        self._is_session_valid = True  # False from a "session not found" error until the session is renewed
        self._queued_messages: list[Any] = []  # client messages that wait for the renewal
        self._retried_ids: set[str] = set()
        self._calls_awaiting_schemas: list[JSONRPCRequest] = []
        self._tool_page_count = 0
        self._close_tasks = RunningTasks()
        self._is_input_closed = False

    async def start(self) -> None:
        """Create the first session. An unreachable server is reported later, as an error for each request."""
        self._sessions = [_UrlSession(self._url, self._credentials, self._incoming)]  # all but the last are draining

    async def send(self, line: bytes) -> None:
        try:
            message = jsonrpc_message_adapter.validate_json(mask_surrogates(line), by_name=False)
        except ValidationError:
            await self._handle_batch_or_invalid_line(line)
            return
        method = getattr(message, "method", None)
        params = getattr(message, "params", None) or {}
        if method == TOKEN_UPDATE_METHOD:
            if self._credentials.forwarded_token is not None:
                self._credentials.forwarded_token.update(params.get("authorization"))
            return
        if method == "notifications/cancelled" and self._protocol_version is None:
            # In the sessionless protocol, the SDK cancels by closing the request's stream, so no response will arrive.
            self._sessions[-1].open_requests.pop(params.get("requestId"))
        if _is_initialize(message):
            self._initialize_request = message
            self._protocol_version = None
            self._is_session_valid = True
        if self._is_session_valid:
            await self._send(message)
            return
        self._queued_messages.append(message)
        if isinstance(message, JSONRPCRequest) and self._sessions[-1].open_requests.get(_REINITIALIZE_ID) is None:
            await self._renew_session()

    async def _handle_batch_or_invalid_line(self, line: bytes) -> None:
        """Split a batch, which the SDK cannot parse. Reject anything else, with its id so that no client hangs."""
        try:
            parsed = rpc.parse_line(mask_surrogates(line))
        except (ValueError, RecursionError):
            parsed = None
        if isinstance(parsed, list) and parsed:
            for message in parsed:
                await self.send(to_line(message))
            return
        request_id = None
        if isinstance(parsed, dict) and "method" in parsed and type(parsed.get("id")) in (str, int):
            request_id = parsed["id"]
        error = rpc.build_rpc_error(request_id, rpc.PARSE_ERROR, "this is not a message of the protocol")
        response = SessionMessage(jsonrpc_message_adapter.validate_python(error))
        self._incoming.put_nowait(_Received(self._sessions[-1], response))

    async def _send(self, message: Any) -> None:
        headers = None if _is_initialize(message) else self._build_headers(message)
        await self._sessions[-1].send(SessionMessage(message, ClientMessageMetadata(headers=headers)))

    def _build_headers(self, message: Any) -> dict[str, str] | None:
        params: dict[str, Any] = getattr(message, "params", None) or {}
        version = get_object(params, "_meta").get(rpc.VERSION_KEY)
        if version is None:
            return {MCP_PROTOCOL_VERSION_HEADER: self._protocol_version} if self._protocol_version else None
        # MCP 2026-07-28 also mirrors the method, the target's name and selected tool arguments in headers.
        headers = {MCP_PROTOCOL_VERSION_HEADER: version, MCP_METHOD_HEADER: message.method}
        name = params.get(rpc.get_name_parameter(message.method) or NAME_BEARING_METHODS.get(message.method, ""))
        if isinstance(name, str):
            headers[MCP_NAME_HEADER] = encode_header_value(name)
        if isinstance(name, str) and message.method == "tools/call":
            headers |= mcp_param_headers(self._parameter_headers.get(name, {}), get_object(params, "arguments"))
        return headers

    async def lines(self) -> AsyncIterator[bytes]:
        """Yield server messages until the current session closes, or input is closed and no requests remain."""
        while True:
            item = await self._incoming.get()
            if isinstance(item, _Received):
                client_messages = await self._handle_server_message(item.session, item.message, item.exchange)
            elif isinstance(item, _SessionClosed):
                client_messages = self._fail_session(item.session)
            else:
                return
            for message in client_messages:
                yield unmask_surrogates(_encode_line(message))
            has_ended = isinstance(item, _SessionClosed) and item.session is self._sessions[-1]
            if has_ended or (self._is_input_closed and not self._has_open_requests):
                return

    @property
    def _has_open_requests(self) -> bool:
        has_queued_request = any(isinstance(message, JSONRPCRequest) for message in self._queued_messages)
        return has_queued_request or any(session.open_requests for session in self._sessions)

    def _fail_session(self, session: _UrlSession) -> list[Any]:
        ids = [exchange.request.id for exchange in session.open_requests.pop_all()]
        ids = [request_id for request_id in ids if request_id not in (_LIST_TOOLS_ID, _REINITIALIZE_ID)]
        if session in self._sessions[:-1]:
            self._sessions.remove(session)
        return [build_fault_error(request_id, TransportFault.LOST, session.end_reason) for request_id in ids]

    async def _handle_server_message(
        self, session: _UrlSession, received: SessionMessage, related_exchange: HttpExchange | None
    ) -> list[Any]:
        """Return the messages to send to the client: none if the request will be retried or was internal."""
        message = received.message
        if not isinstance(message, _Response):
            if self._tag_log_messages and related_exchange is not None and message.method == "notifications/message":
                params = message.params or {}
                meta = get_object(params, "_meta") | {rpc.RELATED_REQUEST_KEY: related_exchange.request.id}
                message.params = params | {"_meta": meta}
            return [message]
        request_id = str(message.id)
        exchange = session.open_requests.pop(message.id)
        request = exchange.request if exchange is not None else None
        if exchange is not None and isinstance(message, JSONRPCError):
            message = await self._translate_error(exchange, message, getattr(received.metadata, "cause", None))
        is_session_expired = getattr(received.metadata, "error_type", None) is SessionNotFoundError
        client_messages: list[Any] = []
        can_retry = request_id not in self._retried_ids
        if request is not None and can_retry and is_session_expired and self._initialize_request is not None:
            await self._retry_in_new_session(session, request)
        elif request is not None and can_retry and _is_header_mismatch(request, message):
            await self._retry_with_headers(request)
        else:
            client_messages = await self._handle_final_response(session, request_id, request, message)
        self._close_drained_sessions()
        return client_messages

    async def _handle_final_response(
        self, session: _UrlSession, request_id: str, request: JSONRPCRequest | None, response: _Response
    ) -> list[Any]:
        """Consume the responses to this module's own two requests, and pass all others on to the client."""
        if request is not None and request_id == _LIST_TOOLS_ID:
            await self._handle_tools_page(request, response)
            return []
        if request_id == _REINITIALIZE_ID:
            is_being_renewed = session is self._sessions[-1] and not self._is_session_valid
            return await self._complete_renewal(response) if is_being_renewed else []
        self._retried_ids.discard(request_id)
        if isinstance(response, JSONRPCResponse):
            self._record_header_inputs(response.result)
        return [response]

    async def _translate_error(
        self, exchange: HttpExchange, sdk_error: JSONRPCError, cause: Exception | None
    ) -> JSONRPCError:
        """Replace an error synthesized by the SDK with a transport fault. Return the server's own errors unchanged."""
        fault = classify_sdk_error(exchange, sdk_error, cause, self._credentials)
        is_initialize_rejected = _is_initialize(exchange.request) and exchange.status in (400, 404, 405)
        if is_initialize_rejected and await detect_legacy_transport(self._url, self._credentials):
            fault = build_fault_error(exchange.request.id, TransportFault.REFUSED, LEGACY_TRANSPORT_MESSAGE)
        return sdk_error if fault is None else JSONRPCError.model_validate(fault)

    async def _retry_with_headers(self, request: JSONRPCRequest) -> None:
        """Queue a call rejected for its `Mcp-Param-*` headers, and fetch the tool schemas that define them.

        This happens on a connection that has not seen `tools/list` yet, such as one opened for an undo.
        """
        self._retried_ids.add(str(request.id))
        self._calls_awaiting_schemas.append(request)
        if len(self._calls_awaiting_schemas) == 1:
            self._tool_page_count = 0
            meta = rpc.extract_sender_meta(get_object(request.params or {}, "_meta"))
            await self._send(JSONRPCRequest(**rpc.build_request(_LIST_TOOLS_ID, "tools/list", {"_meta": meta})))

    async def _handle_tools_page(self, request: JSONRPCRequest, response: _Response) -> None:
        """Record a page of `tools/list` and request the next. After the last page, retry the queued calls."""
        result = response.result if isinstance(response, JSONRPCResponse) else {}
        self._record_header_inputs(result)
        self._tool_page_count += 1
        cursor = find_next_cursor(result)
        if cursor is not None and self._tool_page_count < MAX_TOOL_PAGES:
            params = {**(request.params or {}), "cursor": cursor}
            await self._send(request.model_copy(update={"params": params}))
            return
        if cursor is not None:
            log.warning("the list of tools is too long: calls of later tools lack their headers", pages=MAX_TOOL_PAGES)
        queued, self._calls_awaiting_schemas = self._calls_awaiting_schemas, []
        for call in queued:
            await self._send(call)

    def _record_header_inputs(self, result: dict[str, Any]) -> None:
        """Record the protocol version and each tool's header parameters, if present, for `_build_headers`."""
        if isinstance(result.get("protocolVersion"), str):
            self._protocol_version = result["protocolVersion"]
        tools = result.get("tools")
        for tool in tools if isinstance(tools, list) else []:
            if isinstance(tool, dict) and isinstance(tool.get("name"), str):
                self._parameter_headers[tool["name"]] = x_mcp_header_map(tool.get("inputSchema"))

    async def _retry_in_new_session(self, session: _UrlSession, request: JSONRPCRequest) -> None:
        self._retried_ids.add(str(request.id))
        if self._is_session_valid and session is not self._sessions[-1]:  # the session was renewed for another request
            await self._send(request)
            return
        self._queued_messages.append(request)
        if self._is_session_valid:
            self._is_session_valid = False
            await self._renew_session()

    async def _renew_session(self) -> None:
        assert self._initialize_request is not None, "only a session can be forgotten"
        log.info("the server has forgotten the session, and a new one is begun")
        session = _UrlSession(self._url, self._credentials, self._incoming)
        self._sessions.append(session)
        self._close_drained_sessions()
        self._protocol_version = None
        asyncio.get_running_loop().call_later(_INITIALIZE_TIMEOUT_S, self._time_out_renewal, session)
        await self._send(self._initialize_request.model_copy(update={"id": _REINITIALIZE_ID}))

    def _time_out_renewal(self, session: _UrlSession) -> None:
        if session.open_requests.pop(_REINITIALIZE_ID) is not None:
            error = build_fault_error(_REINITIALIZE_ID, TransportFault.REFUSED, "the server does not begin a session")
            self._incoming.put_nowait(_Received(session, SessionMessage(JSONRPCError.model_validate(error))))

    async def _complete_renewal(self, response: _Response) -> list[Any]:
        """Handle the replayed `initialize`'s response: flush the queue on success, or return errors for it."""
        if isinstance(response, JSONRPCError):
            requests = [message for message in self._queued_messages if isinstance(message, JSONRPCRequest)]
            self._queued_messages = []
            self._retried_ids.clear()
            return [_build_not_sent_error(request, response) for request in requests]
        self._record_header_inputs(response.result)
        self._is_session_valid = True
        await self._send(jsonrpc_message_adapter.validate_python(_INITIALIZED_NOTIFICATION))
        while self._queued_messages:
            await self._send(self._queued_messages.pop(0))
        return []

    def _close_drained_sessions(self) -> None:
        for session in [old_session for old_session in self._sessions[:-1] if not old_session.open_requests]:
            self._sessions.remove(session)
            self._close_tasks.spawn(session.close())

    def close_input(self) -> None:
        self._is_input_closed = True
        if not self._has_open_requests:
            self._incoming.put_nowait(None)

    async def close(self) -> None:
        self._incoming.put_nowait(None)
        await asyncio.gather(*(session.close() for session in self._sessions), *self._close_tasks)


def create_url_server(
    config: ServerConfig,
    headers: Mapping[str, str],
    client_secret: str | None,
    user: str,
    forwarded_token: ForwardedToken | None,
    *,
    tag_log_messages: bool,
) -> UrlServer:
    """Create a `UrlServer` with one client's credentials. Raises EpochfenceError."""
    assert config.url is not None, "the config was checked"
    token: TokenSource = forwarded_token
    if user and forwarded_token is None:
        token = (get_stored_login(config), create_user_auth(config, client_secret))
    return UrlServer(config.url, headers, user=user, token=token, tag_log_messages=tag_log_messages)


def _is_initialize(message: Any) -> TypeGuard[JSONRPCRequest]:
    """Return whether a message starts a session. In MCP 2026-07-28, `initialize` is just an unknown method."""
    has_initialize_method = isinstance(message, JSONRPCRequest) and message.method == "initialize"
    return has_initialize_method and rpc.VERSION_KEY not in get_object(message.params or {}, "_meta")


def _is_header_mismatch(request: JSONRPCRequest, response: _Response) -> bool:
    is_mismatch = isinstance(response, JSONRPCError) and response.error.code == HEADER_MISMATCH
    return is_mismatch and request.method == "tools/call"


def _build_not_sent_error(request: JSONRPCRequest, renewal_error: JSONRPCError) -> RpcMessage:
    error = renewal_error.model_dump(mode="json", exclude_unset=True)
    if rpc.get_transport_fault(error) is TransportFault.SIGN_IN:
        return {**error, "id": request.id}
    return build_fault_error(request.id, TransportFault.REFUSED, renewal_error.error.message, renewal_error.error.code)


def _encode_line(message: Any) -> bytes:
    if isinstance(message, dict):
        return to_line(message)
    line: bytes = message.model_dump_json(by_alias=True, exclude_unset=True).encode() + b"\n"
    if len(line) > rpc.MESSAGE_MAX_BYTES and isinstance(message, _Response):
        reason = rpc.format_size_error("the answer of the server")
        return to_line(build_fault_error(message.id, TransportFault.LOST, reason))
    return line
