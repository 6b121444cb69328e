"""A call to a tool with `in_doubt = "undo"`, which is undone if it misses its deadline or is cancelled.

Cancellations are never forwarded: the server would then not respond, and the undo may need the result, such as the id
of a new issue. If the server returns an MCP task handle, the client polls the task and receives the outcome that way.
"""

import asyncio
import json
import secrets
from collections.abc import Callable
from functools import partial

from epochfence.calls import Calls
from epochfence.calls.run_state import Run
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import model_messages
from epochfence.mcp_proxy.fence.earlier_tasks import enter_task
from epochfence.mcp_proxy.fence.fenced_call import DECISION_S, ProxiedCall
from epochfence.mcp_proxy.transport.messages import OWN_ID, Message, ServerAnswer, to_line
from epochfence.mcp_proxy.transport.session import PERSON_S, Session
from epochfence.mcp_proxy.transport.tasks import ServerTask, is_handle

_TICK_S = 1.0


class UndoableCall(ProxiedCall):
    """`get_runtime` is a function, because a request can arrive before the log is connected."""

    def __init__(
        self,
        session: Session,
        request: Message,
        line: bytes,
        tool: ToolConfig,
        server: ServerConfig,
        calls: Callable[[], Calls],
    ) -> None:
        super().__init__(session, request, line, tool, server)
        self._calls = calls
        self._task: ServerTask | None = None
        """Set once the client has received a task handle."""
        self._is_told = False
        self._ticking: asyncio.TimerHandle | None = None
        self._watching_log: asyncio.TimerHandle | None = None

    async def _ask_server(self, run: Run) -> ServerAnswer:
        """Start the deadline, send the request, and wait for the final response. Raises ServerGoneError."""
        run.restart_timeout(self.tool.max_timeout_s or self.tool.timeout_s)
        self._tick(run, asyncio.get_running_loop().time(), PERSON_S)
        self._watch_log(run)
        token = self._listen_for_progress(run)
        try:
            answer = await self.session.request(self.request, self.line)
            if is_handle(answer):
                return await self._follow_task(answer, run)
            return answer
        finally:
            if self._ticking is not None:
                self._ticking.cancel()
            self.session.on_progress.pop(token, None)

    def _tick(self, run: Run, ticked_s: float, pause_left_s: float) -> None:
        """Periodically extend the deadline by the time that the server spent waiting for client or user input."""
        if run.is_aborted:
            return
        loop = asyncio.get_running_loop()
        if self.session.asks_client or (self._task is not None and self._task.waits_for_input):
            paused_s = min(loop.time() - ticked_s, pause_left_s)
            run.extend_deadline(paused_s)
            pause_left_s -= paused_s
        tick_s = min(self.tool.timeout_s / 4, _TICK_S)
        self._ticking = loop.call_later(tick_s, self._tick, run, loop.time(), pause_left_s)

    def _watch_log(self, run: Run) -> None:
        """Report an unknown outcome if the log has not decided within `DECISION_TIMEOUT_S` of the deadline."""
        loop = asyncio.get_running_loop()
        left_s = run.deadline_s + DECISION_S - loop.time()
        if left_s <= 0:
            self.tell(model_messages.not_recorded(self.name))
        elif not self._is_told:
            self._watching_log = loop.call_later(left_s + 0.01, self._watch_log, run)  # the deadline may move meanwhile

    def _listen_for_progress(self, run: Run) -> object:
        """Let progress notifications extend the deadline if `max_timeout_s` is set. Return the progress token.

        Servers report progress only for requests with a token, so one is added if the client sent none.
        """
        if self.tool.max_timeout_s is None:
            return None
        token = self.meta.get("progressToken")
        if not isinstance(token, str | int):
            token = f"{OWN_ID}{secrets.token_hex(8)}"
            params = self.request["params"] | {"_meta": self.meta | {"progressToken": token}}
            self.line = to_line(self.request | {"params": params})
        self.session.on_progress[token] = lambda _: run.heartbeat()
        return token

    async def _follow_task(self, handle: ServerAnswer, run: Run) -> ServerAnswer:
        """Wait for an MCP task's result. The client gets the handle only after the task is recorded in the log."""
        task = ServerTask(self.session, handle, partial(self.cancel, None))
        self.session.own_tasks.add(task)
        self.session.tasks[task.task_id] = task
        try:
            is_entered = not self.reply.done() and await enter_task(self._calls().log, self.server, run, task)
            if is_entered and not self.reply.done():
                self._task = task
                self.reply.set_result(handle.line)
            else:
                self.session.tasks.pop(task.task_id, None)
            if self.tool.max_timeout_s is None:
                return await task.follow()
            return await task.follow(run.heartbeat)
        finally:
            task.ended.set()
            self.session.own_tasks.discard(task)

    def cancel(self, cancellation: Message | None) -> None:
        """Abort the call. If the tool has started, its effect will be undone."""
        if self._is_told or self.is_cancelled:
            return
        self.is_cancelled = True
        if not self.reply.done():
            self.reply.set_result(None)
        if self.run is not None:
            self._calls().give_up(self.run.call_id)

    def tell(self, reply: bytes | str) -> None:
        """Report the outcome once: as the response, or as the task's result if the client has a task handle."""
        if self._is_told:
            return
        self._is_told = True
        if self._watching_log is not None:
            self._watching_log.cancel()
        if self._task is None:
            super().tell(reply)
            return
        cancelled = reply if self.is_cancelled and isinstance(reply, str) else None
        self._task.decide(json.loads(self._as_line(reply)), cancelled)
        forget = partial(self.session.tasks.pop, self._task.task_id, self._task)
        asyncio.get_running_loop().call_later(self._task.kept_ms / 1000, forget)
