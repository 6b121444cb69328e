"""Polls MCP tasks to completion on behalf of the fence.

In MCP 2026-07-28, a server may respond to any tool call with a *task handle* and deliver the result later through
`tasks/get`. The client gets the handle immediately, but the call has not succeeded yet, so the proxy intercepts the
client's requests about the task:

1. While the task is running, the client sees the server's state, and `tasks/update` passes through.
2. The final state comes from the fence. If the call timed out, the client sees an error even if the task succeeds
   later.
3. `tasks/cancel` aborts the fenced call. It is not forwarded, because the undo needs the task's result.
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
"""How long a client's `tasks/get` waits for a fresh state before returning the cached one."""
_FAILED_POLLS = 60
_SHORTEST_KEPT_MS = 3600 * 1000
_LONGEST_KEPT_MS = 30 * 24 * 3600 * 1000
_OF_AN_END = ("result", "error", "inputRequests", "statusMessage", "_meta")


def is_handle(answer: ServerAnswer) -> bool:
    return answer.result.get("resultType") == "task"


async def call_to_the_end(session: Session, name: str, arguments: dict[str, Any]) -> ServerAnswer:
    """Call a tool for the proxy itself, waiting for any task. Raises SignInNeededError or ServerGoneError."""
    answer = await session.call_tool(name, arguments)
    return await ServerTask(session, answer).follow() if is_handle(answer) else answer


class ServerTask:
    """A task on the upstream server, and the view of it that the client gets."""

    def __init__(self, session: Session, handle: ServerAnswer, give_up: Callable[[], None] = lambda: None) -> None:
        self.session = session
        self.give_up = give_up
        self.task_id = str(handle.result.get("taskId"))
        self.state = handle.result
        """The latest state reported by the server."""
        self.ended = asyncio.Event()
        """Set when polling stops."""
        self._decided: Message | None = None
        self._notification: Message | None = None
        self._is_announced = False
        self._wanted = asyncio.Event()
        self._changed = asyncio.Event()

    async def follow(self, on_progress: Callable[[], None] = lambda: None) -> ServerAnswer:
        """Poll until the task finishes, and return its outcome as a tool call response. Raises ServerGoneError."""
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
        """Fetch the task's state. Return None on a transport or authentication failure."""
        try:
            answer = await self.session.ask("tasks/get", {"taskId": self.task_id})
        except SignInNeededError:
            return None
        if fault_of(answer.message) is not None:
            return None
        return answer.result or {**self.state, "status": "unknown"}

    async def _pause(self) -> None:
        """Wait for the server's suggested interval (clamped), or until an immediate poll is requested."""
        asked_ms = self.state.get("pollIntervalMs")
        pause_s = asked_ms / 1000 if isinstance(asked_ms, int | float) else _POLL_S
        await wait_for_event(self._wanted, min(max(pause_s, _SHORTEST_POLL_S), _LONGEST_POLL_S))
        self._wanted.clear()

    def _as_answer(self) -> ServerAnswer:
        """Convert the last state to a tool call response. With neither a result nor an error, it counts as lost."""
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
        """How long the proxy serves requests about this task: the server's TTL, clamped."""
        ttl_ms = self.state.get("ttlMs")
        is_short = isinstance(ttl_ms, int | float) and ttl_ms < _LONGEST_KEPT_MS
        return int(max(self.state["ttlMs"], _SHORTEST_KEPT_MS)) if is_short else _LONGEST_KEPT_MS

    @property
    def waits_for_input(self) -> bool:
        return self.state.get("status") == "input_required"

    def decide(self, answer: Message, cancelled: str | None) -> None:
        """Set the final state that the client sees. Pass `cancellation_text` if the client cancelled the call."""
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
        return {name: value for name, value in self.state.items() if name not in _OF_AN_END}

    async def for_client(self) -> Message:
        """Return the result for the client's `tasks/get`. A finished task shows as "working" until `set_outcome`."""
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
        """Trigger a poll, and return True to withhold the notification. Completion is reported after `set_outcome`."""
        self._wanted.set()
        params = object_in(notification, "params")
        if self._decided is None and params.get("status") in RUNNING:
            return False
        if not self._is_announced:
            self._notification = notification
            self._announce()
        return True

    def _announce(self) -> None:
        """Send the final state once, when both the fence's outcome and the server's notification have arrived."""
        if self._decided is not None and self._notification is not None and not self._is_announced:
            self._is_announced = True
            self.session.say_soon(to_line(with_state(self._notification, self._decided)))
