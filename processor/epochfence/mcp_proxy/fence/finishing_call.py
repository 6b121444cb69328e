"""A proxied MCP tool call that runs to completion even if its client stops waiting (`in_doubt = "finish"`).

A client times out on `create_issue`, cancels it, and sends an identical call, a *repeat*. Forwarding both could create
two issues. Instead:

1. The call runtime logs the first call and invokes `execute`, which sends it (`_call_server`).
2. `cancel` holds the cancellation back, since a server sends no result for a cancelled request, even if it ran.
3. The proxy recognizes the repeat, parks it (`waiting_as_repeat`), and gives it the first call's result.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cached_property
from weakref import ref

from epochfence.calls.finishing.client_retries import EffectStatus
from epochfence.calls.finishing.deliveries import TrackedOutcome
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.fence import cancellations, server_errors
from epochfence.mcp_proxy.fence.accounts import scrypt_digest
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.call_order import SendTicket
from epochfence.mcp_proxy.fence.call_replies import describe_not_started
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.held_cancellation import HeldCancellation
from epochfence.mcp_proxy.fence.runtime_mapping import FINISH_TIMEOUT_S, get_settle_s, hash_call
from epochfence.mcp_proxy.transport.messages import RpcMessage, ServerResponse, is_valid_id, to_line
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tasks import ServerTask, is_task_handle


class RunToCompletionCall(ProxiedCall):
    """`is_blocking` checks whether another call is waiting to change the same data. Inherited state:

    - `runtime_call`: the call runtime's handle on this request.
    - `execution`: the logged call's id and deadline, once the request is sent.
    - `response`: what the server returned.
    - `reply`: a future for the encoded message (*line*) that the client gets. None sends nothing.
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
        self.ticket = ticket  # its position in the queue that keeps a client's calls in order
        self.received_at_s = asyncio.get_running_loop().time()

        # Set while `_call_server` runs.
        self.server_wait_started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.has_task_handle = False  # the client polls the server for the result itself

        # Set by the code that detects repeats.
        self.before_sending: Callable[[str], Awaitable[None]] | None = None
        """Takes the call id, and looks for an identical call on other proxies. If it replies, nothing is sent."""
        self.repeats: list[RunToCompletionCall] = []
        self.is_repeat = False
        self.was_reported_running = False  # the model was told that this call is still running or in doubt

        self.cancellation = HeldCancellation(self.settle_s, is_blocking, self.repeats)

    @cached_property
    def digests(self) -> list[str]:
        """Hashes of the tool and arguments. This call repeats an earlier one that was stored under any of them."""
        digest = hash_call(self.name, self.arguments)
        has_secrets = self.masker.masked_arguments != self.arguments
        # The first is logged, so secrets need a slow hash. The fast one still matches calls from older releases.
        return [scrypt_digest(self.server_config.name, digest), digest] if has_secrets else [digest]

    @cached_property
    def delivery(self) -> TrackedOutcome:
        """Tracks whether this call's outcome has reached the client."""
        return TrackedOutcome(
            self.identity.first_id,  # provisional: the runtime chooses the final call id
            f"{self.server_config.name}/{self.name}",
            self.received_at_s,
            digest=self.digests[0],
            account_digest=self.session.account.account_digest,  # decides who may receive the outcome
            identity_digest=self.session.account.identity_digest,  # identifies the account across token rotation
            timeout_ms=int(self.tool_config.timeout_s * 1000),
            client=ref(self.session),
        )

    async def pass_through(self) -> None:
        """Forward a call that turned out not to need logging, in order. The response goes straight to the client."""
        await self.ticket.wait_for_turn()
        self.ticket.release()
        if self.is_client_waiting:
            self.reply.set_result(None)
            await self.session.forward_to_server(self.request, self.line)

    async def execute(self, body_store: BodyStore, context: ExecutionContext) -> bytes:
        """Run the tool once the client's earlier calls have been sent."""
        if _legacy_undoes_on_timeout(context.run):
            context.run.deadline.extend(FINISH_TIMEOUT_S)  # a day, to hold off the undo
        try:
            if self.before_sending is not None:
                await self.before_sending(context.call_id)
        except EpochfenceError as error:
            self.send_reply(describe_not_started(self, str(error)))
        await self.ticket.wait_for_turn()
        self.ticket.release()
        return await super().execute(body_store, context)  # runs `_call_server`, or raises NoEffect if replied to

    async def _call_server(self, execution: ToolExecution) -> ServerResponse:
        assert self.runtime_call is not None
        # The runtime has its own way to finish a call, which retries. Here only the model may resend a request.
        self.runtime_call.detach_forward_recovery()
        self.delivery.call_id = execution.call_id
        self.delivery.arguments = self.logged_arguments
        self.server_wait_started.set_result(None)
        token = self.meta.get("progressToken")
        if is_valid_id(token):
            self.session.on_progress[token] = self._forward_progress_to_repeats
        try:
            response = await self.session.request(self.request, self.line)
        finally:
            if is_valid_id(token) and self.session.on_progress.get(token) == self._forward_progress_to_repeats:
                del self.session.on_progress[token]
        return await self._follow_task(response) if is_task_handle(response) else response

    def stop_waiting_for_server(self) -> None:
        """Fix the final deadline, once the server has responded or the proxy has stopped expecting a response."""
        if self.execution is not None and not _legacy_undoes_on_timeout(self.execution):
            # The deadline becomes now + `timeout_s`, since a lost request may take effect for that much longer.
            self.execution.deadline.restart(self.tool_config.timeout_s)
            if self.has_succeeded and self._has_client_stopped_waiting():
                to_one_second_ago_s = -self.tool_config.timeout_s - 1
                self.execution.deadline.extend(to_one_second_ago_s)  # the effect is kept, but reports show it as late
        super().stop_waiting_for_server()

    def _has_client_stopped_waiting(self) -> bool:
        has_moved_on = self.is_cancelled or self.was_reported_running or bool(self.repeats)
        return has_moved_on or not self.session.presence.is_reading(self.request["id"])

    def _forward_progress_to_repeats(self, notification: RpcMessage) -> None:
        """Many clients reset their timeout on each progress notification."""
        for repeat in self.repeats:
            token = repeat.meta.get("progressToken")
            if token is not None and repeat.is_client_waiting:
                params = notification["params"] | {"progressToken": token}
                repeat.session.send_to_client_nowait(to_line(notification | {"params": params}))

    async def _follow_task(self, handle: ServerResponse) -> ServerResponse:
        """Pass an MCP task's handle to the client, and wait for the task's result so that it can be logged."""
        task = ServerTask(self.session, handle)
        self.session.mcp_tasks.set_routing(task.task_id, is_passthrough=True)
        self.has_task_handle = self.is_client_waiting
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
    def proven_status(self) -> EffectStatus | None:
        """What the response alone proves, if anything. A success proves nothing if it could have been undone since."""
        if self.had_no_effect:
            return EffectStatus.FAILED
        return EffectStatus.SUCCEEDED if self.has_succeeded and not self.tool_config.has_undo else None

    def cancel(self, cancellation: RpcMessage | None) -> None:
        """Release the client. A call that has started keeps running; any other will never start."""
        if not self.is_client_waiting:
            return
        self.is_cancelled = True
        self.reply.set_result(None)
        self.cancellation.hold(self, cancellation)

    @contextmanager
    def waiting_as_repeat(self, original: "RunToCompletionCall | None") -> Iterator[None]:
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
                original.cancellation.restart_after_repeat(original, self.cancellation.message)


def _legacy_undoes_on_timeout(execution: ToolExecution) -> bool:
    """During an upgrade, the log may not support finishing yet, and has calls undone at their deadline."""
    return not execution.tool.finishes
