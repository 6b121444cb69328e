"""Connects one client with its real server. Messages that are not fenced calls pass through unchanged."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, Protocol

from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.authoring.observed import Observed
from epochfence.mcp_proxy.transport.messages import (
    INVALID_REQUEST,
    METHOD_NOT_FOUND,
    OURSELVES,
    OWN_ID,
    PARSE_ERROR,
    SENDER_KEYS,
    TRANSPORT_ERROR,
    VERSION_KEY,
    Fault,
    LongLine,
    Message,
    RealServer,
    ServerAnswer,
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
from epochfence.system.asyncio_compat import timeout

_DISCOVER_S = 15.0
_ABOUT_A_TASK = ("tasks/get", "tasks/cancel")
_FREE_TASKS = 1_000
PERSON_S = 1_800
"""The longest time for an answer of a person whom the server asks. The deadline does not run meanwhile."""


class ServerGoneError(Exception):
    """The real server has ended. The outcome of its running calls is not known."""


class SignInNeededError(EpochfenceError):
    """The server has refused a request of epochfence for lack of a valid token. The text says who must sign in."""


class Account(NamedTuple):
    """The account of a client: see `accounts`.

    `name`: clients with different names have different accounts. Empty if nothing names an account. `environment`:
    clients with the same value certainly have the same account. `lasting`: the part of `name` that a new token leaves
    as it is. Two names with the same `lasting` may be one account before and after its token was replaced.
    """

    name: str = ""
    environment: str = ""
    lasting: str = ""


class FencedCalls(Protocol):
    """Handles the calls of fenced tools for a session."""

    def is_fenced(self, tool: str) -> bool:
        """Whether the config fences the tool."""

    async def call(self, session: "Session", request: Message, line: bytes) -> bytes | None:
        """Run a call. Returns the line for the client, or None if the client has cancelled the call."""

    def cancel(self, session: "Session", request_id: object) -> None:
        """The client has cancelled the request."""

    async def earlier_task(self, session: "Session", task_id: str) -> "FencedTask | None":
        """A task that is not in `Session.tasks`, if the fence answers for it. Raises EpochfenceError, TimeoutError and
        ServerGoneError if that is not known."""


class FencedTask(Protocol):
    """A task of protocol 2026-07-28 for a fenced call."""

    @property
    def give_up(self) -> Callable[[], None]:
        """The function for the client's `tasks/cancel`."""

    async def for_client(self) -> Message:
        """The result of the client's `tasks/get`."""


class FollowedTask(FencedTask, Protocol):
    """A task that this keeper follows. `ended` is set when the server has nothing more to say."""

    ended: asyncio.Event

    def hides(self, notification: Message) -> bool:
        """Whether the client must not get this notification of the server about the task."""


class NoFence:
    """For a session without fenced tools. See FencedCalls."""

    def is_fenced(self, tool: str) -> bool:
        """See FencedCalls."""
        return False

    async def call(self, session: "Session", request: Message, line: bytes) -> bytes | None:
        """See FencedCalls."""
        raise AssertionError("nothing is fenced")

    def cancel(self, session: "Session", request_id: object) -> None:
        """See FencedCalls."""

    async def earlier_task(self, session: "Session", task_id: str) -> FencedTask | None:
        """See FencedCalls."""
        return None


def with_state(notification: Message, state: Message) -> Message:
    """A server's notification about a task, with another state of the task."""
    meta = object_in(object_in(notification, "params"), "_meta")
    params = {name: value for name, value in state.items() if name != "resultType"}
    return notification | {"params": params | ({"_meta": meta} if meta else {})}


class Session:
    """The session of one client with its server. `to_client` is None if there is no client, to undo calls of earlier
    clients."""

    def __init__(
        self,
        server: RealServer,
        fenced: FencedCalls,
        to_client: Callable[[bytes], Awaitable[None]] | None,
        observed: Observed | None = None,
    ) -> None:
        self._server, self._fenced, self._to_client, self._observed = server, fenced, to_client, observed
        self._answers: dict[str, asyncio.Future[ServerAnswer]] = {}
        self._running: dict[object, asyncio.Task[None]] = {}
        self._asked: dict[str, asyncio.TimerHandle] = {}
        """Questions of the server to the client, by their ids. Each is forgotten after PERSON_S, because some servers
        give up without a message, and some clients never answer."""
        self._silent: dict[object, str] = {}
        """Progress token -> id of a fenced call that runs on after its answer. Some clients end the connection if they
        get progress for a call that they do not wait for."""
        self._own = 0
        self._is_silent = False
        self.initialize: Message | None = None
        """The parameters of the client's `initialize`."""
        self.era: dict[str, Any] = {}
        """The sender's data in the client's last request, if it uses protocol 2026-07-28."""
        self.account = Account()
        self.on_tools: Callable[[Message], None] | None = None
        """Gets each answer to the client's `tools/list`."""
        self._listing: set[str] = set()
        self.on_progress: dict[object, Callable[[], None]] = {}
        """Progress token of a fenced call -> the function that is told of its progress."""
        self.tasks: dict[str, FollowedTask] = {}
        """The tasks of fenced calls by their ids. The sessions of an account share this: a task outlives one."""
        self.own_tasks: set[FollowedTask] = set()
        """The tasks that this session's server still runs."""
        self._free_tasks: deque[str] = deque(maxlen=_FREE_TASKS)
        """The newest tasks of tools that are not fenced. A new server may use the id of an earlier task again."""
        self.warn: Callable[[str], None] = lambda _: None
        """Tells a person."""
        self._soon: set[asyncio.Task[None]] = set()
        self.is_alive = True

    @property
    def has_client(self) -> bool:
        """Whether the client and its server are both there."""
        return self.is_alive and self._to_client is not None

    @property
    def asks_client(self) -> bool:
        """Whether the server waits for an answer of the client, its model or a person."""
        return bool(self._asked)

    # ---- from the client ------------------------------------------------------------------------------------------

    async def from_client(self, line: bytes) -> None:
        """Handle a line of the client: send it to the server or to the fence."""
        try:
            message = parse_line(line)
        except RecursionError:  # it may contain a fenced call, so the server must not get it
            await self.say(to_line(protocol_error(None, PARSE_ERROR, "the message is nested too deep")))
            return
        except ValueError:
            message = None  # let the server answer
        several = message if isinstance(message, list) else [message]
        ours = [one for one in several if self._look_at(one)]
        if not ours:
            await self._server.send(line)
            return
        # A batch (protocol 2025-03-26) is split, so that its fenced calls go to the fence.
        if theirs := [one for one in several if not any(one is other for other in ours)]:
            await self._server.send(to_line(theirs))
        for one in ours:
            if one["method"] == "notifications/cancelled":
                # The server does not get the cancellation. If it stopped the tool, there would be no late answer, and
                # the effect would stay unknown.
                self._fenced.cancel(self, one["params"]["requestId"])
            else:
                await self._call(one, line if message is one else to_line(one))

    async def refuse(self, line: LongLine) -> None:
        """Handle a line of the client that is over the limit."""
        back, onward = line.errors("client")
        if back is not None:
            await self.say(back)
        if onward is not None:
            await self.from_client(onward)

    def _look_at(self, message: object) -> bool:
        """Store the data of a client's message. Returns whether the message is for the fence."""
        if not isinstance(message, dict):
            return False
        params = message.get("params")
        params = params if isinstance(params, dict) else {}
        meta = params.get("_meta")
        if isinstance(meta, dict) and VERSION_KEY in meta:
            self.era = sender_in(meta)
        method = message.get("method")
        if method is None:
            # An answer to the server. Its id may be equal to the id of a fenced call.
            self._note_asked(message.get("id"), asked=False)
            return False
        if method == "initialize" and VERSION_KEY not in object_in(params, "_meta"):
            self.initialize, self.era = params, {}  # many clients try 2026-07-28 first, and fall back to this
        elif method == "tools/list" and self.on_tools is not None and is_id(message.get("id")):
            self._listing.add(id_text(message["id"]))
        elif method == "tools/call" and "id" in message and isinstance(params.get("name"), str):
            if self._observed is not None and is_id(message["id"]):
                self._observed.begin(message["id"], params["name"])
            if self._fenced.is_fenced(params["name"]):
                return True
        elif method in _ABOUT_A_TASK and "id" in message and self._may_be_fenced(params):
            return True
        elif method == "notifications/cancelled":
            # The cancellation may come after the client's answer, while the server's answer is still expected.
            number = params.get("requestId")
            return is_id(number) and (number in self._running or id_text(number) in self._answers)
        # The answer would be taken for the answer of a fenced call with this id. So `_call` refuses the request.
        return is_id(message.get("id")) and id_text(message["id"]) in self._answers

    def _may_be_fenced(self, about_a_task: Message) -> bool:
        task_id = about_a_task.get("taskId")
        is_new_era = self.initialize is None or bool(self.era) or str(task_id) in self.tasks
        return task_id is not None and is_new_era and str(task_id) not in self._free_tasks

    async def _call(self, request: Message, line: bytes) -> None:
        number = request["id"]
        if not is_id(number) or number in self._running or id_text(number) in self._answers:
            # An error with the id of a running call would end that call for the client.
            known = number if is_id(number) and number not in self._running else None
            why = "a request needs an id that no other request has"
            await self.say(to_line(protocol_error(known, INVALID_REQUEST, why)))
            return
        answer = self._answer_for_task if request["method"] in _ABOUT_A_TASK else self._answer_call
        self._running[number] = asyncio.create_task(answer(request, line))

    async def _answer_for_task(self, request: Message, line: bytes) -> None:
        number, task_id = request["id"], str(object_in(request, "params").get("taskId"))
        try:
            task = self.tasks.get(task_id) or await self._fenced.earlier_task(self, task_id)
            if task is None:
                await self._server.send(line)
                return
            if request["method"] == "tasks/cancel":
                task.give_up()
            result = await task.for_client() if request["method"] == "tasks/get" else {"resultType": "complete"}
            await self.say(to_line({"jsonrpc": "2.0", "id": number, "result": result}))
        except (EpochfenceError, TimeoutError, ServerGoneError):
            await self.say(to_line(protocol_error(number, TRANSPORT_ERROR, "the fence does not answer: ask again")))
        finally:
            del self._running[number]

    async def _answer_call(self, request: Message, line: bytes) -> None:
        number, meta = request["id"], request["params"].get("_meta")
        try:
            answer = await self._fenced.call(self, request, line)
            if id_text(number) in self._answers and isinstance(meta, dict) and is_id(meta.get("progressToken")):
                self._silent[meta["progressToken"]] = id_text(number)
            if answer is not None:
                await self.say(answer)
        finally:
            del self._running[number]

    @property
    def running(self) -> list["asyncio.Task[None]"]:
        """The fenced calls that the client waits for."""
        return list(self._running.values())

    def cancel_all(self) -> None:
        """Cancel all fenced calls, because the client has gone."""
        for number in self._running:
            self._fenced.cancel(self, number)
        for task in self.own_tasks:
            task.give_up()

    async def say(self, line: bytes) -> None:
        """Send a line to the client, if there is one."""
        if self._to_client is not None:
            await self._to_client(line)

    def say_soon(self, line: bytes) -> None:
        """Like `say`, for a caller that cannot wait."""
        self._spawn(self.say(line))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._soon.add(task)
        task.add_done_callback(self._soon.discard)

    def forget_client(self) -> None:
        """Send no more lines to the client."""
        self._to_client = None

    # ---- from the server ------------------------------------------------------------------------------------------

    async def relay(self) -> None:
        """Handle the server's lines until it ends: send them to the client, or to the waiting call."""
        try:
            async for line in self._server.lines():
                if not self._is_for_us(line):
                    await self.say(line)
        finally:
            self.is_alive = False
            for answer in self._answers.values():
                if not answer.done():
                    answer.set_exception(ServerGoneError())
            self._answers.clear()
            self._note_asked(None, asked=False)

    def _is_for_us(self, line: bytes) -> bool:
        is_observed = self._listing or b'"taskId"' in line or (self._observed is not None and self._observed.waits)
        if not (self._answers or self._silent or self._asked or is_observed) and self._to_client is not None:
            return False
        message = message_in(line)
        if message is None:
            return False
        number, method = message.get("id"), message.get("method")
        if method is None:
            if self._observed is not None and is_id(number):
                self._observed.end(number, message.get("result"))
            if self.on_tools is not None and id_text(number) in self._listing:
                self._listing.remove(id_text(number))
                self.on_tools(object_in(message, "result"))
            waiting = self._answers.pop(id_text(number), None) if is_id(number) else None
            if waiting is not None and self._silent:
                self._silent = {token: its for token, its in self._silent.items() if its != id_text(number)}
            if waiting is not None and not waiting.done():
                waiting.set_result(ServerAnswer(message, line))
            if object_in(message, "result").get("resultType") == "task":
                self._note_task(str(message["result"].get("taskId")), is_free=waiting is None)
            return waiting is not None
        if number is not None:
            if self._to_client is None:
                refusal = protocol_error(number, METHOD_NOT_FOUND, "the client has gone")
                answer = {"jsonrpc": "2.0", "id": number, "result": {}} if method == "ping" else refusal
                self._spawn(self._server.send(to_line(answer)))
            elif is_id(number):
                self._note_asked(number, asked=True)
        return self._takes_notification(message)

    def _takes_notification(self, message: Message) -> bool:
        method, params = message.get("method"), object_in(message, "params")
        if method == "notifications/cancelled":  # the client need not answer that any more
            self._note_asked(params.get("requestId"), asked=False)
        elif method == "notifications/progress" and is_id(token := params.get("progressToken")):
            if token in self.on_progress:
                self.on_progress[token]()
            return token in self._silent or str(token).startswith(OWN_ID)
        elif method == "notifications/tasks" and self._may_be_fenced(params):
            if (task := self.tasks.get(str(params["taskId"]))) is not None:
                return task.hides(message)
            if params.get("status") == "completed":
                self._spawn(self._announce_earlier_task(message))
                return True
        return False

    def _note_task(self, task_id: str, *, is_free: bool) -> None:
        if is_free:
            self._free_tasks.append(task_id)
        elif task_id in self._free_tasks:
            self._free_tasks.remove(task_id)

    async def _announce_earlier_task(self, notification: Message) -> None:
        """If the fence does not answer, the notification is dropped. The client can still ask."""
        with suppress(EpochfenceError, TimeoutError, ServerGoneError):
            task = await self._fenced.earlier_task(self, str(notification["params"]["taskId"]))
            await self.say(to_line(notification if task is None else with_state(notification, await task.for_client())))

    def _note_asked(self, number: object, *, asked: bool) -> None:
        gone = [id_text(number)] if is_id(number) else []
        if not self.is_alive or self._is_silent:
            gone, asked = list(self._asked), False
        for known in gone:
            if known in self._asked:
                self._asked.pop(known).cancel()
        if asked:
            forget = partial(self._note_asked, number, asked=False)
            self._asked[id_text(number)] = asyncio.get_running_loop().call_later(PERSON_S, forget)

    # ---- our own requests -----------------------------------------------------------------------------------------

    async def request(self, message: Message, line: bytes | None = None) -> ServerAnswer:
        """Send a request to the real server and return its answer. Raises ServerGoneError if the server ends first."""
        if not self.is_alive:
            raise ServerGoneError
        answer: asyncio.Future[ServerAnswer] = asyncio.get_running_loop().create_future()
        self._answers[id_text(message["id"])] = answer
        await self._server.send(line or to_line(message))
        return await answer

    async def call_tool(self, name: str, arguments: dict[str, Any]) -> ServerAnswer:
        """Call a tool for epochfence itself, to read data or to undo a call."""
        return await self.ask("tools/call", {"name": name, "arguments": arguments})

    async def ask(self, method: str, params: dict[str, Any]) -> ServerAnswer:
        """Send a request of epochfence itself. Raises SignInNeededError, and the errors of `request`."""
        self._own += 1
        params = {**params, **({"_meta": self.era} if self.era else {})}
        answer = await self.request(
            {"jsonrpc": "2.0", "id": f"{OWN_ID}{self._own}", "method": method, "params": params}
        )
        if fault_of(answer.message) is Fault.SIGN_IN:
            raise SignInNeededError(answer.message["error"].get("message"))
        return answer

    async def greet(self, like: "Session | None") -> None:
        """Begin a session without a client, in the protocol version of an earlier client.

        Raises EpochfenceError if the server refuses it, SignInNeededError and ServerGoneError.
        """
        if like is not None and like.era:
            self.era = like.era
            return
        version = ((like and like.initialize) or {}).get("protocolVersion", "2025-06-18")
        params = {"protocolVersion": version, "capabilities": {}, "clientInfo": OURSELVES}
        answer = await self.ask("initialize", params)
        if "error" not in answer.message:
            await self._server.send(to_line({"jsonrpc": "2.0", "method": "notifications/initialized"}))
        elif not await self._needs_no_session():
            raise EpochfenceError(f"the server refuses a session: {object_in(answer.message, 'error').get('message')}")

    async def _needs_no_session(self) -> bool:
        """Whether the server speaks protocol 2026-07-28, which has no `initialize`. If so, use that protocol."""
        self.era = dict(zip(SENDER_KEYS, ("2026-07-28", {}, OURSELVES), strict=True))
        with suppress(TimeoutError, ServerGoneError):
            async with timeout(_DISCOVER_S):
                if "error" not in (await self.ask("server/discover", {})).message:
                    return True
        self.era = {}
        return False

    # ---- its end --------------------------------------------------------------------------------------------------

    async def finish(self, within_s: float) -> None:
        """The client has ended its input, and may still read.

        Many servers end with their input, even if a tool runs. So their input stays open for up to `within_s`, until
        the answers of the abandoned calls have come. The undo needs these answers.
        """
        self._is_silent = True  # it will not answer the server's questions
        self._note_asked(None, asked=False)
        while self._running:
            await asyncio.wait(self._running.values())
        self.cancel_all()
        with suppress(TimeoutError):
            async with timeout(within_s):
                while self.own_tasks or self._answers:
                    for task in list(self.own_tasks):
                        await task.ended.wait()
                    if self._answers:
                        await asyncio.wait(self._answers.values())
                    await asyncio.sleep(0)  # an answer may be the handle of a task
        self._server.end_input()

    async def close(self) -> None:
        """End the server."""
        await self._server.close()
