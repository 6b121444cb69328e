"""Polls MCP tasks to completion on behalf of the fence.

In MCP 2026-07-28, a server may respond to any tool call with a *task handle* and deliver the result later through
`tasks/get`. The client gets the handle immediately, but the call has not succeeded yet, so the proxy intercepts the
client's requests about the task:

1. While the task is running, the client sees the server's state, and `tasks/update` passes through.
2. The final state comes from the fence. If the call timed out, the client sees an error even if the task succeeds
   later.
3. `tasks/cancel` aborts the fenced call. It is not forwarded, because the undo needs the task's result.

In MCP 2025-11-25, the client asks for a task, the handle is in the field `task`, and the result must be fetched with
`tasks/result`. Only calls that are finished can run that way, and their clients poll the server directly.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from epochfence.mcp_proxy.transport import messages as rpc
from epochfence.mcp_proxy.transport.messages import RpcMessage, ServerResponse, TransportFault, get_object, to_line
from epochfence.mcp_proxy.transport.session import Session, SignInNeededError
from epochfence.mcp_proxy.transport.task_registry import with_task_state
from epochfence.system.tasks import wait_for_event

RUNNING_STATUSES = ("working", "input_required")
_DEFAULT_POLL_S = 1.0
_MIN_POLL_S = 0.05
_MAX_POLL_S = 5.0
_REFRESH_TIMEOUT_S = 2.0
"""How long a client's `tasks/get` waits for a fresh state before returning the cached one."""
_MAX_FAILED_POLLS = 60
_MIN_RETENTION_MS = 3600 * 1000
_MAX_RETENTION_MS = 30 * 24 * 3600 * 1000
_OUTCOME_FIELDS = ("result", "error", "inputRequests", "statusMessage", "_meta")


def is_task_handle(response: ServerResponse) -> bool:
    return response.result.get("resultType") == "task" or "taskId" in get_object(response.result, "task")


async def call_tool_and_wait(session: Session, name: str, arguments: dict[str, Any]) -> ServerResponse:
    """Call a tool for the proxy itself, waiting for any task. Raises SignInNeededError or ServerGoneError."""
    response = await session.call_tool(name, arguments)
    return await ServerTask(session, response).poll_until_finished() if is_task_handle(response) else response


class ServerTask:
    def __init__(self, session: Session, handle: ServerResponse, abort: Callable[[], None] = lambda: None) -> None:
        self.session = session
        self.abort = abort
        self._has_separate_result = handle.result.get("resultType") != "task"  # MCP 2025-11-25
        self.state = get_object(handle.result, "task") if self._has_separate_result else handle.result
        """The latest that the server reported."""
        self.task_id = str(self.state.get("taskId"))
        self.finished = asyncio.Event()  # set when polling stops
        self._final_state: RpcMessage | None = None
        self._withheld_notification: RpcMessage | None = None
        self._is_client_notified = False
        self._poll_requested = asyncio.Event()
        self._state_changed = asyncio.Event()

    async def poll_until_finished(self, on_progress: Callable[[], None] = lambda: None) -> ServerResponse:
        """Poll until the task finishes, and return its outcome as a tool call response. Raises ServerGoneError."""
        failed_polls = 0
        try:
            while failed_polls < _MAX_FAILED_POLLS:
                previous_state = self.state
                state = await self._fetch_state()
                failed_polls = failed_polls + 1 if state is None else 0
                self.state = state or previous_state
                if state is not None and state.get("status") not in RUNNING_STATUSES:
                    break
                self._state_changed.set()
                if any(self.state.get(name) != previous_state.get(name) for name in ("status", "statusMessage")):
                    on_progress()
                await self._wait_for_next_poll()
            if self._has_separate_result and self.state.get("status") in ("completed", "failed"):
                await self._fetch_result()
        finally:
            self.finished.set()
        return self._to_response()

    async def _fetch_state(self) -> RpcMessage | None:
        """Fetch the task's state. Return None on a transport or authentication failure."""
        try:
            response = await self.session.send_proxy_request("tasks/get", {"taskId": self.task_id})
        except SignInNeededError:
            return None
        if rpc.get_transport_fault(response.message) is not None:
            return None
        return response.result or {**self.state, "status": "unknown"}

    async def _fetch_result(self) -> None:
        """Add the outcome to the state. An error about a completed task is that of this request, and not the tool's."""
        with suppress(SignInNeededError):
            response = await self.session.send_proxy_request("tasks/result", {"taskId": self.task_id})
            if rpc.get_transport_fault(response.message) is not None:
                return
            if self.state["status"] == "failed" and not response.result.get("isError"):
                self.state = self.state | {"error": get_object(response.message, "error")}
            elif "result" in response.message:  # a tool's error is a result too
                self.state = self.state | {"status": "completed", "result": response.result}

    async def _wait_for_next_poll(self) -> None:
        interval_ms = self.state.get("pollIntervalMs", self.state.get("pollInterval"))
        interval_s = interval_ms / 1000 if isinstance(interval_ms, int | float) else _DEFAULT_POLL_S
        await wait_for_event(self._poll_requested, min(max(interval_s, _MIN_POLL_S), _MAX_POLL_S))
        self._poll_requested.clear()

    def _to_response(self) -> ServerResponse:
        """Convert the last state to a tool call response. With neither a result nor an error, it counts as lost."""
        status = self.state.get("status")
        if status == "completed" and isinstance(self.state.get("result"), dict):
            message = {"result": self.state["result"]}
        elif status == "failed" and get_object(self.state, "error"):
            message = {"error": self.state["error"]}
        else:
            message = rpc.build_fault_error(None, TransportFault.LOST, "its task has ended without a result")
        return ServerResponse(message, to_line(message))

    @property
    def retention_ms(self) -> int:
        """How long the proxy serves requests about this task: the server's TTL, clamped."""
        ttl_ms = self.state.get("ttlMs")
        if isinstance(ttl_ms, int | float) and ttl_ms < _MAX_RETENTION_MS:
            return int(max(ttl_ms, _MIN_RETENTION_MS))
        return _MAX_RETENTION_MS

    @property
    def is_waiting_for_input(self) -> bool:
        return self.state.get("status") == "input_required"

    def set_outcome(self, response: RpcMessage, cancellation_text: str | None) -> None:
        """Set the final state that the client sees. Pass `cancellation_text` if the client cancelled the call."""
        self._final_state = self._copy_state_without_outcome()
        if cancellation_text is not None:
            self._final_state |= {"status": "cancelled", "statusMessage": cancellation_text}
        elif "error" in response:
            self._final_state |= {"status": "failed", "error": response["error"]}
        else:
            self._final_state |= {"status": "completed", "result": response["result"]}
        self._state_changed.set()
        self._notify_client_if_ready()

    def _copy_state_without_outcome(self) -> RpcMessage:
        return {name: value for name, value in self.state.items() if name not in _OUTCOME_FIELDS}

    async def fetch_client_state(self) -> RpcMessage:
        """Return the result for the client's `tasks/get`. A finished task shows as "working" until `set_outcome`."""
        if self._final_state is None:
            self._state_changed.clear()
            self._poll_requested.set()
            await wait_for_event(self._state_changed, _REFRESH_TIMEOUT_S)
        if self._final_state:
            state = self._final_state
        elif self.state.get("status") in RUNNING_STATUSES:
            state = self.state
        else:
            state = self._copy_state_without_outcome() | {"status": "working"}
        return state | {"resultType": "complete"}

    def intercept_notification(self, notification: RpcMessage) -> bool:
        """Trigger a poll, and return True to withhold the notification. Completion is reported after `set_outcome`."""
        self._poll_requested.set()
        params = get_object(notification, "params")
        if self._final_state is None and params.get("status") in RUNNING_STATUSES:
            return False
        if not self._is_client_notified:
            self._withheld_notification = notification
            self._notify_client_if_ready()
        return True

    def _notify_client_if_ready(self) -> None:
        """Send the final state once, when both the fence's outcome and the server's notification have arrived."""
        if self._final_state is not None and self._withheld_notification is not None and not self._is_client_notified:
            self._is_client_notified = True
            self.session.send_to_client_nowait(to_line(with_task_state(self._withheld_notification, self._final_state)))
