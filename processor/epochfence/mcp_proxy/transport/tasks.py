"""Follows a task of MCP 2026-07-28 to its end. A server may answer any call with the handle of a task.

The handle is no success. The client gets it at once, but the fence answers the client's questions about the task:

1. While the task runs, the client gets the server's own state. Its `tasks/update` goes to the server.
2. The client learns of the task's end only from the decision: a late success reads as the fence's error.
3. `tasks/cancel` gives the call up. The server does not get it, because the undo needs the task's result.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from epochfence.mcp_proxy.transport.messages import (
    Message,
    ServerAnswer,
    TransportFault,
    fault_error,
    fault_of,
    object_in,
    to_line,
)
from epochfence.mcp_proxy.transport.session import Session, SignInNeededError, with_state
from epochfence.system.tasks import wait_for_event

RUNNING = ("working", "input_required")
_POLL_S = 1.0
_SHORTEST_POLL_S = 0.05
_LONGEST_POLL_S = 5.0
_FRESH_S = 2.0
"""A client's question waits this long for a fresh state."""
_FAILED_POLLS = 60
_SHORTEST_KEPT_MS = 3600 * 1000
_LONGEST_KEPT_MS = 30 * 24 * 3600 * 1000
_OF_AN_END = ("result", "error", "inputRequests", "statusMessage", "_meta")


def is_handle(answer: ServerAnswer) -> bool:
    """Whether an answer is the handle of a task."""
    return answer.result.get("resultType") == "task"


async def call_to_the_end(session: Session, name: str, arguments: dict[str, Any]) -> ServerAnswer:
    """Call a tool for epochfence itself. Raises the errors of `Session.ask`."""
    answer = await session.call_tool(name, arguments)
    return await ServerTask(session, answer).follow() if is_handle(answer) else answer


class ServerTask:
    """A task of a server: the fence asks for its state, and shows the client the decided end."""

    def __init__(self, session: Session, handle: ServerAnswer, give_up: Callable[[], None] = lambda: None) -> None:
        self.session = session
        self.give_up = give_up
        self.task_id = str(handle.result.get("taskId"))
        self.state = handle.result
        """The server's newest state."""
        self.ended = asyncio.Event()
        """Set when the server has nothing more to say."""
        self._decided: Message | None = None
        self._notification: Message | None = None
        self._is_announced = False
        self._wanted = asyncio.Event()
        self._changed = asyncio.Event()

    # ---- towards the server -----------------------------------------------------------------------------------------

    async def follow(self, on_progress: Callable[[], None] = lambda: None) -> ServerAnswer:
        """Ask until the task has ended. Returns its result as the answer of a call. Raises ServerGoneError."""
        failed_polls = 0
        try:
            while failed_polls < _FAILED_POLLS:
                earlier = self.state
                state = await self._ask()
                failed_polls = failed_polls + 1 if state is None else 0
                self.state = state or earlier
                if state is not None and state.get("status") not in RUNNING:
                    break
                self._changed.set()
                if any(self.state.get(name) != earlier.get(name) for name in ("status", "statusMessage")):
                    on_progress()
                await self._pause()
        finally:
            self.ended.set()
        return self._as_answer()

    async def _ask(self) -> Message | None:
        """The state of the task. None if the question did not reach the server."""
        try:
            answer = await self.session.ask("tasks/get", {"taskId": self.task_id})
        except SignInNeededError:
            return None
        if fault_of(answer.message) is not None:
            return None
        return answer.result or {**self.state, "status": "unknown"}

    async def _pause(self) -> None:
        """Wait for the server's poll interval, within limits, or until the client wants a fresh state."""
        asked_ms = self.state.get("pollIntervalMs")
        pause_s = asked_ms / 1000 if isinstance(asked_ms, int | float) else _POLL_S
        await wait_for_event(self._wanted, min(max(pause_s, _SHORTEST_POLL_S), _LONGEST_POLL_S))
        self._wanted.clear()

    def _as_answer(self) -> ServerAnswer:
        """The task's last state as the answer of a call. Without a result or an error, it counts as lost."""
        status = self.state.get("status")
        if status == "completed" and isinstance(self.state.get("result"), dict):
            message = {"result": self.state["result"]}
        elif status == "failed" and object_in(self.state, "error"):
            message = {"error": self.state["error"]}
        else:
            message = fault_error(None, TransportFault.LOST, "its task has ended without a result")
        return ServerAnswer(message, to_line(message))

    @property
    def kept_ms(self) -> int:
        """The time for which the fence answers for the task."""
        ttl_ms = self.state.get("ttlMs")
        is_short = isinstance(ttl_ms, int | float) and ttl_ms < _LONGEST_KEPT_MS
        return int(max(self.state["ttlMs"], _SHORTEST_KEPT_MS)) if is_short else _LONGEST_KEPT_MS

    @property
    def waits_for_input(self) -> bool:
        """Whether the task waits for the client's model or a user."""
        return self.state.get("status") == "input_required"

    # ---- towards the client -----------------------------------------------------------------------------------------

    def decide(self, answer: Message, cancelled: str | None) -> None:
        """Show the client this answer of the call from now on. `cancelled`: the text for a call that it cancelled."""
        self._decided = self._without_an_end()
        if cancelled is not None:
            self._decided |= {"status": "cancelled", "statusMessage": cancelled}
        elif "error" in answer:
            self._decided |= {"status": "failed", "error": answer["error"]}
        else:
            self._decided |= {"status": "completed", "result": answer["result"]}
        self._changed.set()
        self._announce()

    def _without_an_end(self) -> Message:
        """The server's newest state of the task, without its result, its error and its messages."""
        return {name: value for name, value in self.state.items() if name not in _OF_AN_END}

    async def for_client(self) -> Message:
        """The result of the client's `tasks/get`. The task's end shows only once the fence has decided it."""
        if self._decided is None:
            self._changed.clear()
            self._wanted.set()
            await wait_for_event(self._changed, _FRESH_S)
        if self._decided:
            state = self._decided
        elif self.state.get("status") in RUNNING:
            state = self.state
        else:
            state = self._without_an_end() | {"status": "working"}
        return state | {"resultType": "complete"}

    def hides(self, notification: Message) -> bool:
        """Whether the client must not get this notification now. One about the end is sent after the decision."""
        self._wanted.set()
        params = object_in(notification, "params")
        if self._decided is None and params.get("status") in RUNNING:
            return False
        if not self._is_announced:
            self._notification = notification
            self._announce()
        return True

    def _announce(self) -> None:
        """Notify the client once of the task's decided end, after the server has sent its own notification."""
        if self._decided is not None and self._notification is not None and not self._is_announced:
            self._is_announced = True
            self.session.say_soon(to_line(with_state(self._notification, self._decided)))
