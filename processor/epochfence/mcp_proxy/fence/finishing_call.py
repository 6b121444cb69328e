"""A proxied MCP tool call that runs to completion even if its client stops waiting (`in_doubt = "finish"`).

A client times out on `create_issue`, cancels it, and sends an identical call, a *repeat*. Forwarding both could create
two issues. Instead:

1. The call runtime logs the first call and invokes `execute`, which sends it (`_call_server`).
2. `cancel` holds the cancellation back, since a server sends no result for a cancelled request, even if it ran.
3. The module `client_retries` recognizes the repeat, parks it (`waiting_as_repeat`), and gives it the first result.
4. If no repeat comes, `_poll_cancellation` forwards the cancellation after all.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from weakref import ref

from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.calls.finishing.delivery import Delivery
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import cancellations, server_errors
from epochfence.mcp_proxy.fence.accounts import scrypt_digest
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.call_order import SendTicket
from epochfence.mcp_proxy.fence.cancellations import CancellationAction, CancelledCall
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.runtime_mapping import FINISH_TIMEOUT_S, get_settle_s, hash_call
from epochfence.mcp_proxy.transport.client_presence import TURN_WINDOW_S
from epochfence.mcp_proxy.transport.messages import RpcMessage, ServerResponse, is_valid_id, to_line
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tasks import ServerTask, is_task_handle

_POLL_INTERVAL_S = 0.5


class FinishingCall(ProxiedCall):
    """`is_blocking` checks whether another call is waiting to change the same data.

    The base class has the server's `response`, and the future `reply`, which is done once the client no longer waits.
    """

    def __init__(
        self,
        session: Session,
        request: RpcMessage,
        line: bytes,
        tool: ToolConfig,
        server: ServerConfig,
        is_blocking: Callable[[ProxiedCall], bool],
        ticket: SendTicket,
    ) -> None:
        super().__init__(session, request, line, tool, server)
        self.settle_s = get_settle_s(server, tool)  # how long after its timeout a request may still take effect
        self._is_blocking = is_blocking
        self.ticket = ticket  # its position in the queue that keeps a client's calls in order
        self.received_at_s = asyncio.get_running_loop().time()

        # Set while `_call_server` runs.
        self.started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.has_task_handle = False  # the client polls the server for the result itself

        # Set by `client_retries`.
        self.before_sending: Callable[[str], Awaitable[None]] | None = None
        """Looks for an identical call on other proxies. If it replies to the client, nothing is sent."""
        self.repeats: list[FinishingCall] = []
        self.is_repeat = False
        self.was_reported_pending = False  # the model was told that this call is still running or in doubt

        # The cancellation that is held back.
        self.cancellation: RpcMessage | None = None
        self.is_cancellation_sent = False
        self._wait_started_s = 0.0
        self._cancellation_timer: asyncio.TimerHandle | None = None

    @cached_property
    def digests(self) -> list[str]:
        """Hashes that identify a repeat. The first is logged, so it is a slow hash if the arguments hold secrets."""
        digest = hash_call(self.name, self.arguments)
        has_secrets = self.secrets.arguments != self.arguments  # masking changed them
        return [scrypt_digest(self.server.name, digest), digest] if has_secrets else [digest]

    @cached_property
    def delivery(self) -> Delivery:
        """Tracks whether this call's outcome has reached the client."""
        return Delivery(
            self.identity.base_id,
            f"{self.server.name}/{self.name}",
            self.received_at_s,
            digest=self.digests[0],
            account_digest=self.session.account.environment_digest,
            identity_digest=self.session.account.identity_digest,  # identifies the account across token rotation
            timeout_ms=int(self.tool.timeout_s * 1000),
            client=ref(self.session),
        )

    async def pass_through(self) -> None:
        """Forward a call that turned out not to need fencing, in order. The response goes straight to the client."""
        await self.ticket.wait_for_turn()
        self.ticket.release()
        if not self.reply.done():
            self.reply.set_result(None)
            await self.session.forward_to_server(self.request, self.line)

    async def execute(self, body_store: BodyStore, running: ExecutionContext) -> bytes:
        """Run the tool once the client's earlier calls have been sent."""
        if _legacy_undoes_on_timeout(running.execution):
            running.execution.deadline.extend(FINISH_TIMEOUT_S)
        try:
            if self.before_sending is not None:
                await self.before_sending(running.call_id)
        except EpochfenceError as error:
            self.send_reply(self.describe_not_started(str(error)))
        await self.ticket.wait_for_turn()
        self.ticket.release()
        return await super().execute(body_store, running)

    async def _call_server(self, run: ToolExecution) -> ServerResponse:
        assert self.runtime_call is not None
        # Disable the runtime's retries: only the model may resend a request.
        self.runtime_call.detach_forward_recovery()
        self.delivery.call_id = run.call_id
        self.delivery.arguments = self.bodies[0]  # as encoded for the log
        self.started.set_result(None)
        token = self.meta.get("progressToken")
        if is_valid_id(token):
            self.session.on_progress[token] = self._forward_progress_to_repeats
        try:
            response = await self.session.request(self.request, self.line)
        finally:
            if is_valid_id(token) and self.session.on_progress.get(token) == self._forward_progress_to_repeats:
                del self.session.on_progress[token]
        return await self._follow_task(response) if is_task_handle(response) else response

    def _stop_waiting_for_server(self) -> None:
        """Set the deadline that the result is logged against. Also called by the base class after `_call_server`."""
        if self.run is not None and not _legacy_undoes_on_timeout(self.run):
            self.run.deadline.restart(self.tool.timeout_s)  # a lost request may take effect for that much longer
            if self.has_succeeded and self._has_client_stopped_waiting():
                self._mark_result_as_late(self.run)
        super()._stop_waiting_for_server()

    def _has_client_stopped_waiting(self) -> bool:
        has_moved_on = self.is_cancelled or self.was_reported_pending or bool(self.repeats)
        return has_moved_on or not self.session.presence.is_reading(self.request["id"])

    def _mark_result_as_late(self, run: ToolExecution) -> None:
        """Move the restarted deadline into the past, so that reports show the result as late. It is still kept."""
        run.deadline.extend(-self.tool.timeout_s - 1)

    def _forward_progress_to_repeats(self, notification: RpcMessage) -> None:
        """Many clients reset their timeout on each progress notification."""
        for repeat in self.repeats:
            token = repeat.meta.get("progressToken")
            if token is not None and not repeat.reply.done():
                params = notification["params"] | {"progressToken": token}
                repeat.session.send_to_client_nowait(to_line(notification | {"params": params}))

    async def _follow_task(self, handle: ServerResponse) -> ServerResponse:
        """Pass an MCP task's handle to the client, and wait for the task's result so that it can be logged."""
        task = ServerTask(self.session, handle)
        self.session.mcp_tasks.set_routing(task.task_id, is_passthrough=True)
        self.has_task_handle = not self.reply.done()
        self.send_reply(handle.line)
        return await task.poll_until_finished()

    @property
    def had_no_effect(self) -> bool:
        """Excludes cancellation acknowledgements and upstream timeouts, after which the tool may still be running."""
        if self.response is None:
            return False
        if cancellations.is_cancellation_ack(self.response) or server_errors.is_upstream_timeout(self.response):
            return False
        return super().had_no_effect

    @property
    def reusable_refusal(self) -> ServerResponse | None:
        """The error to give a waiting repeat too: the call did nothing, and not because it was cancelled."""
        return self.response if self.had_no_effect and not self.is_cancellation_sent else None

    @property
    def proven_status(self) -> EffectStatus | None:
        """The effect's status, or None if the response cannot prove it. With an undo, even a success may be gone."""
        if self.had_no_effect:
            return EffectStatus.FAILED
        return EffectStatus.SUCCEEDED if self.has_succeeded and not self.tool.has_undo else None

    @property
    def has_ambiguous_error(self) -> bool:
        """Whether the server returned an error that leaves the effect in doubt, and no undo will follow."""
        if self.response is None or self.response.is_lost or self.tool.has_undo:
            return False
        return not self.has_succeeded and not self.had_no_effect

    def appears_abandoned(self, later_call: "FinishingCall") -> bool:
        """Whether, as `later_call` arrives, the client seems to have dropped this call without cancelling it."""
        if self.reply.done():
            return False
        if not self.session.presence.is_reading(self.request["id"]):
            return True
        is_same_client = later_call.session is self.session and not self.session.is_shared
        # Calls from one model turn arrive within this window, so a later one suggests that the model has moved on.
        return is_same_client and later_call.received_at_s - self.received_at_s >= TURN_WINDOW_S

    def cancel(self, cancellation: RpcMessage | None) -> None:
        """Release the client. A call that has started keeps running; any other will never start."""
        if self.reply.done():
            return
        self.is_cancelled = True
        self.reply.set_result(None)
        self.cancellation = cancellation
        self.restart_cancellation_timer()

    @contextmanager
    def waiting_as_repeat(self, original: "FinishingCall | None") -> Iterator[None]:
        """Mark this call as waiting for an identical one. Pass `original` to hold back its cancellation meanwhile."""
        self.is_repeat = True
        self.ticket.release()
        if original is not None:
            original.repeats.append(self)
        try:
            yield
        finally:
            self.is_repeat = False
            if original is not None:
                original.repeats.remove(self)
                original.inherit_cancellation(self)

    def inherit_cancellation(self, repeat: "FinishingCall") -> None:
        """A user who cancels the repeat means to cancel this call."""
        if repeat.cancellation is not None and self.reply.done() and not self.is_cancellation_sent:
            params = repeat.cancellation["params"] | {"requestId": self.request["id"]}
            self.cancellation = repeat.cancellation | {"params": params}
        if not self.is_cancellation_sent:
            self.restart_cancellation_timer()

    def restart_cancellation_timer(self) -> None:
        self._wait_started_s = asyncio.get_running_loop().time()
        self._poll_cancellation()

    def _poll_cancellation(self) -> None:
        """Forward the held cancellation (SEND), and later stop waiting for the server (ABORT).

        client times out --(no repeat comes)--> SEND --(no response comes)--> ABORT
        user cancels -------------------------> SEND

        Each wait lasts the configured `linger_s`, but at most `settle_s` while this call blocks another.
        """
        if self._cancellation_timer is not None:
            self._cancellation_timer.cancel()
        if self.cancellation is None or not self.is_sent or self.server_wait_done.done():
            return
        loop = asyncio.get_running_loop()
        state = CancelledCall(
            is_cancellation_sent=self.is_cancellation_sent,
            is_timeout=cancellations.is_timeout(self.cancellation),
            has_waiting_repeat=bool(self.repeats),
            is_blocking=self._is_blocking(self),
            waited_s=loop.time() - self._wait_started_s,
        )
        action = cancellations.choose_action(state, self.server.linger_s, self.settle_s)
        if action is CancellationAction.ABORT:
            self._stop_waiting_for_server()
            return
        if action is CancellationAction.SEND:
            self.session.send_cancellation(self.cancellation)
            self.is_cancellation_sent = True
            self._wait_started_s = loop.time()
        self._cancellation_timer = loop.call_later(_POLL_INTERVAL_S, self._poll_cancellation)


def _legacy_undoes_on_timeout(run: ToolExecution) -> bool:
    """During an upgrade, the log may support only `in_doubt = "undo"`. A distant deadline then holds off the undo."""
    return not run.tool.recovers_forward
