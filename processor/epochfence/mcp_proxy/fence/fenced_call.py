"""One client's request for a fenced tool: it runs the tool for the core, and words the outcome for the client."""

import asyncio
import json
import secrets
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from epochfence.calls import Calls, Ended, Request, RunningCall
from epochfence.calls.call import Call
from epochfence.calls.runs import Run
from epochfence.clients import Cancelled, Committed, Compensated, Escalated, Failed, NoEffect
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.fence import replies
from epochfence.mcp_proxy.fence.bodies import Bodies
from epochfence.mcp_proxy.fence.undo_plan import NeedsPersonError, Values, old_state, undo_for
from epochfence.mcp_proxy.fence.undo_tool_calls import Sent
from epochfence.mcp_proxy.patterns import matches
from epochfence.mcp_proxy.transport.messages import OWN_ID, Message, ServerAnswer, object_in, to_line
from epochfence.mcp_proxy.transport.session import PERSON_S, Session
from epochfence.mcp_proxy.transport.tasks import ServerTask, is_handle

_TICK_S = 1.0

EnterTask = Callable[[Run, ServerTask], Awaitable[bool]]
"""See `earlier_tasks.enter_task`."""


class ToolError(Exception):
    """The tool has answered with an error. It may have had an effect."""


class FencedCall:
    """See the module. `give_up` cancels an open call in the log."""

    def __init__(
        self, session: Session, request: Message, line: bytes, tool: ToolConfig, give_up: Callable[[str], None]
    ) -> None:
        self.session, self.request, self.tool = session, request, tool
        self._line, self._give_up = line, give_up
        self.name: str = request["params"]["name"]
        self.arguments = object_in(request["params"], "arguments")
        self.meta = object_in(request["params"], "_meta")
        self.sent = Sent(session)
        loop = asyncio.get_running_loop()
        self.reply: asyncio.Future[bytes | None] = loop.create_future()
        """The line for the client. None if it has cancelled the request."""
        self.tool_ended: asyncio.Future[None] = loop.create_future()
        self.run: Run | None = None
        """Set when the server gets the request."""
        self.is_cancelled = False
        self._is_reading = False
        self.bodies: list[bytes] = []
        """Its arguments and its old state, as the log gets them."""
        self._in_core: Call | None = None
        self._old_state: Values = {}
        self._answer: ServerAnswer | None = None
        self._task: ServerTask | None = None
        self._is_told = False

    # ---- the tool ---------------------------------------------------------------------------------------------------

    async def run_in(self, calls: Calls, request: Request) -> Ended:
        """See `Calls.run`."""
        started = calls.start(request)
        self._in_core = started.call
        return await calls.wait(started)

    async def read_old_state(self) -> Values:
        """Ask the tool `before`."""
        self._is_reading = True
        self._old_state = await old_state(self.session, self.tool, self.arguments, self.meta)
        self._is_reading = False
        return self._old_state

    async def execute(self, bodies: Bodies, running: RunningCall, enter_task: EnterTask) -> bytes:
        """See `Request.execute`."""
        if self.reply.done():  # the client was told that nothing was done
            raise NoEffect
        self.run, self.sent.is_started = running.run, True
        self.run.restart(self.tool.max_timeout_s or self.tool.timeout_s)
        self._tick(self.run, asyncio.get_running_loop().time(), PERSON_S)
        token = self._listen_for_progress(self.run)
        try:
            answer = await self.session.request(self.request, self._line)
            if is_handle(answer):
                answer = await self._follow(
                    ServerTask(self.session, answer, self.cancel), answer, running.run, enter_task
                )
        finally:
            self._ticking.cancel()
            self.session.on_progress.pop(token, None)
            self.tool_ended.set_result(None)
        self._answer, said = answer, replies.error_of(answer)
        if replies.had_no_effect(answer, self.tool):
            raise NoEffect(said)
        if said is not None:
            self.sent.has_ended = "error" not in answer.message and not matches(self.tool.doubtful, said, if_slow=True)
            raise ToolError
        return await bodies.for_log(answer.result)

    def _tick(self, run: Run, ticked_s: float, pause_left_s: float) -> None:
        """Stop the deadline's clock while the server waits for the client, its model or a person."""
        loop, paused_s = asyncio.get_running_loop(), 0.0
        if not run.is_given_up:
            if self.session.asks_client or (self._task is not None and self._task.waits_for_input):
                run.postpone(paused_s := min(loop.time() - ticked_s, pause_left_s))
            tick_s = min(self.tool.timeout_s / 4, _TICK_S)
            self._ticking = loop.call_later(tick_s, self._tick, run, loop.time(), pause_left_s - paused_s)

    def _listen_for_progress(self, run: Run) -> object:
        """A server reports progress only if the request has a token. The client does not get that of our own token."""
        if self.tool.max_timeout_s is None:
            return None
        token = self.meta.get("progressToken")
        if not isinstance(token, str | int):
            token = f"{OWN_ID}{secrets.token_hex(8)}"
            params = self.request["params"] | {"_meta": self.meta | {"progressToken": token}}
            self._line = to_line(self.request | {"params": params})
        self.session.on_progress[token] = run.heartbeat
        return token

    async def _follow(self, task: ServerTask, handle: ServerAnswer, run: Run, enter_task: EnterTask) -> ServerAnswer:
        self.session.own_tasks.add(task)
        try:
            self.session.tasks[task.task_id] = task
            if not self.reply.done() and await enter_task(run, task) and not self.reply.done():
                self._task = task
                self.reply.set_result(handle.line)
            else:
                self.session.tasks.pop(task.task_id, None)
            return await task.follow(run.heartbeat if self.tool.max_timeout_s else lambda: None)
        finally:
            task.ended.set()
            self.session.own_tasks.discard(task)

    def cancel(self) -> None:
        """The client does not want the call any more. If the tool has started, its effect is undone."""
        if not self._is_told and not self.is_cancelled:
            self.is_cancelled = True
            if not self.reply.done():
                self.reply.set_result(None)
            if self.run is not None:
                self._give_up(self.run.call_id)

    # ---- the client's answer ----------------------------------------------------------------------------------------

    def tell(self, said: bytes | str) -> None:
        """Give the client a line, or an error with this text. Only the first counts."""
        if self._is_told:
            return
        self._is_told = True
        line = said if isinstance(said, bytes) else replies.refusal(self.request, said, self.session.era)
        if not self.reply.done():
            self.reply.set_result(line)
        elif self._task is not None:
            self._task.decide(json.loads(line), said if self.is_cancelled and isinstance(said, str) else None)
            forget = partial(self.session.tasks.pop, self._task.task_id, self._task)
            asyncio.get_running_loop().call_later(self._task.kept_ms / 1000, forget)

    @property
    def waits_for(self) -> str:
        """The reason for the client, if the tool does not start in time."""
        if self._is_reading:
            return f"{self.tool.before} did not answer in time"
        is_behind = self._in_core is not None and (self._in_core.is_waiting or self._in_core.call_id is not None)
        return "an earlier call on the same object is not over yet" if is_behind else "the log is slow"

    def not_started(self, why: str) -> str:
        """The text if this request has not reached the server."""
        return (replies.nothing_done if self.tool.key is None else replies.perhaps_by_another)(self.name, why)

    def words_for(self, ended: Ended, whole: Callable[[bytes | None], dict[str, Any]]) -> bytes | str:
        """The line or the text for an outcome. `whole` reads a body of the log."""
        outcome, answer = ended.outcome, self._answer
        if isinstance(outcome, Committed):
            if answer is not None and replies.error_of(answer) is None:
                return self._own_line(answer)
            return replies.result_line(self.request, whole(outcome.payload), self.session.era)
        if answer is not None and replies.had_no_effect(answer, self.tool):
            return self._own_line(answer)
        if isinstance(outcome, Failed | Cancelled) or (self.run is None and ended.run is not None):
            return replies.nothing_done(self.name, "it was given up before it began")
        why = self._why_not()
        if isinstance(outcome, Compensated) and not outcome.unsettled:
            return replies.undone(self.name, why)
        if isinstance(outcome, Escalated) or not self._can_be_undone():
            return replies.nobody_knows(self.name, why)
        return replies.being_undone(self.name, why)

    def _own_line(self, answer: ServerAnswer) -> bytes:
        """The end of a task has no id. A client without the task's handle gets it as the answer to its request."""
        if "id" in answer.message:
            return answer.line
        if "result" in answer.message:
            return replies.result_line(self.request, answer.result, self.session.era)
        return to_line({"jsonrpc": "2.0", "id": self.request["id"], **answer.message})

    def _can_be_undone(self) -> bool:
        """False if it is known already that a person will be asked."""
        if self.run is None:
            return self.tool.has_undo
        try:
            undo_for(self.tool, {"arguments": self.arguments, **self._old_state})
        except NeedsPersonError:
            return False
        is_result_lost = self.tool_ended.done() and (self._answer is None or replies.error_of(self._answer) is not None)
        return not (is_result_lost and self.tool.needs_result and self.tool.lookup is None)

    def _why_not(self) -> str:
        if self.run is None:
            return "an earlier call with the same key was given up"
        if self.is_cancelled:
            return "it was cancelled"
        if self._answer is not None:
            said = replies.error_of(self._answer)
            return "it came too late" if said is None else f"it failed: {said}"
        return "its server has ended" if self.tool_ended.done() else "it did not answer in time"
