"""A proxied MCP tool call that is undone if it misses its deadline or is cancelled (`in_doubt = "undo"`).

Suppose a client calls `create_issue`, and the server is too slow. The client is told that the call was aborted, but the
proxy keeps waiting for the response, because the undo needs the new issue's id. For the same reason a cancellation is
never forwarded: the server would then not respond.

1. Once the call is logged, the base class sets `self.execution`, which holds the deadline, and calls `_call_server`.
2. The call runtime logs the result, or a timeout at the deadline. The log decides which of them counts.
3. The proxy passes that outcome to `send_reply`. The client receives whatever the future `self.reply` resolves to.

`cancel` can come at any point. The time limits are:

    timeout_s             from sending the request to the deadline
    max_timeout_s         if set, each progress report restarts `timeout_s`, up to this total
    USER_INPUT_TIMEOUT_S  time that the server spends waiting for input is added to both, up to this total
    DECISION_TIMEOUT_S    this long after the deadline, stop waiting for the log and report an unknown outcome
"""

import asyncio
import json
import secrets
from collections.abc import Callable
from functools import partial

from epochfence.calls.run_state import ToolExecution
from epochfence.calls.runtime import Calls
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import model_messages
from epochfence.mcp_proxy.fence.fenced_call import DECISION_TIMEOUT_S, ProxiedCall
from epochfence.mcp_proxy.fence.task_recovery import record_task
from epochfence.mcp_proxy.transport.messages import PROXY_ID_PREFIX, RpcMessage, ServerResponse, to_line
from epochfence.mcp_proxy.transport.session import USER_INPUT_TIMEOUT_S, Session
from epochfence.mcp_proxy.transport.tasks import ServerTask, is_task_handle

_POLL_INTERVAL_S = 1.0


class UndoableCall(ProxiedCall):
    """`get_runtime` is lazy, because a request can arrive before the log is connected."""

    def __init__(
        self,
        session: Session,
        request: RpcMessage,
        raw_request: bytes,
        tool: ToolConfig,
        server: ServerConfig,
        get_runtime: Callable[[], Calls],
    ) -> None:
        super().__init__(session, request, raw_request, tool, server)
        self._get_runtime = get_runtime
        self._server_task: ServerTask | None = None  # set once the client has the handle of an MCP task to poll
        self._is_outcome_reported = False  # unlike `reply.done()`, not set by a task handle or a cancellation
        self._progress_token: object = None
        self._input_timer: asyncio.TimerHandle | None = None
        self._decision_timer: asyncio.TimerHandle | None = None

    async def _call_server(self, execution: ToolExecution) -> ServerResponse:
        """Start the deadline, send the request, and wait for the final response. Raises ServerGoneError."""
        execution.deadline.restart(max_timeout_s=self.tool_config.max_timeout_s or self.tool_config.timeout_s)
        self._extend_deadline_for_input(execution, asyncio.get_running_loop().time(), USER_INPUT_TIMEOUT_S)
        self._enforce_decision_timeout(execution)
        try:
            response = await self._send_rounds(execution)
            return await self._follow_task(response, execution) if is_task_handle(response) else response
        finally:
            if self._input_timer is not None:
                self._input_timer.cancel()
            self.session.on_progress.pop(self._progress_token, None)

    async def _send_round(self, execution: ToolExecution) -> ServerResponse:
        self.session.on_progress.pop(self._progress_token, None)
        self._progress_token = self._listen_for_progress(execution)
        return await self.session.request(self.request, self.raw_request)

    def _extend_deadline_for_input(self, execution: ToolExecution, last_poll_s: float, budget_s: float) -> None:
        """Periodically extend the deadline by the time that the server spent waiting for client or user input."""
        if execution.is_aborted:
            return
        loop = asyncio.get_running_loop()
        task_needs_input = self._server_task is not None and self._server_task.is_waiting_for_input
        if self.session.is_waiting_for_client or task_needs_input or self.paused_at is not None:
            paused_s = min(loop.time() - last_poll_s, budget_s)
            execution.deadline.extend(paused_s)
            budget_s -= paused_s
        interval_s = min(self.tool_config.timeout_s / 4, _POLL_INTERVAL_S)
        self._input_timer = loop.call_later(
            interval_s, self._extend_deadline_for_input, execution, loop.time(), budget_s
        )

    def _enforce_decision_timeout(self, execution: ToolExecution) -> None:
        """Report an unknown outcome if the log has not decided within `DECISION_TIMEOUT_S` of the deadline."""
        loop = asyncio.get_running_loop()
        remaining_s = execution.deadline_s + DECISION_TIMEOUT_S - loop.time()
        if remaining_s <= 0:
            self.send_reply(model_messages.format_undecided(self.name))
        elif not self._is_outcome_reported:
            # Check again just after that time, because the deadline may have moved by then.
            self._decision_timer = loop.call_later(remaining_s + 0.01, self._enforce_decision_timeout, execution)

    def _listen_for_progress(self, execution: ToolExecution) -> object:
        """Let progress notifications extend the deadline if `max_timeout_s` is set. Return the progress token.

        Servers report progress only for requests with a token, so one is added if the client sent none.
        """
        if self.tool_config.max_timeout_s is None:
            return None
        progress_token = self.meta.get("progressToken")
        if not isinstance(progress_token, str | int):
            progress_token = f"{PROXY_ID_PREFIX}{secrets.token_hex(8)}"
            params = self.request["params"] | {"_meta": self.meta | {"progressToken": progress_token}}
            self.raw_request = to_line(self.request | {"params": params})
        self.session.on_progress[progress_token] = lambda _: execution.heartbeat()
        return progress_token

    async def _follow_task(self, handle: ServerResponse, execution: ToolExecution) -> ServerResponse:
        """Poll for the result, after the server has responded with the handle of an MCP task (a background job).

        The client gets the handle too, and polls the proxy. But first the log must link the task to this call, or a
        restarted proxy could not tell whether the task's effect was undone. If that write fails, the handle is
        withheld, and the client gets the outcome as an ordinary response.
        """
        task = ServerTask(self.session, handle, partial(self.cancel, None))
        self.session.mcp_tasks.running.add(task)
        self.session.mcp_tasks.fenced_by_id[task.task_id] = task
        try:
            is_recorded = not self.reply.done() and await record_task(
                self._get_runtime().log, self.server_config, execution, task
            )
            if is_recorded and not self.reply.done():  # the call may have been cancelled or timed out during the write
                self._server_task = task
                self.reply.set_result(handle.line)
            else:
                self.session.mcp_tasks.fenced_by_id.pop(task.task_id, None)
            if self.tool_config.max_timeout_s is None:
                return await task.poll_until_finished()
            return await task.poll_until_finished(execution.heartbeat)
        finally:
            task.finished.set()
            self.session.mcp_tasks.running.discard(task)

    def cancel(self, cancellation: RpcMessage | None) -> None:
        """Abort the call. If the tool has started, its effect will be undone."""
        if self._is_outcome_reported or self.is_cancelled:
            return
        self.is_cancelled = True
        if not self.reply.done():
            self.reply.set_result(None)  # send the client nothing
        if self.execution is not None:  # the request was sent
            self._get_runtime().give_up(self.execution.call_id)

    def send_reply(self, reply: bytes | str) -> None:
        """Send an encoded response (bytes) or error text (str) once. A client that polls gets it as the task result."""
        if self._is_outcome_reported:
            return
        self._is_outcome_reported = True
        if self._decision_timer is not None:
            self._decision_timer.cancel()
        if self._server_task is None:
            super().send_reply(reply)
            return
        cancel_message = reply if self.is_cancelled and isinstance(reply, str) else None
        self._server_task.set_outcome(json.loads(self._encode_reply(reply)), cancel_message)
        # Keep answering the client's polls for as long as the task is retained.
        evict_task = partial(self.session.mcp_tasks.fenced_by_id.pop, self._server_task.task_id, self._server_task)
        asyncio.get_running_loop().call_later(self._server_task.retention_ms / 1000, evict_task)
