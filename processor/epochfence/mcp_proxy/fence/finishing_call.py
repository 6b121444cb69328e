"""A proxied MCP tool call that runs to completion even if its client stops waiting.

A client times out on `create_issue`, cancels it, and sends a duplicate. Forwarding both could create two issues. So the
original's `cancel` holds the cancellation back (see `cancellations`), and the duplicate, a second instance of this
class, waits in `waiting_for_original` for the original's `outcome` (see `client_retries`).

The runtime still keeps a deadline for the call, at first the tool's timeout. Passing it normally undoes nothing. It
only tells the runtime until when a lost request may take effect, and whether reports should show a result as late.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import cached_property

from epochfence.calls.finishing.duplicate_rules import EffectStatus
from epochfence.calls.keys.equality import DigestKey
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.errors import EpochfenceError
from epochfence.mcp_proxy.config import ServerConfig, ToolConfig
from epochfence.mcp_proxy.deliveries.tracked_outcome import TrackedOutcome
from epochfence.mcp_proxy.fence import server_errors
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.call_order import SendTicket
from epochfence.mcp_proxy.fence.call_replies import describe_not_started
from epochfence.mcp_proxy.fence.cancellations import HeldCancellation
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.recipients import create_tracked_outcome
from epochfence.mcp_proxy.fence.request_digests import ProxiedRequest
from epochfence.mcp_proxy.fence.runtime_mapping import FINISH_TIMEOUT_S, get_max_effect_delay_s
from epochfence.mcp_proxy.transport.messages import RpcMessage, ServerResponse, is_valid_id, to_line
from epochfence.mcp_proxy.transport.session import Session
from epochfence.mcp_proxy.transport.tasks import ServerTask, is_task_handle


def has_fallen_back_to_undo(execution: ToolExecution) -> bool:
    """Whether the call runs in "undo" mode, because its config was reloaded while it waited for the log."""
    return execution.tool.in_doubt != "finish"


class RunToCompletionCall(ProxiedCall):
    """`ProxiedCall` describes the stages of a call, and the attributes that are set in each."""

    def __init__(
        self,
        session: Session,
        request: RpcMessage,
        raw_request: bytes,
        tool: ToolConfig,
        server: ServerConfig,
        blocks_another_call: Callable[[ProxiedCall], bool],
        ticket: SendTicket,
    ) -> None:
        super().__init__(session, request, raw_request, tool, server)
        self.max_effect_delay_s = get_max_effect_delay_s(server, tool)
        self.ticket = ticket  # keeps a client's calls in order

        self.sending_started: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.client_polls_for_result = False  # it got an MCP task handle, so the proxy owes it no result

        self.waiting_duplicates: list[RunToCompletionCall] = []
        self.cancellation = HeldCancellation(self.max_effect_delay_s, blocks_another_call, self.waiting_duplicates)

        self.reply_if_duplicate_of_remote_call: Callable[[str], Awaitable[None]] | None = None
        """Set by `CallSupervisor`. Given this call's id, looks for its original in other proxies, and may reply."""
        self.digest_keys: tuple[DigestKey, ...] = ()  # set once the log is connected, before any comparison
        self.was_reported_running = False  # the model knows that the call started, so must be told if it fails

    @cached_property
    def comparable(self) -> ProxiedRequest:
        return ProxiedRequest(self, self.digest_keys)

    @cached_property
    def outcome(self) -> TrackedOutcome:
        """The call's status and result, kept until a client has received them."""
        return create_tracked_outcome(self, self.received_at_s, digest=self.comparable.digest)

    def may_repeat(self, other: TrackedOutcome) -> bool:
        return other.tool == self.outcome.tool and self.comparable.may_equal(other.digest)

    async def execute(self, body_store: BodyStore, context: ExecutionContext) -> bytes:
        """Wait for this call's turn and send it. Raises NoEffect instead if it is answered or cancelled by then."""
        if has_fallen_back_to_undo(context.run):
            context.run.deadline.extend(FINISH_TIMEOUT_S)  # by a day, so that the call can complete all the same
        try:
            if self.reply_if_duplicate_of_remote_call is not None:
                await self.reply_if_duplicate_of_remote_call(context.call_id)
        except EpochfenceError as error:
            self.send_reply(describe_not_started(self, str(error)))
        await self.ticket.wait_for_turn()
        # Release before sending: the line below returns only with the response, and later calls must not wait for that.
        # The order still holds, since the next call cannot wake before this task yields, in `session.request`.
        self.ticket.release()
        return await super().execute(body_store, context)  # skips `_call_server` if a reply was sent above

    async def _call_server(self, execution: ToolExecution) -> ServerResponse:
        assert self.runtime_call is not None
        # "finish" mode keeps a late result, as wanted, but also retries. Stop that: only the model may resend.
        self.runtime_call.detach_forward_recovery()
        self.outcome.mark_logged(execution.call_id, self.logged_arguments)
        self.sending_started.set_result(None)
        response = await self._send_rounds(execution)
        return await self._follow_task(response) if is_task_handle(response) else response

    async def _send_round(self, execution: ToolExecution) -> ServerResponse:
        progress_token = self.meta.get("progressToken")
        if is_valid_id(progress_token):
            self.session.on_progress[progress_token] = self._forward_progress_to_duplicates
        try:
            return await self.session.request(self.request, self.raw_request)
        finally:
            listener = self.session.on_progress.get(progress_token) if is_valid_id(progress_token) else None
            if listener == self._forward_progress_to_duplicates:  # unless a later call has reused the token
                del self.session.on_progress[progress_token]

    def _forward_progress_to_duplicates(self, notification: RpcMessage) -> None:
        """Many clients reset their timeout on each progress notification."""
        for duplicate in self.waiting_duplicates:
            progress_token = duplicate.meta.get("progressToken")
            if progress_token is not None and duplicate.needs_reply:
                params = notification["params"] | {"progressToken": progress_token}
                duplicate.session.send_to_client_nowait(to_line(notification | {"params": params}))

    async def _follow_task(self, handle: ServerResponse) -> ServerResponse:
        """The server runs the call as an MCP task. Let the client poll it, and poll too, to log the result."""
        task = ServerTask(self.session, handle)
        self.session.mcp_tasks.set_routing(task.task_id, is_passthrough=True)
        self.client_polls_for_result = self.needs_reply
        self.send_reply(handle.line)
        return await task.poll_until_finished()

    def cancel(self, cancellation: RpcMessage | None) -> None:
        """Release the client. A call that has started keeps running; any other will never start."""
        if not self.needs_reply:
            return
        self.is_cancelled = True
        self.reply.set_result(None)  # a cancelled request gets no reply
        self.cancellation.hold(self, cancellation)

    @contextmanager
    def waiting_for_original(self, original: "RunToCompletionCall | None") -> Iterator[None]:
        """Mark this call as waiting for an identical one, and hold back that one's cancellation meanwhile.

        `original` is None if it is not running in this process, or if this call may be deliberate instead of a retry.
        """
        self.is_waiting_for_original = True
        self.ticket.release()
        if original is not None:
            original.waiting_duplicates.append(self)
        try:
            yield
        finally:
            self.is_waiting_for_original = False
            if original is not None:
                original.waiting_duplicates.remove(self)
                # A user who cancels the duplicate means to stop the work, which the server knows only as the original.
                # So this call's cancellation, if any, replaces the one that is held for the original.
                original.cancellation.restart_hold(original, self.cancellation.message)

    def stop_waiting_for_server(self) -> None:
        """Set the final deadline, and wake `CallSupervisor`."""
        if self.execution is not None and not has_fallen_back_to_undo(self.execution):
            is_late_success = self.has_succeeded and self._has_client_stopped_waiting()
            timeout_s = self.tool_config.timeout_s
            self.execution.deadline.restart(timeout_s)  # a lost request may still be running, so allow a full timeout
            if is_late_success:  # the result is kept, but must miss the deadline to show as late in reports
                self.execution.deadline.extend(-timeout_s - 1)  # to one second ago
        super().stop_waiting_for_server()

    def _has_client_stopped_waiting(self) -> bool:
        has_moved_on = self.is_cancelled or self.was_reported_running or bool(self.waiting_duplicates)
        return has_moved_on or not self.session.presence.is_response_stream_open(self.request["id"])

    @property
    def had_no_effect(self) -> bool:
        """Whether the response proves that the tool did nothing. After a cancellation or timeout, it may still run."""
        if self.response is None:
            return False
        if server_errors.is_unanswered(self.response):
            return False
        return super().had_no_effect

    @property
    def status_proven_by_response(self) -> EffectStatus | None:
        """What the response alone proves, if anything. If the tool has an undo, a success may be rolled back."""
        if self.had_no_effect:
            return EffectStatus.FAILED
        return EffectStatus.SUCCEEDED if self.has_succeeded and not self.tool_config.has_undo else None
