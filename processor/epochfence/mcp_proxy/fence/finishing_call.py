"""A call to a tool with `in_doubt = "finish"`, which runs to completion even if its client stops waiting.

The call stays open in the log until the server responds. A *repeat* is an identical later call, typically the client's
retry, which waits for this call's result instead of running. A cancelled call may never get a response, so a timer
applies the rules in `cancellations` to it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from weakref import ref

from epochfence.calls import RunningCall
from epochfence.calls.finishing.client_retries import EffectStatus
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
    """`is_blocking` checks whether another call is waiting for one of this call's resources."""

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
        """A hook that receives the call id once the call is open. If it replies to the client, nothing is sent."""
        self.started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolves when the request is sent to the server."""
        self.repeats: list[FinishingCall] = []
        self.is_repeat = False
        """True while this call is waiting for an identical one."""
        self.is_told_to_wait = False
        """Whether the model was informed that this call is still running, or that its outcome is unknown."""
        self.has_task_handle = False
        """Whether the client received an MCP task handle, and so polls the server for the result itself."""
        self.cancellation: Message | None = None
        self.is_cancellation_sent = False
        self._waits_since_s = 0.0
        self._ticking: asyncio.TimerHandle | None = None

    @cached_property
    def digests(self) -> list[str]:
        """The digests that identify an identical call. The first is stored, so it uses scrypt if it covers a secret."""
        plain = call_digest(self.name, self.arguments)
        return [plain] if self.secrets.arguments == self.arguments else [slow_digest(self.server.name, plain), plain]

    @cached_property
    def delivery(self) -> Delivery:
        """Tracks whether this call's outcome has reached the client."""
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
        """Forward a call that turned out not to need fencing, in order. The response goes straight to the client."""
        await self.place_in_line.wait_for_turn()
        self.place_in_line.leave()
        if not self.reply.done():
            self.reply.set_result(None)
            await self.session.pass_on(self.request, self.line)

    async def execute(self, bodies: Bodies, running: RunningCall) -> bytes:
        """Run the tool once the client's earlier calls have been sent."""
        # On a log without ledgers the runtime cannot finish calls, so extend the deadline instead.
        if not running.run.tool.finishes:
            running.run.extend_deadline(FINISH_S)
        try:
            if self.before_sending is not None:
                await self.before_sending(running.call_id)
        except EpochfenceError as error:
            self.tell(self.not_started(str(error)))
        await self.place_in_line.wait_for_turn()
        self.place_in_line.leave()
        return await super().execute(bodies, running)

    async def _ask_server(self, run: Run) -> ServerAnswer:
        assert self.in_core is not None
        # Disable the runtime's retries: only the model may resend a request.
        self.in_core.detach_finishing_call()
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
        """Also restart the deadline, because a lost request may take effect for another `timeout_s`."""
        if self.run is not None and self.run.tool.finishes:
            self.run.restart_timeout(self.tool.timeout_s)
            has_lost_client = self.is_cancelled or self.is_told_to_wait or bool(self.repeats)
            if self.has_succeeded and (has_lost_client or not self.session.presence.reads(self.request["id"])):
                # Move the deadline into the past, so that a success that missed its client is recorded as late.
                self.run.extend_deadline(-self.tool.timeout_s - 1)
        super()._end_waiting()

    def _show_progress_to_repeats(self, notification: Message) -> None:
        """Many clients reset their timeout on each progress notification."""
        for repeat in self.repeats:
            token = repeat.meta.get("progressToken")
            if token is not None and not repeat.reply.done():
                params = notification["params"] | {"progressToken": token}
                repeat.session.say_soon(to_line(notification | {"params": params}))

    async def _follow_task(self, handle: ServerAnswer) -> ServerAnswer:
        """Pass an MCP task's handle to the client, and wait for the task's result so that it can be logged."""
        task = ServerTask(self.session, handle)
        self.session.note_task(task.task_id, is_free=True)
        self.has_task_handle = not self.reply.done()
        self.tell(handle.line)
        return await task.follow()

    @property
    def had_no_effect(self) -> bool:
        """Excludes cancellation acknowledgements and upstream timeouts, after which the tool may still be running."""
        if self.answer is None:
            return False
        if cancellations.only_confirms_cancellation(self.answer) or server_errors.is_timeout_of_a_bridge(self.answer):
            return False
        return super().had_no_effect

    @property
    def evident_fate(self) -> EffectStatus | None:
        """The status that the response proves regardless of the log. A success is final only if there is no undo."""
        if self.had_no_effect:
            return EffectStatus.FAILED
        return EffectStatus.SUCCEEDED if self.has_succeeded and not self.tool.has_undo else None

    @property
    def has_only_a_doubtful_error(self) -> bool:
        """Whether the server returned an error that leaves the effect in doubt, and no undo will follow."""
        if self.answer is None or self.answer.is_lost or self.tool.has_undo:
            return False
        return not self.has_succeeded and not self.had_no_effect

    def seems_given_up_for(self, later: "FinishingCall") -> bool:
        """Whether, as `later_call` arrives, the client seems to have dropped this call without cancelling it."""
        if self.reply.done():
            return False
        if not self.session.presence.reads(self.request["id"]):
            return True
        is_same_client = later.session is self.session and not self.session.has_many_clients
        return is_same_client and later.came_s - self.came_s >= ONE_TURN_S

    def cancel(self, cancellation: Message | None) -> None:
        """Release the client. A call that has started keeps running; any other will never start."""
        if self.reply.done():
            return
        self.is_cancelled = True
        self.reply.set_result(None)
        self.cancellation = cancellation
        self.restart_patience()

    @contextmanager
    def repeating(self, first: "FinishingCall | None") -> Iterator[None]:
        """Mark this call as waiting for an identical one. Pass `original` if this is a retry of a local call."""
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
        """Handle a repeat that stopped waiting. A user who cancels the repeat means to cancel this call."""
        if repeat.cancellation is not None and self.reply.done() and not self.is_cancellation_sent:
            params = repeat.cancellation["params"] | {"requestId": self.request["id"]}
            self.cancellation = repeat.cancellation | {"params": params}
        if not self.is_cancellation_sent:
            self.restart_patience()

    def restart_patience(self) -> None:
        self._waits_since_s = asyncio.get_running_loop().time()
        self._tick()

    def _tick(self) -> None:
        """Forward the cancellation or stop waiting if either is due, and schedule the next check."""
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
