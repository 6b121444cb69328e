"""Connects one client with its real server. The fence gets the calls of fenced tools, and all else passes through."""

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
"""The longest time for an answer of a user whom the server asks. The deadline does not run meanwhile."""
_DISCOVER_S = 15.0
_ABOUT_A_TASK = ("tasks/get", "tasks/cancel")
_ABOUT_TOOLS = ("tools/call", "tools/list")
_FREE_TASKS = 1_000
_OPEN_REQUESTS = 10_000
"""With more open requests than this, the oldest one that nobody waits for is forgotten."""


class ServerGoneError(Exception):
    """The real server has ended. The outcome of its running calls is not known."""


class SignInNeededError(EpochfenceError):
    """The server has refused a request of epochfence for lack of a valid token. The text says who must sign in."""


class Account(NamedTuple):
    """The account of a client, as digests of its environment and its credentials.

    `name`: clients with different names have different accounts. Empty if nothing names an account. `environment`:
    clients with the same value certainly have the same account. `lasting`: the part of `name` that a new token leaves
    as it is. Two names with the same `lasting` may be one account before and after its token was replaced.
    """

    name: str = ""
    environment: str = ""
    lasting: str = ""
    process: str = ""
    """A digest of all variables, if the account is judged by their names. It is never stored."""
    released: str | None = None
    """The `environment` that releases up to 0.4.0 stored for this client."""

    def owns(self, environment: str) -> bool:
        """Whether a call that is stored with this `environment` was made in this account."""
        return environment in (self.environment, self.released)


@dataclass(eq=False, kw_only=True)
class SentRequest(OpenRequest):
    """A request that this session's server has got. `answer` is None if the server's answer goes to the client."""

    tool: str = ""
    sent_s: float = 0.0
    answer: "asyncio.Future[ServerAnswer] | None" = None
    hides_progress: bool = False
    """Set when the client waits no longer. Some clients end the connection if they get progress for such a request."""
    may_stay_unanswered: bool = False
    """Set when the server has got its cancellation. Then the client may use the id again."""


class SessionFence:
    """Handles the calls of fenced tools for a session. This base class fences none, so every message passes through."""

    def is_fenced(self, session: "Session", tool: str) -> bool:
        """Whether a call of this tool goes to `call`, and not straight to the server."""
        return False

    async def call(self, session: "Session", request: Message, line: bytes) -> bytes | None:
        """Run a call. Returns the line for the client, or None if the fence has no answer for it."""
        raise NotImplementedError

    def cancel(self, session: "Session", request_id: object, cancellation: Message | None) -> None:
        """The client has sent this cancellation for a request, which may be answered already. None: it has gone."""

    def note_reading(self, session: "Session", request_id: object, *, reads: bool) -> None:
        """The stream of a request has broken off, or was resumed. Its answer may be sent already."""

    def add_notes(self, session: "Session", request_id: object, line: bytes) -> bytes:
        """Returns the answer to a call of any tool, with notes on the calls whose ends the model has not read."""
        return line

    async def earlier_task(self, session: "Session", task_id: str) -> "FencedTask | None":
        """A task that is not in `Session.tasks`, if the fence answers for it.

        Raises EpochfenceError, TimeoutError and ServerGoneError if that is not known.
        """
        return None


class FencedTask(Protocol):
    """A task of protocol 2026-07-28 for a fenced call."""

    @property
    def give_up(self) -> Callable[[], None]:
        """The function for the client's `tasks/cancel`."""

    async def for_client(self) -> Message:
        """The result of the client's `tasks/get`."""


class FollowedTask(FencedTask, Protocol):
    """A task that this daemon follows. `ended` is set when the server has nothing more to say."""

    ended: asyncio.Event

    def hides(self, notification: Message) -> bool:
        """Whether the client must not get this notification of the server about the task."""


PassThrough = SessionFence


class _ServerQuestions:
    """The server's open requests to the client, such as a question for a user.

    Each is forgotten after PERSON_S, because some servers give up without a message, and some clients never answer.
    """

    def __init__(self) -> None:
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._is_closed = False

    def __bool__(self) -> bool:
        return bool(self._timers)

    def add(self, request_id: object) -> None:
        """Note a request of the server that waits for the client's answer."""
        self.remove(request_id)
        if not self._is_closed:
            self._timers[id_text(request_id)] = asyncio.get_running_loop().call_later(PERSON_S, self.remove, request_id)

    def remove(self, request_id: object) -> None:
        """Forget a request of the server, because it is answered, cancelled or too old."""
        timer = self._timers.pop(id_text(request_id), None)
        if timer is not None:
            timer.cancel()

    def close(self) -> None:
        """No question will be answered any more."""
        self._is_closed = True
        for request_id in list(self._timers):
            self.remove(request_id)


def with_state(notification: Message, state: Message) -> Message:
    """A server's notification about a task, with another state of the task."""
    meta = object_in(object_in(notification, "params"), "_meta")
    params = {name: value for name, value in state.items() if name != "resultType"}
    if meta:
        params["_meta"] = meta
    return notification | {"params": params}


class Session:
    """The session of one client with its server.

    `to_client` gets each line for the client. It is None for a session of epochfence itself, such as one for undos.
    """

    def __init__(
        self, server: RealServer, fence: SessionFence, to_client: Callable[[bytes], Awaitable[None]] | None
    ) -> None:
        self._server = server
        self._fence = fence
        self._to_client = to_client
        self._sent: OpenRequests[SentRequest] = OpenRequests()
        """The requests of the fence and of epochfence itself, and the client's requests about tools."""
        self._answering: dict[object, asyncio.Task[None]] = {}
        """The client's requests that the fence has not answered yet, by their ids."""
        self._questions = _ServerQuestions()
        self._own_requests = 0
        self._background = RunningTasks()
        self.last_call_s = 0.0
        """The time of the event loop at which the fence has got the client's newest call."""
        self._last_call_end_s = 0.0
        self.began_s = asyncio.get_running_loop().time()
        self.first_request: object = None
        """The id of the client's `initialize` or `server/discover`, until the server says anything."""
        self.presence = Presence()
        self.is_alive = True
        """False when the server has ended."""
        self.is_over_http = False
        self.account = Account()
        self.initialize: Message | None = None
        """The parameters of the client's `initialize`."""
        self.sender_meta: dict[str, Any] = {}
        """The sender's data in the client's last request, if it uses protocol 2026-07-28."""
        self.tools: dict[str, ListedTool] = {}
        """The tools that the server has listed in this session, by their names."""
        self.tasks: dict[str, FollowedTask] = {}
        """The tasks of fenced calls by their ids. The sessions of an account share this: a task outlives one."""
        self.own_tasks: set[FollowedTask] = set()
        """The tasks that this session's server still runs."""
        self._free_tasks: deque[str] = deque(maxlen=_FREE_TASKS)
        """The newest tasks that the server itself answers for. A new server may use the id of an earlier task again."""
        self.on_progress: dict[object, Callable[[Message], None]] = {}
        """Progress token of a fenced call -> the function that gets its notifications."""
        self.on_tools: Callable[[dict[str, ListedTool]], None] = lambda _: None
        """Gets `tools` when the client has read the last page of the list."""
        self.on_unfenced_answer: Callable[[str, float, ServerAnswer], None] = lambda *_: None
        """Gets the tool, the seconds and the answer of each call that has passed through."""
        self.warn: Callable[[str], None] = lambda _: None
        """Gets a warning for a user, such as that a call may take effect twice."""

    @property
    def has_client(self) -> bool:
        """Whether the client and its server are both there."""
        return self.is_alive and self._to_client is not None

    @property
    def has_left(self) -> bool:
        """Whether the client has gone, or seems so. It may come back in a new session."""
        return not self.has_client or self.presence.is_away

    @property
    def running_tools(self) -> list[str]:
        """The tools of the fenced calls that the server has not answered."""
        return sorted({sent.tool for sent in self._sent if sent.answer is not None and sent.tool})

    @property
    def idle_s(self) -> float:
        """The time since the client has last waited for a tool."""
        if self._open_calls():
            return 0
        return asyncio.get_running_loop().time() - self._last_call_end_s

    def _open_calls(self) -> list[object]:
        """The ids of the calls that the client waits for, fenced or not."""
        passed = [sent.number for sent in self._sent if sent.answer is None and sent.method == "tools/call"]
        return [*self._answering, *passed]

    def _note_call_end(self) -> None:
        self._last_call_end_s = asyncio.get_running_loop().time()

    @property
    def has_many_clients(self) -> bool:
        """Whether clients share this session. Clients of protocol 2026-07-28 do so behind `--listen`."""
        return self.is_over_http and bool(self.sender_meta)

    @property
    def asks_client(self) -> bool:
        """Whether the server waits for an answer of the client, its model or a user."""
        return bool(self._questions)

    # ---- from the client ------------------------------------------------------------------------------------------

    async def from_client(self, line: bytes) -> None:
        """Handle a line of the client: send it to the server or to the fence."""
        try:
            parsed = parse_line(line)
        except RecursionError:  # it may contain a fenced call, so the server must not get it
            await self.say(to_line(protocol_error(None, PARSE_ERROR, "the message is nested too deep")))
            return
        except ValueError:
            parsed = None  # let the server answer
        if isinstance(parsed, list):
            await self._from_batch(parsed, line)
        elif isinstance(parsed, dict) and parsed.get("method") in (STREAM_NOTICE, PRESENCE_NOTICE):
            self._take_notice(parsed)
        elif isinstance(parsed, dict) and self._is_for_fence(parsed):
            await self._give_to_fence(parsed, line)
        else:
            await self.pass_on(parsed, line)

    def _take_notice(self, notice: Message) -> None:
        """Note what `--listen` says about the client's connections."""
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
        """Handle a line of the client that is over the limit."""
        back, onward = line.errors("client")
        if back is not None:
            await self.say(back)
        if onward is not None:
            await self.from_client(onward)

    def _is_for_fence(self, message: Message) -> bool:
        """Whether a client's message is a fenced call, is about such a call, or has the id of one."""
        method = message.get("method")
        params = object_in(message, "params")
        if method == "notifications/cancelled":
            return self._is_fenced_id(params.get("requestId"))
        if method is None or "id" not in message:  # an answer to the server may have the id of a fenced call
            return False
        name = params.get("name")
        if method == "tools/call" and isinstance(name, str) and self._fence.is_fenced(self, name):
            return True
        if method in _ABOUT_A_TASK and self._may_be_fenced(params):
            return True
        return self._is_fenced_id(message["id"])

    def _is_fenced_id(self, request_id: object) -> bool:
        """Whether the fence owes the client an answer with this id, or the server owes the fence one."""
        sent = self._sent.get(request_id)
        if sent is None:
            return is_id(request_id) and request_id in self._answering
        return sent.answer is not None and not sent.may_stay_unanswered

    def _may_be_fenced(self, about_a_task: Message) -> bool:
        """Whether the task in these parameters may belong to a fenced call. Only tasks of 2026-07-28 can."""
        task_id = about_a_task.get("taskId")
        if task_id is None or str(task_id) in self._free_tasks:
            return False
        names_its_version = VERSION_KEY in object_in(about_a_task, "_meta")
        return self.initialize is None or bool(self.sender_meta) or names_its_version or str(task_id) in self.tasks

    async def pass_on(self, message: object, line: bytes) -> None:
        """Send a client's message to the server unchanged. The client gets the server's answer."""
        self._note_passing(message)
        await self._server.send(line)

    def _note_passing(self, message: object) -> None:
        """Note what a client's message says about the session, on its way to the server."""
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
        """Forget a passed request that the client has cancelled.

        If the request is answered already, the cancellation has crossed its answer. The fence must know that, because
        the model has not read the notes in that answer.
        """
        sent = self._sent.get(request_id)
        if sent is None and is_id(request_id):
            self._fence.cancel(self, request_id, cancellation)
        elif sent is not None and sent.answer is None:
            self._sent.pop(request_id)
            self._note_call_end()

    def _note_protocol(self, message: Message) -> None:
        """Learn from a client's message which protocol version it speaks. The proxy's own requests use the same."""
        params = object_in(message, "params")
        meta = object_in(params, "_meta")
        if VERSION_KEY in meta:
            self.sender_meta = sender_in(meta)
        elif message.get("method") == "initialize":  # many clients try 2026-07-28 first, and fall back to this
            self.initialize = params
            self.sender_meta = {}

    async def _give_to_fence(self, message: Message, line: bytes) -> None:
        """Let the fence handle a client's call, its question about a task, or its cancellation.

        The fence decides whether the server gets a cancellation, because an undo needs the server's late answer.
        """
        self._note_protocol(message)
        if message["method"] == "notifications/cancelled":
            self._fence.cancel(self, message["params"]["requestId"], message)
            return
        request_id = message["id"]
        if not is_id(request_id) or request_id in self._answering:
            await self._refuse_id(None)  # an error with the id of a running call would end that call for the client
        elif self._is_fenced_id(request_id):
            await self._refuse_id(request_id)  # its answer would be taken for the late answer of the fenced call
        elif message["method"] in _ABOUT_A_TASK:
            self._answering[request_id] = asyncio.create_task(self._answer_for_task(message, line))
        else:
            self.last_call_s = asyncio.get_running_loop().time()
            self._answering[request_id] = asyncio.create_task(self._answer_call(message, line))
            await asyncio.sleep(0)  # the fence must know the call before the next line, which may cancel it

    async def _refuse_id(self, request_id: object) -> None:
        """Tell the client that its request has no usable id. The error is sent under `request_id`."""
        why = "a request needs an id that no other request has"
        await self.say(to_line(protocol_error(request_id, INVALID_REQUEST, why)))

    async def _answer_for_task(self, request: Message, line: bytes) -> None:
        """Answer `tasks/get` or `tasks/cancel`. The server gets the request if the task is of no fenced call."""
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
        """Let the fence run a call, and send its answer to the client. The server's tool may run on after that."""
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
        """The fenced calls that the client waits for."""
        return list(self._answering.values())

    def cancel_all(self) -> None:
        """Tell the fence that the client of all its calls has gone."""
        for request_id in self._open_calls():
            self._fence.cancel(self, request_id, None)
        for task in self.own_tasks:
            task.give_up()

    async def say(self, line: bytes) -> None:
        """Send a line to the client, if there is one."""
        if self._to_client is not None:
            await self._to_client(line)

    def say_soon(self, line: bytes) -> None:
        """Send a line to the client in the background, for a caller that cannot wait."""
        self._background.spawn(self.say(line))

    def forget_client(self) -> None:
        """Send no more lines to the client."""
        self._to_client = None

    # ---- from the server ------------------------------------------------------------------------------------------

    async def relay(self) -> None:
        """Handle the server's lines until it ends: send them to the client, or to the waiting call."""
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
        """Handle a line of the server. Returns the line that the client gets for it, or None."""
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
        """Close the request of an answer. Returns the line for the client, or None if the fence takes the answer."""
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
        """Note a request of the server to the client. If there is no client, answer in its place."""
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
        """Handle a notification of the server. Returns its line, or None if the client must not get it now."""
        method = notification["method"]
        params = object_in(notification, "params")
        if method == "notifications/cancelled":  # the client need not answer that question any more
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
        """Note whether the server itself answers the client's questions about a task, or the fence does."""
        if is_free:
            self._free_tasks.append(task_id)
        elif task_id in self._free_tasks:
            self._free_tasks.remove(task_id)

    async def _announce_earlier_task(self, notification: Message) -> None:
        """Pass on the end of a task with the state that the fence has decided, if it was a fenced call's task.

        If the fence does not answer, the notification is dropped. The client can still ask.
        """
        with suppress(EpochfenceError, TimeoutError, ServerGoneError):
            task = await self._fence.earlier_task(self, str(notification["params"]["taskId"]))
            if task is not None:
                notification = with_state(notification, await task.for_client())
            await self.say(to_line(notification))

    # ---- the table of requests ------------------------------------------------------------------------------------

    def _enter(self, request: SentRequest) -> None:
        """Enter a request that the server gets next."""
        self._forget(request.number)
        self._sent.add(request)
        if len(self._sent) > _OPEN_REQUESTS:
            unawaited = (sent.number for sent in self._sent if sent.answer is None or sent.may_stay_unanswered)
            self._forget(next(unawaited, None))

    def _forget(self, request_id: object) -> None:
        """Expect no answer to a request any more. A caller of `request` gets ServerGoneError."""
        sent = self._sent.pop(request_id)
        if sent is not None and sent.answer is not None and not sent.answer.done():
            sent.answer.set_exception(ServerGoneError())

    # ---- our own requests -----------------------------------------------------------------------------------------

    async def request(self, message: Message, line: bytes | None = None) -> ServerAnswer:
        """Send a request to the real server and return its answer. Raises ServerGoneError if the server ends first."""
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
        """Let the server cancel a call that was sent with `request`. Most servers then give no answer."""
        sent = self._sent.get(cancellation["params"]["requestId"])
        if sent is not None:
            sent.may_stay_unanswered = True
            self._background.spawn(self._server.send(to_line(cancellation)))

    async def list_tools(self) -> None:
        """Ask for all pages of the server's tools, which fills `tools`.

        Raises ServerGoneError. Raises EpochfenceError if the server refuses, or if the list has too many pages. `tools`
        keeps the pages that were read.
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
        """Call a tool for epochfence itself, to read data or to undo a call."""
        return await self.ask("tools/call", {"name": name, "arguments": arguments})

    async def ask(self, method: str, params: dict[str, Any]) -> ServerAnswer:
        """Send a request of epochfence itself. Raises SignInNeededError, and the errors of `request`."""
        self._own_requests += 1
        if self.sender_meta:
            params = params | {"_meta": self.sender_meta}
        request_id = f"{OWN_ID}{self._own_requests}"
        answer = await self.request({"jsonrpc": "2.0", "id": request_id, "method": method, "params": params})
        if fault_of(answer.message) is TransportFault.SIGN_IN:
            raise SignInNeededError(answer.message["error"].get("message"))
        return answer

    async def greet(self, like: "Session | None") -> None:
        """Begin a session without a client, in the protocol version of the earlier session `like`, if there is one.

        Raises EpochfenceError if the server refuses it, SignInNeededError and ServerGoneError.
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
        """Use protocol 2026-07-28, which has no `initialize`, if the server speaks it. Returns whether it does."""
        self.sender_meta = dict(zip(SENDER_KEYS, ("2026-07-28", {}, OURSELVES), strict=True))
        with suppress(TimeoutError, ServerGoneError):
            async with timeout(_DISCOVER_S):
                if "error" not in (await self.ask("server/discover", {})).message:
                    return True
        self.sender_meta = {}
        return False

    # ---- its end --------------------------------------------------------------------------------------------------

    async def finish(self, within_s: float) -> None:
        """The client has ended its input, and may still read.

        A pipeline ends its input right after its last call, and reads on. A client that has waited first has given up.

        Many servers end with their input, even if a tool runs. So their input stays open for up to `within_s`, until
        the answers of the abandoned calls have come. The undo needs these answers.
        """
        self._questions.close()
        self.presence.is_away = True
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
                    await asyncio.sleep(0)  # an answer may be the handle of a task
        self._server.end_input()

    def _awaited_answers(self) -> list["asyncio.Future[ServerAnswer]"]:
        """The answers that the server still owes the fence. A call whose cancellation it has got is left out."""
        answers = [sent.answer for sent in self._sent if not sent.may_stay_unanswered]
        return [answer for answer in answers if answer is not None and not answer.done()]

    async def close(self) -> None:
        """End the server."""
        await self._server.close()
