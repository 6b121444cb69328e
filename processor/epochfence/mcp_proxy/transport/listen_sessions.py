"""Serves HTTP clients that use MCP sessions (protocol versions up to 2025-11-25).

`listen` routes requests here. Each session pairs an SDK `StreamableHTTPServerTransport` with its own connection to the
proxy daemon, and so has its own upstream server. The SDK responds to each request on an SSE *stream*, identified by the
client's request id. Dropped and resumed streams are reported to the daemon, which needs to know whether a result
reached the model. Requires `epochfence[mcp-http]`.
"""

import asyncio
import secrets
import time
from collections import Counter, deque
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import Any, Final, NamedTuple

from pydantic import ValidationError

from epochfence.errors import EpochfenceError, extra
from epochfence.logger import Log
from epochfence.mcp_proxy.transport.client_presence import presence_notice, stream_notice
from epochfence.mcp_proxy.transport.invalid_unicode import unmasked
from epochfence.mcp_proxy.transport.listen_link import Challenge, Connect, Link, Send, User, refusal, servers_refusal
from epochfence.mcp_proxy.transport.messages import (
    INVALID_REQUEST,
    TRANSPORT_ERROR,
    Message,
    object_in,
    protocol_error,
)
from epochfence.mcp_proxy.transport.open_requests import (
    OpenRequests,
    RenamedRequest,
    names_a_request,
    progress_token_of,
    remove_request_key,
)
from epochfence.mcp_proxy.transport.token_owners import NEW_TOKEN
from epochfence.system.asyncio_compat import timeout
from epochfence.system.tasks import RunningTasks

with extra("mcp-http"):
    from mcp.server.streamable_http import EventCallback, EventMessage, EventStore, StreamableHTTPServerTransport
    from mcp.shared.inbound import MCP_PROTOCOL_VERSION_HEADER
    from mcp.shared.message import ServerMessageMetadata, SessionMessage
    from mcp_types import JSONRPCError, JSONRPCMessage, JSONRPCRequest, JSONRPCResponse, jsonrpc_message_adapter
    from starlette.requests import Request

log = Log()

SESSION_HEADER: Final = "mcp-session-id"
SESSIONS = 200
IDLE_S = 1800.0
LEFT_S = 60.0
"""The shorter idle timeout once a client has closed its stream. Many clients leave without sending DELETE."""
IDLE_KEPT = 16
"""Counts only sessions that have been idle for longer than `DISCONNECTED_TIMEOUT_S`."""
LEFT_KEPT = 4
_RECONNECT_S = 5.0
"""Time for a client to resume a dropped stream before it counts towards `MAX_DISCONNECTED_SESSIONS`."""
_SWEEP_S = 1.0
_GREETING_S = 45.0
"""Includes the time to start the daemon."""
_HEAD_S = 5.0
"""How long to hold back response headers in case the upstream server returns 401."""
_LAST_WORDS_S = 5.0
"""How long to wait for in-flight HTTP responses to finish."""
_POLL_S = 0.02
_RETRY_MS = 1_000
_STREAMS = 100
_EVENTS = 100
_EVENT_BYTES = 16 << 20
_CANCELLED = -32800
_INTERNAL = -32603
_NO_SESSION = -32001


class _Event(NamedTuple):
    """An SSE event kept for replay. `sequence` increases across all streams of the session."""

    number: int
    json: bytes
    is_answer: bool


class _Stream:
    """The most recent events of one stream. Event ids have the form `<event_id_prefix>-<sequence>`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.key = secrets.token_hex(4)
        self.events: deque[_Event] = deque(maxlen=_EVENTS)
        self.size_bytes = 0

    @property
    def is_over(self) -> bool:
        """Whether the stream contains its request's response, which is always the last event."""
        return bool(self.events) and self.events[-1].is_answer


class RecentEvents(EventStore):
    """Buffers a session's recent events, so that a client can resume a stream with `Last-Event-ID`."""

    def __init__(self) -> None:
        self._streams: dict[str, _Stream] = {}
        self._numbers = count(1)
        self._size_bytes = 0

    def forget(self, name: str) -> None:
        if (stream := self._streams.pop(name, None)) is not None:
            self._size_bytes -= stream.size_bytes

    def stream_of(self, event_id: str) -> _Stream | None:
        """Return the stream that an event id belongs to, or None if the id is malformed or the stream was evicted."""
        key, _, number = event_id.partition("-")
        is_number = number.isdecimal() and len(number) < 20
        return next((stream for stream in self._streams.values() if stream.key == key and is_number), None)

    async def store_event(self, stream_id: str, message: JSONRPCMessage | None) -> str:
        """Store an event and return its id, evicting the oldest finished streams when over the limits."""
        stream = self._streams.get(stream_id) or self._streams.setdefault(stream_id, _Stream(stream_id))
        number = next(self._numbers)
        if message is not None:
            text = message.model_dump_json(by_alias=True, exclude_unset=True).encode()
            grown_bytes = len(text)
            if len(stream.events) == _EVENTS:  # the new event pushes the oldest one out
                grown_bytes -= len(stream.events[0].json)
            stream.events.append(_Event(number, text, isinstance(message, JSONRPCResponse | JSONRPCError)))
            stream.size_bytes += grown_bytes
            self._size_bytes += grown_bytes
        while len(self._streams) > _STREAMS or self._size_bytes > _EVENT_BYTES:
            oldest = next((other for other in self._streams.values() if other.is_over and other is not stream), None)
            if oldest is None:
                break
            self.forget(oldest.name)
        return f"{stream.key}-{number}"

    async def replay_events_after(self, last_event_id: str, send_callback: EventCallback) -> str | None:
        """Replay later events, including any that arrive meanwhile. Return the stream id if it is still open."""
        stream = self.stream_of(last_event_id)
        if stream is None:
            return None
        sent_number = int(last_event_id.partition("-")[2])
        while event := next((stored for stored in stream.events if stored.number > sent_number), None):
            sent_number = event.number
            message = jsonrpc_message_adapter.validate_json(event.json, by_name=False)
            await send_callback(EventMessage(message, f"{stream.key}-{sent_number}"))
        return None if stream.is_over else stream.name


class _HttpSession:
    """Relays between one client's SDK transport and its daemon connection."""

    def __init__(self, session_id: str, user: User | None, connect: Connect) -> None:
        self._connect = connect
        self._events = RecentEvents()
        self.transport = StreamableHTTPServerTransport(session_id, event_store=self._events, retry_interval=_RETRY_MS)
        self.user = user
        self.ready = asyncio.Event()
        self.why: str | None = None
        """Set once the session has failed to start or its server has exited."""
        self.is_disconnected = True
        """Whether the client has closed its stream or has not completed the handshake."""
        self._link: Link | None = None
        self._greeting: Message = {}
        self._renewing = asyncio.Lock()
        self._open: OpenRequests[RenamedRequest] = OpenRequests()
        """In-flight requests, by server-side id.

        Ids are remapped because some clients use id 1 for every request, so a new request could otherwise receive the
        response to an earlier one.
        """
        self._answered: deque[RenamedRequest] = deque(maxlen=_STREAMS)
        """Kept so that a cancellation that crosses its response in flight can still be remapped for the fence."""
        self._request_count = 0
        self._open_connections = 0
        self._active_s = time.monotonic()
        self._first_messages: dict[str, asyncio.Future[Message]] = {}
        """For each request currently being served, a future for the server's first related message, by stream id."""
        self._turn = asyncio.Condition()
        self._readers: Counter[str] = Counter()
        """The number of HTTP connections reading each stream, by stream id."""
        self._is_away = False
        """The state last reported to the daemon."""

    @property
    def idle_s(self) -> float:
        """Seconds since the last activity, or 0 while the client is connected or has a call running."""
        is_running = self._open and time.monotonic() - self._active_s < IDLE_S
        return 0 if self._open_connections or is_running else time.monotonic() - self._active_s

    async def renew(self, user: User | None) -> bool:
        """Switch to the request's token if it has changed. Return False if its user may not use this session."""
        if user is None or self.user is None:
            return user is self.user
        async with self._renewing:
            if user.authorization == self.user.authorization:
                return True
            # Two opaque tokens cannot be matched to users, so a change between them is assumed to be a refresh.
            is_comparable = self.user.authorization is not None and (user.is_named or self.user.is_named)
            if self._link is None or (is_comparable and user.user != self.user.user):
                return False
            if self.user.authorization is not None:
                params = {"authorization": user.authorization}
                await self._link.send({"jsonrpc": "2.0", "method": NEW_TOKEN, "params": params})
            elif not await self._begin_again(user):
                return False
            self.user = user
        return True

    async def _begin_again(self, user: User) -> bool:
        """Move an anonymous session to a new daemon connection after sign-in. Return whether that succeeded.

        Some servers require a token only once a tool is called, and a daemon connection is bound to one user.
        """
        link = None
        has_moved = False
        with suppress(TimeoutError, EpochfenceError):
            async with timeout(_GREETING_S):
                while self._open:
                    await asyncio.sleep(_POLL_S)
                link = await self._connect(user)
                await link.send(self._greeting)
                answer: Message = await anext(
                    (message async for message in link.messages() if "method" not in message), {}
                )
                if "result" in answer and self.why is None and not self.transport.is_terminated:
                    await link.send({"jsonrpc": "2.0", "method": "notifications/initialized"})
                    link, self._link = self._link, link  # the old connection is closed below
                    has_moved = True
        if link is not None:
            link.close()
        return has_moved

    async def handle(self, request: Request, send: Send, body: Message, challenge: Challenge | None) -> None:
        """Handle one HTTP request, and update the client's connection state."""
        self._open_connections += 1
        send = _without_masks(send)
        try:
            await self._tell_presence()
            if self.why is not None:
                await refusal(200, TRANSPORT_ERROR, self.why, body.get("id"))(request.scope, request.receive, send)
            elif "method" in body and "id" in body:
                self.is_disconnected = body["method"] == "initialize"
                await self._answer(request, send, str(body["id"]), challenge)
            elif request.method == "GET" and "last-event-id" in request.headers:
                await self._resume(request, send)
            else:
                await self.transport.handle_request(request.scope, request.receive, send)
                # A GET returns only when its stream closes. Other messages show that the client is still there, except
                # a cancellation, which clients also send while shutting down.
                if body.get("method") != "notifications/cancelled":
                    self.is_disconnected = request.method == "GET"
        finally:
            self._open_connections -= 1
            self._active_s = time.monotonic()
            await self._tell_presence()

    async def _tell_presence(self) -> None:
        """Notify the daemon when the client drops its last connection or reconnects."""
        is_away = not self._open_connections and (self.is_disconnected or bool(self._open))
        if is_away != self._is_away and self._link is not None:
            self._is_away = is_away
            await self._link.send(presence_notice(is_away=is_away))

    @asynccontextmanager
    async def _reading(self, stream: str) -> AsyncIterator[None]:
        """Count a reader of the stream, and notify the daemon if the last one disconnects before the response."""
        self._readers[stream] += 1
        try:
            yield
        finally:
            self._readers -= Counter([stream])
            if stream not in self._readers:
                await self._tell_of_stream(stream, list(self._open), is_open=False)

    async def _tell_of_stream(self, stream: str, requests: list[RenamedRequest], *, is_open: bool) -> None:
        """Report a dropped or resumed stream to the daemon, if it belongs to one of `requests`."""
        server_ids = [request.number for request in requests if str(request.client_number) == stream]
        if server_ids and self._link is not None:
            await self._link.send(stream_notice(server_ids[-1], is_open=is_open))

    async def _answer(self, request: Request, send: Send, client_id: str, challenge: Challenge | None) -> None:
        """Serve one JSON-RPC request through the SDK transport.

        The SDK routes responses by request id, so requests with the same id are served one at a time. If
        `rewrite_challenge` is set, the response headers are delayed so that an upstream 401 can be passed on.
        """
        async with self._turn:
            await self._turn.wait_for(lambda: client_id not in self._first_messages)
            first = self._first_messages[client_id] = asyncio.get_running_loop().create_future()
        try:
            # Discard the events of any earlier request with the same id.
            self._events.forget(client_id)
            head_s = _HEAD_S if self._greeting else _GREETING_S
            sending = send if challenge is None else _held_back(request, send, first, challenge, head_s)
            async with self._reading(client_id):
                await self.transport.handle_request(request.scope, request.receive, sending)
        finally:
            del self._first_messages[client_id]
            async with self._turn:
                self._turn.notify_all()

    async def _resume(self, request: Request, send: Send) -> None:
        """Serve a GET with `Last-Event-ID`: replay the missed events, then continue streaming."""
        stream = self._events.stream_of(request.headers["last-event-id"])
        if stream is None:
            gone = refusal(400, INVALID_REQUEST, "the stream of this Last-Event-ID is not kept any more")
            await gone(request.scope, request.receive, send)
            return
        # The old connection may be half-open, in which case it would keep consuming the stream's events.
        self.transport.close_sse_stream(stream.name)
        with suppress(TimeoutError):
            async with timeout(_LAST_WORDS_S), self._turn:
                await self._turn.wait_for(lambda: stream.name not in self._first_messages)
        # Strip the version header. With it, the SDK sends an empty event after the replay and loses any event that
        # arrives in between.
        headers = [header for header in request.scope["headers"] if header[0] != MCP_PROTOCOL_VERSION_HEADER.encode()]
        async with self._reading(stream.name):
            await self._tell_of_stream(stream.name, [*self._answered, *self._open], is_open=True)
            await self.transport.handle_request({**request.scope, "headers": headers}, request.receive, send)
        self.is_disconnected = not stream.is_over

    async def run(self) -> None:
        """Relay messages in both directions until either side closes."""
        self._link = await self._connect(self.user)
        try:
            async with self.transport.connect() as (incoming, outgoing):
                self.ready.set()
                relays = [
                    asyncio.create_task(self._relay_to_server(incoming, outgoing)),
                    asyncio.create_task(self._relay_to_client(outgoing)),
                ]
                try:
                    await asyncio.wait(relays, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    for relay in relays:
                        relay.cancel()
                await self.transport.terminate()
        finally:
            self._link.close()

    async def _relay_to_server(self, incoming: Any, outgoing: Any) -> None:
        """Forward the client's messages, remapping the ids in requests and cancellations."""
        async for received in incoming:
            if not isinstance(received, SessionMessage):
                continue
            message = received.message.model_dump(mode="json", by_alias=True, exclude_unset=True)
            cancelled = None
            if isinstance(received.message, JSONRPCRequest):
                message = self._open_request(message)
            elif message.get("method") == "notifications/cancelled":
                params = object_in(message, "params")
                cancelled = self._pop_request(params.get("requestId"))
                newest_first = [cancelled] if cancelled else list(reversed(self._answered))
                for request in newest_first:
                    if request.client_number == params.get("requestId"):
                        params["requestId"] = request.number
                        break
            assert self._link is not None, "the session runs"
            await self._link.send(message)
            # Only a response closes a request's stream, so synthesize one.
            if cancelled is not None:
                await outgoing.send(_error(cancelled.client_number, _CANCELLED, "the request was cancelled"))

    def _open_request(self, request: Message) -> Message:
        """Track a client request under a new id, and return the message to send upstream."""
        self._pop_request(request["id"])
        self._request_count += 1
        token = progress_token_of(request)
        opened = RenamedRequest(
            number=f"http-{self._request_count}",
            method=request["method"],
            progress_token=token,
            client_number=request["id"],
            client_token=token,
        )
        self._open.add(opened)
        if opened.method == "initialize":
            self._greeting = opened.for_server(request)
        return opened.for_server(request)

    def _pop_request(self, client_number: object) -> RenamedRequest | None:
        for request in self._open:
            if request.client_number == client_number:
                return self._open.pop(request.number)
        return None

    async def _relay_to_client(self, outgoing: Any) -> None:
        """Forward the server's messages until it exits, then fail all pending requests."""
        link = None
        # `_reconnect_as` replaces the connection when the client signs in.
        while link is not self._link:
            link = self._link
            assert link is not None, "the session runs"
            await self._read(link, outgoing)
        assert link is not None
        self.why = link.why
        with suppress(TimeoutError):
            async with timeout(_LAST_WORDS_S):
                # Repeat, because some requests may still be inside the SDK and not yet registered.
                while self._first_messages:
                    for request in self._open.pop_all():
                        await outgoing.send(_error(request.client_number, TRANSPORT_ERROR, link.why))
                    await asyncio.sleep(_POLL_S)

    async def _read(self, link: Link, outgoing: Any) -> None:
        """Forward each message from one daemon connection on the stream of its related request."""
        async for message in link.messages():
            request = self._request_of(message)
            remove_request_key(message)
            if request is None:
                # Drop unmatched responses: the client has cancelled the request or reused its id.
                if "method" in message:
                    await self._pass_on(message, None, outgoing)
                continue
            if "method" not in message:
                self._open.pop(request.number)
                self._answered.append(request)
            message = request.for_client(message)
            self._active_s = time.monotonic()
            first = self._first_messages.get(str(request.client_number))
            if first is not None and not first.done():
                first.set_result(message)
            await self._pass_on(message, request.client_number, outgoing)
            if request.method == "initialize" and "error" in message:
                link.why = "the server has refused the session"
                return

    async def _pass_on(self, message: Message, client_number: Any, outgoing: Any) -> None:
        """Validate a message and hand it to the SDK, on the stream of `client_request_id` unless that is None."""
        try:
            parsed = jsonrpc_message_adapter.validate_python(message, by_name=False)
        except ValidationError:
            # Omit the content, which could be anything: many servers write their logs to stdout.
            log.warning("the server said something that is no message", is_answer="method" not in message)
            if "method" not in message:
                await outgoing.send(_error(client_number, _INTERNAL, "the server's answer is no message"))
            return
        await outgoing.send(SessionMessage(parsed, ServerMessageMetadata(related_request_id=client_number)))

    def _request_of(self, message: Message) -> RenamedRequest | None:
        """Choose the request whose stream should carry a server message.

        Most messages do not identify a request, and the client may have no standalone GET stream. Server-initiated
        requests and log messages therefore use the newest request's stream.
        """
        if names_a_request(message):
            return self._open.about(message)
        connected = [request for request in self._open if str(request.client_number) in self._first_messages]
        candidates = connected or list(self._open)
        is_about_a_request = "id" in message or message["method"] == "notifications/message"
        return candidates[-1] if candidates and (is_about_a_request or len(self._open) == 1) else None


def _error(request_id: Any, code: int, message: str) -> SessionMessage:
    return SessionMessage(jsonrpc_message_adapter.validate_python(protocol_error(request_id, code, message)))


def _without_masks(send: Send) -> Send:
    """Wrap an ASGI `send` to restore the lone surrogates that were masked for the SDK (see `invalid_unicode`)."""

    async def send_unmasked(part: Any) -> None:
        if part["type"] == "http.response.body" and part.get("more_body"):
            part = part | {"body": unmasked(part.get("body", b""))}
        await send(part)

    return send_unmasked


def _held_back(
    request: Request, send: Send, first: "asyncio.Future[Message]", challenge: Challenge, head_s: float
) -> Send:
    """Wrap an ASGI `send` so that an upstream HTTP error, such as a 401, can replace the SDK's 200 response.

    The SDK starts its response before the request goes upstream. Hold back the headers until `first_message` arrives,
    for up to `max_delay_s`.
    """
    is_replaced = False

    async def held(part: Any) -> None:
        nonlocal is_replaced
        if part["type"] == "http.response.start" and part["status"] == 200:
            await asyncio.wait([first], timeout=head_s)
            if first.done() and (refused := servers_refusal(first.result(), challenge)) is not None:
                is_replaced = True
                await refused(request.scope, request.receive, send)
        if not is_replaced:
            await send(part)

    return held


class Sessions:
    """Creates, looks up and expires the sessions of one listener."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._sessions: dict[str, _HttpSession] = {}
        self._running = RunningTasks()
        self._sweeping: asyncio.Task[None] | None = None

    async def handle(
        self, request: Request, send: Send, body: Message, user: User | None, challenge: Challenge | None
    ) -> None:
        """Route an HTTP request to its session. `body` is the parsed message, or empty if there is none."""
        if session_id := request.headers.get(SESSION_HEADER):
            session = self._sessions.get(session_id)
            # The session is authenticated, but this request has no token.
            if session and session.user and session.user.authorization and user and not user.authorization:
                unsigned = refusal(401, TRANSPORT_ERROR, "this session needs its token", body.get("id"))
                unsigned.headers["WWW-Authenticate"] = challenge("") if challenge else "Bearer"
                await unsigned(request.scope, request.receive, send)
                return
            if session is None or not await session.renew(user):
                await refusal(404, _NO_SESSION, "Session not found")(request.scope, request.receive, send)
                return
        elif body.get("method") != "initialize":
            # Each session starts a server, so create one only for `initialize`.
            status = 400 if request.method == "POST" else 405
            refused = refusal(status, INVALID_REQUEST, "a session begins with initialize", body.get("id"))
            if status == 405:
                refused.headers["Allow"] = "POST"
            await refused(request.scope, request.receive, send)
            return
        elif len(self._sessions) >= SESSIONS:
            full = refusal(503, _INTERNAL, "too many sessions are open", body.get("id"))
            await full(request.scope, request.receive, send)
            return
        else:
            session = self._begin(user)
        await session.ready.wait()
        await session.handle(request, send, body, challenge)

    def _begin(self, user: User | None) -> _HttpSession:
        """Create a session and run it in the background. Its `ready` event is set once it has started or failed."""
        session_id = secrets.token_hex(16)
        session = self._sessions[session_id] = _HttpSession(session_id, user, self._connect)

        async def run() -> None:
            try:
                await session.run()
            except EpochfenceError as error:
                session.why = str(error)
                log.warning("a client was not served", why=session.why)
            finally:
                session.ready.set()
                del self._sessions[session_id]

        self._running.spawn(run())
        if self._sweeping is None or self._sweeping.done():
            self._sweeping = asyncio.create_task(self._sweep())
        return session

    async def _sweep(self) -> None:
        """Periodically terminate expired and surplus sessions, stopping their servers. Returning clients get a 404."""
        while self._sessions:
            await asyncio.sleep(_SWEEP_S)
            ready = (session for session in self._sessions.values() if session.ready.is_set())
            newest_first = sorted(ready, key=lambda session: session.idle_s)
            left = [session for session in newest_first if session.is_disconnected and session.idle_s > _RECONNECT_S]
            silent = [session for session in newest_first if not session.is_disconnected and session.idle_s > LEFT_S]
            too_old = [
                session for session in newest_first if session.idle_s > (LEFT_S if session.is_disconnected else IDLE_S)
            ]
            for session in {*left[LEFT_KEPT:], *silent[IDLE_KEPT:], *too_old}:
                await session.transport.terminate()

    def close(self) -> None:
        for task in self._running:
            task.cancel()
        if self._sweeping is not None:
            self._sweeping.cancel()
