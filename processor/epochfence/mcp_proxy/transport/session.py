"""Routes JSON-RPC messages between one MCP client and its upstream server.

The daemon creates a `Session` per client. Calls to fenced tools are diverted to a `SessionFence`, which logs each call,
sends it with `Session.request`, and decides what the client receives. Everything else passes through.

A fenced call can stay open at the server after the client has its response. If `book_room` times out, the client gets
an error at once, while the fence waits for the late result in order to undo the booking. So the session tracks
responses owed to the client (`_handlers`) separately from those owed by the server (`_sent_requests`).

MCP 2026-07-28 is *sessionless*: it has no `initialize`, and each request describes its sender in `_meta`. It also lets
a server respond with a *task*, a handle to a long-running call that is polled with `tasks/get`.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.transport.client_presence import ONE_TURN_S, PRESENCE_NOTICE, STREAM_NOTICE, Presence
from epochfence.mcp_proxy.transport.messages import (
    INVALID_REQUEST,
    METHOD_NOT_FOUND,
    OURSELVES,
    OWN_ID,
    PARSE_ERROR,
    SENDER_KEYS,
    TRANSPORT_ERROR,
    VERSION_KEY,
    LongLine,
    Message,
    RealServer,
    ServerAnswer,
    TransportFault,
    fault_of,
    id_text,
    is_id,
    message_in,
    object_in,
    parse_line,
    protocol_error,
    sender_in,
    to_line,
)
from epochfence.mcp_proxy.transport.open_requests import OpenRequest, OpenRequests, progress_token_of
from epochfence.mcp_proxy.transport.tool_hints import MAX_TOOL_PAGES, ListedTool, tool_of
from epochfence.system.asyncio_compat import timeout
from epochfence.system.tasks import RunningTasks

PERSON_S = 1_800
"""How long a user has to respond when the server requests input. The call's deadline is paused meanwhile."""
_DISCOVER_S = 15.0
_ABOUT_A_TASK = ("tasks/get", "tasks/cancel")
_ABOUT_TOOLS = ("tools/call", "tools/list")
_FREE_TASKS = 1_000
_OPEN_REQUESTS = 10_000
"""Beyond this limit, the oldest pass-through or cancelled request is evicted."""


class ServerGoneError(Exception):
    """The upstream server has exited. The outcome of its running calls is unknown."""


class SignInNeededError(EpochfenceError):
    """The server rejected a request from the proxy for lack of a valid token. The message says who must sign in."""


class Account(NamedTuple):
    """Identifies a client's backend account by digests of its environment and credentials (see `fence.accounts`)."""

    name: str = ""
    """Digest of the identifying values, or empty if there are none. Different names mean different accounts."""
    environment: str = ""
    """Digest of every value that might matter. Equal digests mean the same account."""
    lasting: str = ""
    """Like `name`, but unaffected by token rotation. Equal digests may mean the same account."""
    process: str = ""
    """Digest of all variables, set only if the account is inferred from variable names. Never stored."""
    released: str | None = None
    """The `environment` that releases up to 0.4.0 stored for this client."""

    def owns(self, environment: str) -> bool:
        """Return whether a call stored with this `environment` digest belongs to this account."""
        return environment in (self.environment, self.released)


@dataclass(eq=False, kw_only=True)
class SentRequest(OpenRequest):
    """A request sent to the server. `response_future` is None if the response passes through to the client."""

    tool: str = ""
    sent_s: float = 0.0
    answer: "asyncio.Future[ServerAnswer] | None" = None
    hides_progress: bool = False
    """Set once the client has stopped waiting. Some clients disconnect on progress for a completed request."""
    may_stay_unanswered: bool = False
    """Set once a cancellation is sent. The server may then never respond, and the client may reuse the id."""


class SessionFence:
    """The hooks a session calls for fenced tools. This base class fences nothing, so every message passes through."""

    def is_fenced(self, session: "Session", tool: str) -> bool:
        """Return whether calls to this tool go to `call` instead of directly to the server."""
        return False

    async def call(self, session: "Session", request: Message, line: bytes) -> bytes | None:
        """Run a fenced call. Return the response line for the client, or None to send nothing."""
        raise NotImplementedError

    def cancel(self, session: "Session", request_id: object, cancellation: Message | None) -> None:
        """Handle a cancellation, which may arrive after the response. `cancellation` is None if the client left."""

    def note_reading(self, session: "Session", request_id: object, *, reads: bool) -> None:
        """Record that a request's response stream was dropped or resumed, possibly after the response was sent."""

    def add_notes(self, session: "Session", request_id: object, line: bytes) -> bytes:
        """Append notices to a tool response about earlier calls whose outcomes the model has not seen."""
        return line

    async def earlier_task(self, session: "Session", task_id: str) -> "FencedTask | None":
        """Look up a task missing from `Session.tasks`, e.g. after a daemon restart. Return None if it is not fenced.

        Raises EpochfenceError, TimeoutError or ServerGoneError if that cannot be determined.
        """
        return None


class FencedTask(Protocol):
    """An MCP task that belongs to a fenced call."""

    @property
    def give_up(self) -> Callable[[], None]:
        """The callback that handles the client's `tasks/cancel`."""

    async def for_client(self) -> Message:
        """Return the result for the client's `tasks/get`."""


class FollowedTask(FencedTask, Protocol):
    """A fenced task that this daemon polls. `finished` is set when polling stops."""

    ended: asyncio.Event

    def hides(self, notification: Message) -> bool:
        """Handle a server notification about the task. Return True to withhold it from the client."""


PassThrough = SessionFence


class _ServerQuestions:
    """The ids of pending server-to-client requests, such as prompts for user input.

    Entries expire, because some servers abandon a request silently and some clients never respond.
    """

    def __init__(self) -> None:
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._is_closed = False

    def __bool__(self) -> bool:
        return bool(self._timers)

    def add(self, request_id: object) -> None:
        self.remove(request_id)
        if not self._is_closed:
            self._timers[id_text(request_id)] = asyncio.get_running_loop().call_later(PERSON_S, self.remove, request_id)

    def remove(self, request_id: object) -> None:
        timer = self._timers.pop(id_text(request_id), None)
        if timer is not None:
            timer.cancel()

    def close(self) -> None:
        """Drop all entries and ignore new ones, since the client can no longer respond."""
        self._is_closed = True
        for request_id in list(self._timers):
            self.remove(request_id)


def with_state(notification: Message, state: Message) -> Message:
    """Copy a task notification, replacing its task state but keeping its `_meta`."""
    meta = object_in(object_in(notification, "params"), "_meta")
    params = {name: value for name, value in state.items() if name != "resultType"}
    if meta:
        params["_meta"] = meta
    return notification | {"params": params}


class Session:
    """The connection between one client and its upstream server.

    `write_to_client` is None for a session that the proxy opens for itself, for example to run undos.
    """

    def __init__(
        self, server: RealServer, fence: SessionFence, to_client: Callable[[bytes], Awaitable[None]] | None
    ) -> None:
        self._server = server
        self._fence = fence
        self._to_client = to_client
        self._sent: OpenRequests[SentRequest] = OpenRequests()
        """Requests awaiting the server's response. Of the pass-through requests, only `_TOOL_METHODS` are tracked."""
        self._answering: dict[object, asyncio.Task[None]] = {}
        """The asyncio task handling each client request that was diverted to the fence, by request id."""
        self._questions = _ServerQuestions()
        self._own_requests = 0
        self._background = RunningTasks()
        self.last_call_s = 0.0
        """Event loop time of the client's most recent fenced call."""
        self._last_call_end_s = 0.0
        self.began_s = asyncio.get_running_loop().time()
        self.first_request: object = None
        """The id of the client's `initialize` or `server/discover`. Cleared by any output from the server."""
        self.presence = Presence()
        self.is_alive = True
        """False once the server has exited."""
        self.is_over_http = False
        self.account = Account()
        self.initialize: Message | None = None
        self.sender_meta: dict[str, Any] = {}
        """The sender fields in `_meta` of the client's latest request. Empty unless the client is sessionless."""
        self.tools: dict[str, ListedTool] = {}
        """The tools seen in `tools/list` responses, by name."""
        self.tasks: dict[str, FollowedTask] = {}
        """MCP tasks of fenced calls, by id. Shared among an account's sessions, because a task can outlive one."""
        self.own_tasks: set[FollowedTask] = set()
        """The MCP tasks still running on this session's server."""
        self._free_tasks: deque[str] = deque(maxlen=_FREE_TASKS)
        """Recent tasks whose requests bypass the fence. Needed because a new server may reuse a fenced task's id."""
        self.on_progress: dict[object, Callable[[Message], None]] = {}
        """Progress callbacks of fenced calls, by progress token."""
        self.on_tools: Callable[[dict[str, ListedTool]], None] = lambda _: None
        """Called with `tools` when the client receives the last page of `tools/list`."""
        self.on_unfenced_answer: Callable[[str, float, ServerAnswer], None] = lambda *_: None
        """Called with the tool name, duration in seconds and response of each pass-through call."""
        self.warn: Callable[[str], None] = lambda _: None
        """Shows the user a warning, e.g. that a call may take effect twice."""

    @property
    def has_client(self) -> bool:
        """Whether a client is attached and the server is still running."""
        return self.is_alive and self._to_client is not None

    @property
    def is_disconnected(self) -> bool:
        """Whether the client has disconnected or appears to have. It may return in a new session."""
        return not self.has_client or self.presence.is_away

    @property
    def running_tools(self) -> list[str]:
        """The tool names of fenced calls still awaiting the server's response."""
        return sorted({sent.tool for sent in self._sent if sent.answer is not None and sent.tool})

    @property
    def idle_s(self) -> float:
        """Seconds since the client's last tool call completed, or 0 while one is open."""
        if self._open_calls():
            return 0
        return asyncio.get_running_loop().time() - self._last_call_end_s

    def _open_calls(self) -> list[object]:
        """Return the ids of all calls the client is waiting for, fenced or not."""
        passed = [sent.number for sent in self._sent if sent.answer is None and sent.method == "tools/call"]
        return [*self._answering, *passed]

    def _note_call_end(self) -> None:
        self._last_call_end_s = asyncio.get_running_loop().time()

    @property
    def has_many_clients(self) -> bool:
        """Whether several clients may share this session, as sessionless HTTP clients do."""
        return self.is_over_http and bool(self.sender_meta)

    @property
    def asks_client(self) -> bool:
        """Whether the server is waiting for input from the client, its model or its user."""
        return bool(self._questions)

    # ---- from the client ------------------------------------------------------------------------------------------

    async def from_client(self, line: bytes) -> None:
        """Route a line from the client to the server or the fence."""
        try:
            parsed = parse_line(line)
        except RecursionError:
            # The line could hide a fenced call, so it must not reach the server.
            await self.say(to_line(protocol_error(None, PARSE_ERROR, "the message is nested too deep")))
            return
        except ValueError:
            # Let the server report the syntax error.
            parsed = None
        if isinstance(parsed, list):
            await self._from_batch(parsed, line)
        elif isinstance(parsed, dict) and parsed.get("method") in (STREAM_NOTICE, PRESENCE_NOTICE):
            self._take_notice(parsed)
        elif isinstance(parsed, dict) and self._is_for_fence(parsed):
            await self._give_to_fence(parsed, line)
        else:
            await self.pass_on(parsed, line)

    def _take_notice(self, notice: Message) -> None:
        """Apply an internal notification from the HTTP listener about the client's connections."""
        params = object_in(notice, "params")
        if notice["method"] == PRESENCE_NOTICE:
            self.presence.is_away = params.get("is_away") is True
            return
        request_id = params.get("requestId")
        reads = params.get("is_open") is True
        self.presence.note_reading(request_id, reads=reads)
        self._fence.note_reading(self, request_id, reads=reads)

    async def _from_batch(self, batch: list[Any], line: bytes) -> None:
        """Split a batch (protocol 2025-03-26), so that its fenced calls go to the fence."""
        for_fence = []
        for_server = []
        for message in batch:
            if isinstance(message, dict) and self._is_for_fence(message):
                for_fence.append(message)
            else:
                self._note_passing(message)
                for_server.append(message)
        if not for_fence:
            await self._server.send(line)
        elif for_server:
            await self._server.send(to_line(for_server))
        for message in for_fence:
            await self._give_to_fence(message, to_line(message))

    async def refuse(self, line: LongLine) -> None:
        back, onward = line.errors("client")
        if back is not None:
            await self.say(back)
        if onward is not None:
            await self.from_client(onward)

    def _is_for_fence(self, message: Message) -> bool:
        """Return whether a client message is a fenced call, refers to one, or reuses the id of one."""
        method = message.get("method")
        params = object_in(message, "params")
        if method == "notifications/cancelled":
            return self._is_fenced_id(params.get("requestId"))
        # Skip notifications and responses. A response's id was chosen by the server and may equal a fenced call's.
        if method is None or "id" not in message:
            return False
        name = params.get("name")
        if method == "tools/call" and isinstance(name, str) and self._fence.is_fenced(self, name):
            return True
        if method in _ABOUT_A_TASK and self._may_be_fenced(params):
            return True
        return self._is_fenced_id(message["id"])

    def _is_fenced_id(self, request_id: object) -> bool:
        """Return whether a response with this id is pending from the fence, or from the server to the fence."""
        sent = self._sent.get(request_id)
        if sent is None:
            return is_id(request_id) and request_id in self._answering
        return sent.answer is not None and not sent.may_stay_unanswered

    def _may_be_fenced(self, about_a_task: Message) -> bool:
        """Return whether `params["taskId"]` may belong to a fenced call. Only MCP 2026-07-28 tasks can."""
        task_id = about_a_task.get("taskId")
        if task_id is None or str(task_id) in self._free_tasks:
            return False
        names_its_version = VERSION_KEY in object_in(about_a_task, "_meta")
        return self.initialize is None or bool(self.sender_meta) or names_its_version or str(task_id) in self.tasks

    async def pass_on(self, message: object, line: bytes) -> None:
        """Forward a client message unchanged. The response passes through to the client."""
        self._note_passing(message)
        await self._server.send(line)

    def _note_passing(self, message: object) -> None:
        """Update the session's state for a client message that is about to be forwarded."""
        if not isinstance(message, dict):
            return
        self._note_protocol(message)
        method = message.get("method")
        params = object_in(message, "params")
        if method is None:
            self._questions.remove(message.get("id"))
        elif method == "notifications/cancelled":
            self._note_cancellation(params.get("requestId"), message)
        elif is_id(message.get("id")):
            self._forget(message["id"])
            if method in ("initialize", "server/discover"):
                self.first_request = message["id"]
            if method in _ABOUT_TOOLS:
                now_s = asyncio.get_running_loop().time()
                self._enter(
                    SentRequest(number=message["id"], method=method, tool=str(params.get("name")), sent_s=now_s)
                )

    def _note_cancellation(self, request_id: object, cancellation: Message) -> None:
        """Stop tracking a pass-through request that the client cancelled.

        If the response was already sent, the two crossed in flight. Notify the fence, because the model never saw any
        notices attached to that response.
        """
        sent = self._sent.get(request_id)
        if sent is None and is_id(request_id):
            self._fence.cancel(self, request_id, cancellation)
        elif sent is not None and sent.answer is None:
            self._sent.pop(request_id)
            self._note_call_end()

    def _note_protocol(self, message: Message) -> None:
        """Record the client's protocol version, so that the proxy's own requests can use the same one."""
        params = object_in(message, "params")
        meta = object_in(params, "_meta")
        if VERSION_KEY in meta:
            self.sender_meta = sender_in(meta)
        elif message.get("method") == "initialize":  # many clients try 2026-07-28 first, and fall back to this
            self.initialize = params
            self.sender_meta = {}

    async def _give_to_fence(self, message: Message, line: bytes) -> None:
        """Hand a tool call, task request or cancellation to the fence.

        The fence decides whether to forward a cancellation, because an undo needs the server's late result.
        """
        self._note_protocol(message)
        if message["method"] == "notifications/cancelled":
            self._fence.cancel(self, message["params"]["requestId"], message)
            return
        request_id = message["id"]
        if not is_id(request_id) or request_id in self._answering:
            # Respond with a null id. Otherwise the client would think that the running call with this id failed.
            await self._refuse_id(None)
        elif self._is_fenced_id(request_id):
            # The server's response would be mistaken for the late result of the fenced call with the same id.
            await self._refuse_id(request_id)
        elif message["method"] in _ABOUT_A_TASK:
            self._answering[request_id] = asyncio.create_task(self._answer_for_task(message, line))
        else:
            self.last_call_s = asyncio.get_running_loop().time()
            self._answering[request_id] = asyncio.create_task(self._answer_call(message, line))
            # Let the fence register the call before the next line, which may cancel it.
            await asyncio.sleep(0)

    async def _refuse_id(self, request_id: object) -> None:
        """Send the client an error for an invalid or duplicate request id."""
        why = "a request needs an id that no other request has"
        await self.say(to_line(protocol_error(request_id, INVALID_REQUEST, why)))

    async def _answer_for_task(self, request: Message, line: bytes) -> None:
        """Respond to `tasks/get` or `tasks/cancel`, or forward the request if the task is not fenced."""
        request_id = request["id"]
        task_id = str(object_in(request, "params").get("taskId"))
        try:
            task = self.tasks.get(task_id) or await self._fence.earlier_task(self, task_id)
            if task is None:
                await self._server.send(line)
                return
            if request["method"] == "tasks/cancel":
                task.give_up()
                result = {"resultType": "complete"}
            else:
                result = await task.for_client()
            await self.say(to_line({"jsonrpc": "2.0", "id": request_id, "result": result}))
        except (EpochfenceError, TimeoutError, ServerGoneError):
            await self.say(to_line(protocol_error(request_id, TRANSPORT_ERROR, "the fence does not answer: ask again")))
        finally:
            del self._answering[request_id]

    async def _answer_call(self, request: Message, line: bytes) -> None:
        """Run a call through the fence and respond to the client. The tool may still be running afterwards."""
        request_id = request["id"]
        try:
            answer = await self._fence.call(self, request, line)
            sent = self._sent.get(request_id)
            if sent is not None and sent.answer is not None:
                sent.hides_progress = True
            if answer is not None:
                await self.say(self._fence.add_notes(self, request_id, answer))
        finally:
            del self._answering[request_id]
            self._note_call_end()

    @property
    def running(self) -> list["asyncio.Task[None]"]:
        return list(self._answering.values())

    def cancel_all(self) -> None:
        """Cancel all open calls and active tasks, because the client has left."""
        for request_id in self._open_calls():
            self._fence.cancel(self, request_id, None)
        for task in self.own_tasks:
            task.give_up()

    async def say(self, line: bytes) -> None:
        if self._to_client is not None:
            await self._to_client(line)

    def say_soon(self, line: bytes) -> None:
        self._background.spawn(self.say(line))

    def forget_client(self) -> None:
        self._to_client = None

    # ---- from the server ------------------------------------------------------------------------------------------

    async def relay(self) -> None:
        """Route the server's output to the client or to waiting `request` callers, until the server exits."""
        try:
            async for line in self._server.lines():
                self.first_request = None
                for_client = self._take_from_server(line)
                if for_client is not None:
                    await self.say(for_client)
        finally:
            self.is_alive = False
            for sent in list(self._sent):
                self._forget(sent.number)
            self._questions.close()

    def _take_from_server(self, line: bytes) -> bytes | None:
        """Process a line from the server. Return the line to send to the client, if any."""
        # Fast path: with nothing to track, forward the line without parsing it.
        may_matter = self._sent or self._questions or self._to_client is None or b'"taskId"' in line
        message = message_in(line) if may_matter else None
        if message is None:
            return line
        if message.get("method") is None:
            return self._take_answer(ServerAnswer(message, line))
        if message.get("id") is not None:
            self._take_question(message)
            return line
        return self._take_notification(message, line)

    def _take_answer(self, answer: ServerAnswer) -> bytes | None:
        """Complete the matching request. Return the line for the client, or None if the response is for the proxy."""
        sent = self._sent.pop(answer.message.get("id"))
        if answer.result.get("resultType") == "task":
            self.note_task(str(answer.result.get("taskId")), is_free=sent is None or sent.answer is None)
        if sent is None:
            return answer.line
        if sent.method == "tools/list" and isinstance(listed := answer.result.get("tools"), list):
            self.tools |= {str(tool.get("name")): tool_of(tool) for tool in listed if isinstance(tool, dict)}
            if sent.answer is None and not answer.result.get("nextCursor"):
                self.on_tools(self.tools)
        if sent.answer is not None:
            if not sent.answer.done():
                sent.answer.set_result(answer)
            return None
        if sent.method != "tools/call":
            return answer.line
        self._note_call_end()
        self.on_unfenced_answer(sent.tool, asyncio.get_running_loop().time() - sent.sent_s, answer)
        return self._fence.add_notes(self, sent.number, answer.line)

    def _take_question(self, question: Message) -> None:
        """Track a server-to-client request, or respond on the client's behalf if none is attached."""
        request_id = question["id"]
        if self._to_client is not None:
            self._questions.add(request_id)
        elif question["method"] == "ping":
            self._background.spawn(self._server.send(to_line({"jsonrpc": "2.0", "id": request_id, "result": {}})))
        else:
            self._background.spawn(
                self._server.send(to_line(protocol_error(request_id, METHOD_NOT_FOUND, "the client has gone")))
            )

    def _take_notification(self, notification: Message, line: bytes) -> bytes | None:
        """Process a server notification. Return its line, or None to withhold it from the client."""
        method = notification["method"]
        params = object_in(notification, "params")
        if method == "notifications/cancelled":
            self._questions.remove(params.get("requestId"))
        elif method == "notifications/progress" and is_id(token := params.get("progressToken")):
            if token in self.on_progress:
                self.on_progress[token](notification)
            sent = self._sent.about(notification)
            if str(token).startswith(OWN_ID) or (sent is not None and sent.hides_progress):
                return None
        elif method == "notifications/tasks" and self._may_be_fenced(params):
            task = self.tasks.get(str(params["taskId"]))
            if task is not None and task.hides(notification):
                return None
            if task is None and params.get("status") == "completed":
                self._background.spawn(self._announce_earlier_task(notification))
                return None
        return line

    def note_task(self, task_id: str, *, is_free: bool) -> None:
        """Set whether the client's requests about a task pass through to the server or go to the fence."""
        if is_free:
            self._free_tasks.append(task_id)
        elif task_id in self._free_tasks:
            self._free_tasks.remove(task_id)

    async def _announce_earlier_task(self, notification: Message) -> None:
        """Forward a task's completion, substituting the fence's outcome if the task belongs to a fenced call.

        If the lookup fails, drop the notification. The client can still poll.
        """
        with suppress(EpochfenceError, TimeoutError, ServerGoneError):
            task = await self._fence.earlier_task(self, str(notification["params"]["taskId"]))
            if task is not None:
                notification = with_state(notification, await task.for_client())
            await self.say(to_line(notification))

    # ---- request tracking --------------------------------------------------------------------------------------------

    def _enter(self, request: SentRequest) -> None:
        self._forget(request.number)
        self._sent.add(request)
        if len(self._sent) > _OPEN_REQUESTS:
            unawaited = (sent.number for sent in self._sent if sent.answer is None or sent.may_stay_unanswered)
            self._forget(next(unawaited, None))

    def _forget(self, request_id: object) -> None:
        """Stop tracking a request. A caller waiting in `request` gets ServerGoneError."""
        sent = self._sent.pop(request_id)
        if sent is not None and sent.answer is not None and not sent.answer.done():
            sent.answer.set_exception(ServerGoneError())

    # ---- requests sent by the proxy ----------------------------------------------------------------------------------

    async def request(self, message: Message, line: bytes | None = None) -> ServerAnswer:
        """Send a request to the server and return its response. Raises ServerGoneError if the server exits first."""
        if not self.is_alive:
            raise ServerGoneError
        answer: asyncio.Future[ServerAnswer] = asyncio.get_running_loop().create_future()
        token = progress_token_of(message)
        tool = object_in(message, "params").get("name", "")
        self._enter(
            SentRequest(number=message["id"], method=message["method"], tool=tool, progress_token=token, answer=answer)
        )
        await self._server.send(line or to_line(message))
        return await answer

    def send_cancellation(self, cancellation: Message) -> None:
        """Forward the cancellation of a call sent with `request`. Most servers then never respond to the call."""
        sent = self._sent.get(cancellation["params"]["requestId"])
        if sent is not None:
            sent.may_stay_unanswered = True
            self._background.spawn(self._server.send(to_line(cancellation)))

    async def list_tools(self) -> None:
        """Fetch every page of `tools/list` into `tools`.

        Raises ServerGoneError, or EpochfenceError on an error response or too many pages. Pages already fetched are
        kept.
        """
        params: dict[str, Any] = {}
        for _ in range(MAX_TOOL_PAGES):
            answer = await self.ask("tools/list", params)
            if "error" in answer.message:
                why = object_in(answer.message, "error").get("message")
                raise EpochfenceError(f"the server does not list its tools: {why}")
            if not answer.result.get("nextCursor"):
                return
            params = {"cursor": answer.result["nextCursor"]}
        raise EpochfenceError(
            f"the server's list of tools has not ended after {MAX_TOOL_PAGES} pages, so some tools are not known. "
            "Let the server offer fewer tools, or write the config by hand"
        )

    async def call_tool(self, name: str, arguments: dict[str, Any]) -> ServerAnswer:
        """Call a tool on the proxy's own behalf, to read data or undo a call."""
        return await self.ask("tools/call", {"name": name, "arguments": arguments})

    async def ask(self, method: str, params: dict[str, Any]) -> ServerAnswer:
        """Send a request that originates in the proxy. Raises SignInNeededError or ServerGoneError."""
        self._own_requests += 1
        if self.sender_meta:
            params = params | {"_meta": self.sender_meta}
        request_id = f"{OWN_ID}{self._own_requests}"
        answer = await self.request({"jsonrpc": "2.0", "id": request_id, "method": method, "params": params})
        if fault_of(answer.message) is TransportFault.SIGN_IN:
            raise SignInNeededError(answer.message["error"].get("message"))
        return answer

    async def greet(self, like: "Session | None") -> None:
        """Initialize a clientless session, using the protocol version of `previous_session` if given.

        Raises SignInNeededError, ServerGoneError, or EpochfenceError if the server rejects the handshake.
        """
        if like is not None and like.sender_meta:
            self.sender_meta = like.sender_meta
            return
        version = "2025-06-18"
        if like is not None and like.initialize:
            version = like.initialize.get("protocolVersion", version)
        params = {"protocolVersion": version, "capabilities": {}, "clientInfo": OURSELVES}
        answer = await self.ask("initialize", params)
        if "error" not in answer.message:
            await self._server.send(to_line({"jsonrpc": "2.0", "method": "notifications/initialized"}))
        elif not await self._switch_to_no_session():
            raise EpochfenceError(f"the server refuses a session: {object_in(answer.message, 'error').get('message')}")

    async def _switch_to_no_session(self) -> bool:
        """Switch to MCP 2026-07-28 if the server supports it, and return whether it does."""
        self.sender_meta = dict(zip(SENDER_KEYS, ("2026-07-28", {}, OURSELVES), strict=True))
        with suppress(TimeoutError, ServerGoneError):
            async with timeout(_DISCOVER_S):
                if "error" not in (await self.ask("server/discover", {})).message:
                    return True
        self.sender_meta = {}
        return False

    # ---- shutdown ----------------------------------------------------------------------------------------------------

    async def finish(self, within_s: float) -> None:
        """Finish outstanding work after the client stops sending, then close the server's input.

        Many servers exit on EOF even while a tool is running. Undos need the results of abandoned calls, so the
        server's input stays open until they arrive, for up to `timeout_s`.
        """
        self._questions.close()
        self.presence.is_away = True
        # A shell pipeline sends EOF right after its last call and keeps reading. A later EOF means that the client
        # stopped waiting.
        if asyncio.get_running_loop().time() - self.last_call_s >= ONE_TURN_S:
            for request_id in self._answering:
                self.presence.note_reading(request_id, reads=False)
        while self._answering:
            await asyncio.wait(self._answering.values())
        self.cancel_all()
        with suppress(TimeoutError):
            async with timeout(within_s):
                while self.own_tasks or self._awaited_answers():
                    for task in list(self.own_tasks):
                        await task.ended.wait()
                    if answers := self._awaited_answers():
                        await asyncio.wait(answers)
                    # A response may be a task handle. Let its receiver add it to `active_tasks` before rechecking.
                    await asyncio.sleep(0)
        self._server.end_input()

    def _awaited_answers(self) -> list["asyncio.Future[ServerAnswer]"]:
        """Return the futures still waiting for a response from the server, excluding cancelled requests."""
        answers = [sent.answer for sent in self._sent if not sent.may_stay_unanswered]
        return [answer for answer in answers if answer is not None and not answer.done()]

    async def close(self) -> None:
        """Stop the upstream server."""
        await self._server.close()
