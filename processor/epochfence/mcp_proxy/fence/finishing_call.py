"""A call of a tool with `in_doubt = "finish"`, as its server sees it. It has no deadline, and is never cut off.

The call stays open in the log until the server answers. Only a cancelled call may never get an answer. `cancellations`
has the rules for such a call, and this module follows them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from weakref import ref

from epochfence.calls import RunningCall
from epochfence.calls.finishing.client_retries import Fate
from epochfence.calls.finishing.deliveries import Delivery
from epochfence.calls.run_state import Run
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import cancellations, server_errors
from epochfence.mcp_proxy.fence.accounts import slow_digest
from epochfence.mcp_proxy.fence.bodies import Bodies
from epochfence.mcp_proxy.fence.call_order import PlaceInLine
from epochfence.mcp_proxy.fence.cancellations import CancellationStep, CancelledCall
from epochfence.mcp_proxy.fence.core_terms import FINISH_S, call_digest, settle_s_of
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.transport.client_presence import ONE_TURN_S
from epochfence.mcp_proxy.transport.messages import Message, ServerAnswer, is_id, to_line
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tasks import ServerTask, is_handle

_TICK_S = 0.5


class FinishingCall(ProxiedCall):
    """A request that runs to its end, also if its client waits no longer.

    `is_blocking` says whether another call waits for a resource of this one.
    """

    def __init__(
        self,
        session: Session,
        request: Message,
        line: bytes,
        tool: ToolConfig,
        server: ServerConfig,
        is_blocking: Callable[[ProxiedCall], bool],
        place_in_line: PlaceInLine,
    ) -> None:
        super().__init__(session, request, line, tool, server)
        self.settle_s = settle_s_of(server, tool)
        self._is_blocking = is_blocking
        self.place_in_line = place_in_line
        self.came_s = asyncio.get_running_loop().time()
        self.before_sending: Callable[[str], Awaitable[None]] | None = None
        """Gets the call_id when the call is open. If it gives the client a reply, the call is not sent."""
        self.started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the server has got the request."""
        self.repeats: list[FinishingCall] = []
        """The equal calls that wait for this call's answer."""
        self.is_repeat = False
        """Whether this call waits for an equal call."""
        self.is_told_to_wait = False
        """Whether the model has read that this call is under way, or that its end is not known."""
        self.has_task_handle = False
        """Whether the client has got the handle of a task. Then it asks the server for the end."""
        self.cancellation: Message | None = None
        self.is_cancellation_sent = False
        self._waits_since_s = 0.0
        self._ticking: asyncio.TimerHandle | None = None

    @cached_property
    def digests(self) -> list[str]:
        """The digests that an equal call may have. The first is stored, and is slow if it covers a secret."""
        plain = call_digest(self.name, self.arguments)
        return [plain] if self.secrets.arguments == self.arguments else [slow_digest(self.server.name, plain), plain]

    @cached_property
    def delivery(self) -> Delivery:
        """The outcome that is owed to the client."""
        return Delivery(
            self.identity.first_id,
            f"{self.server.name}/{self.name}",
            self.came_s,
            digest=self.digests[0],
            environment=self.session.account.environment,
            lasting=self.session.account.lasting,
            timeout_ms=int(self.tool.timeout_s * 1000),
            client=ref(self.session),
        )

    async def pass_through(self) -> None:
        """The tool is not fenced after all. Send the call in its turn, and let the server answer the client."""
        await self.place_in_line.wait_for_turn()
        self.place_in_line.leave()
        if not self.reply.done():
            self.reply.set_result(None)
            await self.session.pass_on(self.request, self.line)

    async def execute(self, bodies: Bodies, running: RunningCall) -> bytes:
        """Wait for the client's earlier calls to be sent, and run the tool for the core."""
        if not running.run.tool.finishes:  # the log has no ledgers
            running.run.postpone(FINISH_S)
        try:
            if self.before_sending is not None:
                await self.before_sending(running.call_id)
        except EpochfenceError as error:
            self.tell(self.not_started(str(error)))
        await self.place_in_line.wait_for_turn()
        self.place_in_line.leave()
        return await super().execute(bodies, running)

    async def _ask_server(self, run: Run) -> ServerAnswer:
        """Send the request, and follow a task to its end. Raises ServerGoneError."""
        assert self.in_core is not None
        self.in_core.leave_finishing_call()  # only the model sends a request again
        self.delivery.call_id = run.call_id
        self.delivery.arguments = self.bodies[0]
        self.started.set_result(None)
        token = self.meta.get("progressToken")
        if is_id(token):
            self.session.on_progress[token] = self._show_progress_to_repeats
        try:
            answer = await self.session.request(self.request, self.line)
        finally:
            if is_id(token) and self.session.on_progress.get(token) == self._show_progress_to_repeats:
                del self.session.on_progress[token]
        if is_handle(answer):
            return await self._follow_task(answer)
        return answer

    def _end_waiting(self) -> None:
        """Also set the deadline: an answer without a client is late, and a lost request may land for `timeout_s`."""
        if self.run is not None and self.run.tool.finishes:
            self.run.restart(self.tool.timeout_s)
            has_lost_client = self.is_cancelled or self.is_told_to_wait or bool(self.repeats)
            if self.has_succeeded and (has_lost_client or not self.session.presence.reads(self.request["id"])):
                self.run.postpone(-self.tool.timeout_s - 1)
        super()._end_waiting()

    def _show_progress_to_repeats(self, notification: Message) -> None:
        """Pass the server's progress on to the waiting repeats, because it resets the timeout of many clients."""
        for repeat in self.repeats:
            token = repeat.meta.get("progressToken")
            if token is not None and not repeat.reply.done():
                params = notification["params"] | {"progressToken": token}
                repeat.session.say_soon(to_line(notification | {"params": params}))

    async def _follow_task(self, handle: ServerAnswer) -> ServerAnswer:
        """Give the client the handle, and return the task's end for the log. The server answers for the task."""
        task = ServerTask(self.session, handle)
        self.session.note_task(task.task_id, is_free=True)
        self.has_task_handle = not self.reply.done()
        self.tell(handle.line)
        return await task.follow()

    @property
    def had_no_effect(self) -> bool:
        """Whether the server has answered that the call did nothing.

        The confirmation of a cancellation and the timeout of a bridge do not say that, because the tool may still run.
        """
        if self.answer is None:
            return False
        if cancellations.only_confirms_cancellation(self.answer) or server_errors.is_timeout_of_a_bridge(self.answer):
            return False
        return super().had_no_effect

    @property
    def evident_fate(self) -> Fate | None:
        """The fate that the server's answer proves, whatever the log says. An undo may still remove a success."""
        if self.had_no_effect:
            return Fate.FAILED
        return Fate.SUCCEEDED if self.has_succeeded and not self.tool.has_undo else None

    @property
    def has_only_a_doubtful_error(self) -> bool:
        """Whether the server itself has answered with an error that leaves the effect in doubt, and no undo follows."""
        if self.answer is None or self.answer.is_lost or self.tool.has_undo:
            return False
        return not self.has_succeeded and not self.had_no_effect

    # ---- a client that waits no longer ------------------------------------------------------------------------------

    def seems_given_up_for(self, later: "FinishingCall") -> bool:
        """Whether a later call shows that the client has given this one up, although it has sent no cancellation."""
        if self.reply.done():
            return False
        if not self.session.presence.reads(self.request["id"]):
            return True
        is_same_client = later.session is self.session and not self.session.has_many_clients
        return is_same_client and later.came_s - self.came_s >= ONE_TURN_S

    def cancel(self, cancellation: Message | None) -> None:
        """The client waits no longer. A call that has not started never will, and any other runs on."""
        if self.reply.done():
            return
        self.is_cancelled = True
        self.reply.set_result(None)
        self.cancellation = cancellation
        self.restart_patience()

    @contextmanager
    def repeating(self, first: "FinishingCall | None") -> Iterator[None]:
        """Mark this call as waiting for an equal one. `first` is that call, if it runs here and this is its retry."""
        self.is_repeat = True
        self.place_in_line.leave()
        if first is not None:
            first.repeats.append(self)
        try:
            yield
        finally:
            self.is_repeat = False
            if first is not None:
                first.repeats.remove(self)
                first.take_cancellation_of(self)

    def take_cancellation_of(self, repeat: "FinishingCall") -> None:
        """A repeat of this call waits no longer. If a user has cancelled the repeat, the user means this call."""
        if repeat.cancellation is not None and self.reply.done() and not self.is_cancellation_sent:
            params = repeat.cancellation["params"] | {"requestId": self.request["id"]}
            self.cancellation = repeat.cancellation | {"params": params}
        if not self.is_cancellation_sent:
            self.restart_patience()

    def restart_patience(self) -> None:
        """Restart the wait for a cancelled call, and do the step that is due."""
        self._waits_since_s = asyncio.get_running_loop().time()
        self._tick()

    def _tick(self) -> None:
        """Do the step that is due for a cancelled call without an answer, and look again shortly."""
        if self._ticking is not None:
            self._ticking.cancel()
        if self.cancellation is None or self.run is None or self.waiting_ended.done():
            return
        loop = asyncio.get_running_loop()
        facts = CancelledCall(
            is_sent=self.is_cancellation_sent,
            is_timeout=cancellations.is_timeout(self.cancellation),
            is_repeated=bool(self.repeats),
            blocks_a_call=self._is_blocking(self),
            waited_s=loop.time() - self._waits_since_s,
        )
        step = cancellations.next_step(facts, self.server.linger_s, self.settle_s)
        if step is CancellationStep.GIVE_UP:
            self._end_waiting()
            return
        if step is CancellationStep.SEND:
            self.session.send_cancellation(self.cancellation)
            self.is_cancellation_sent = True
            self._waits_since_s = loop.time()
        self._ticking = loop.call_later(_TICK_S, self._tick)
