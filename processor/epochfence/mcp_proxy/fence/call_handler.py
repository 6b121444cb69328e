"""Routes each MCP `tools/call` request that the proxy intercepts, and makes sure that its client gets a reply.

A tool's `in_doubt` setting says what happens if the client stops waiting for `create_issue`:

- "undo": the call is aborted, and the issue is deleted (`UndoableCall`).
- "finish", or *forward recovery*: the call runs on, and a *repeat* (an identical call) gets its result. Its
  `delivery` holds the outcome, which is *pending* until the client has received it.

A tool that the config does not name starts out as a `ForwardRecoveryCall`. It is forwarded without being logged if it
proves to be read-only, or if the config has `other_tools = "pass"`.
"""

import asyncio
from contextlib import suppress
from weakref import WeakKeyDictionary, WeakSet

from epochfence.calls.key_conflicts import KeyConflictError
from epochfence.calls.request import CallResult
from epochfence.errors import EpochfenceError
from epochfence.logger import Logger
from epochfence.mcp_proxy.fence import model_messages, unconfigured_tools
from epochfence.mcp_proxy.fence.account_keys import PerhapsRepeatedError
from epochfence.mcp_proxy.fence.call_order import CallOrder
from epochfence.mcp_proxy.fence.call_replies import build_reply, describe_not_started
from epochfence.mcp_proxy.fence.call_supervisor import CallSupervisor
from epochfence.mcp_proxy.fence.client_retries import RepeatHandler
from epochfence.mcp_proxy.fence.fence_state import FenceState
from epochfence.mcp_proxy.fence.fenced_call import ProxiedCall
from epochfence.mcp_proxy.fence.forward_recovery_call import ForwardRecoveryCall
from epochfence.mcp_proxy.fence.keyed_calls import find_key_problem
from epochfence.mcp_proxy.fence.tool_registry import ToolRegistry
from epochfence.mcp_proxy.fence.undoable_call import UndoableCall
from epochfence.mcp_proxy.transport.messages import RpcMessage
from epochfence.mcp_proxy.transport.session import Session
from epochfence.system.asyncio_compat import timeout

log = Logger()

_CATCH_UP_TIMEOUT_S = 5.0
"""A client's first call may be read-only, and must then proceed even if the log is unavailable."""


class CallHandler:
    def __init__(self, state: FenceState, tools: ToolRegistry) -> None:
        self._state = state
        self._tools = tools
        self._repeat_handler = RepeatHandler(state)
        self.supervisor = CallSupervisor(state, self._repeat_handler)  # sees forward recovery through, and replies
        self._order = CallOrder()
        self._prepare_locks: WeakKeyDictionary[Session, asyncio.Lock] = WeakKeyDictionary()
        self._prepared_sessions: WeakSet[Session] = WeakSet()

    def must_intercept_unconfigured(self, session: Session, tool: str) -> bool:
        """Whether a call to a tool that the config does not name must come here, even if only to be forwarded."""
        if self._order.has_unsent_calls(session):
            return True  # it must not overtake them
        if not self._state.config.recovers_forward:
            return False  # no tool uses forward recovery, so there are no repeats to detect
        if session not in self._prepared_sessions:
            return True  # the first call runs `_prepare_session`
        if self._state.config.server.other_tools == "pass":
            # The tool is not logged, but `_record_write` must see it while a running or pending call may be repeated.
            return bool(self._state.call_by_delivery or self._state.deliveries.pending)
        return unconfigured_tools.may_have_effect(session, tool)

    def create_call(self, session: Session, request: RpcMessage, line: bytes) -> ProxiedCall:
        tool_config = self._state.config.tools.get(request["params"]["name"], self._state.config.default_tool_config)
        if tool_config.in_doubt == "undo":
            return UndoableCall(
                session, request, line, tool_config, self._state.config.server, lambda: self._state.runtime
            )
        ticket = self._order.enqueue(session)  # the session's later calls wait until this is released
        if tool_config.resource or tool_config.before or tool_config.has_undo:
            # Such a call takes locks, so it may be blocked for a long time. It must not delay the session's later ones.
            ticket.release()
        return ForwardRecoveryCall(
            session, request, line, tool_config, self._state.config.server, self._state.is_blocking, ticket
        )

    async def handle(self, call: ProxiedCall) -> None:
        """Run a call and reply to its client, converting exceptions into messages for the model."""
        try:
            if self._state.config.recovers_forward:
                await self._prepare_session(call.session, call.name)
            if (reason := find_key_problem(call)) is not None:
                call.send_reply(model_messages.format_not_started(call.name, reason))
            elif isinstance(call, ForwardRecoveryCall):
                await self._handle_with_forward_recovery(call)
            elif "task" in call.request["params"]:
                reason = "it is fenced, and a fenced tool cannot run as a task"
                call.send_reply(model_messages.format_not_started(call.name, reason))
            else:
                self._record_write(call)
                call.send_reply(build_reply(call, await self._run_in_runtime(call), self._state.read_body))
        except KeyConflictError as error:  # the deduplication key was already used with other arguments
            call.send_reply(f"{call.name} was not started: {error}")
        except PerhapsRepeatedError as error:  # an earlier call with this key may or may not be this user's
            call.send_reply(model_messages.format_ambiguous_account(call.name, str(error)))
        except Exception as error:  # noqa: BLE001 - such as a full disk
            log.warning("a call was not decided", tool=call.name, kind=type(error).__name__)
            reason = str(error) if isinstance(error, EpochfenceError | OSError) else type(error).__name__
            message = model_messages.format_undecided(call.name) if call.is_sent else describe_not_started(call, reason)
            call.send_reply(message)
        finally:
            if isinstance(call, ForwardRecoveryCall):
                call.ticket.release()
            if not call.is_sent:
                self._state.in_flight.discard(call)

    async def _prepare_session(self, session: Session, tool: str) -> None:
        """Load the server's tools and undelivered outcomes once per session. The lock keeps calls in order."""
        async with self._prepare_locks.setdefault(session, asyncio.Lock()):
            if session in self._prepared_sessions:
                return
            if self._state.config.server.other_tools == "finish" and tool not in session.tools:
                await unconfigured_tools.list_tools(session)
            with suppress(TimeoutError, EpochfenceError):
                async with timeout(_CATCH_UP_TIMEOUT_S):
                    await self._state.ready.wait()
                    await self._state.deliveries.refresh()
            self._prepared_sessions.add(session)

    def _record_write(self, call: ProxiedCall) -> None:
        """Report a write to the detection of repeats: in create, delete, create, the last call is a new request."""
        if call.name in self._state.config.tools or unconfigured_tools.may_have_effect(call.session, call.name):
            # The empty digest matches no call, so this write differs from all of them.
            self._state.writes.record_write(call.session, digest="", running=self._state.call_by_delivery)

    async def _handle_with_forward_recovery(self, call: ForwardRecoveryCall) -> None:
        may_write = unconfigured_tools.may_have_effect(call.session, call.name)
        needs_logging = call.name in self._state.config.tools or (
            self._state.config.server.other_tools != "pass" and may_write
        )
        if not needs_logging:
            self._record_write(call)
            await call.pass_through()
            return
        await self._state.ready.wait()
        await self._repeat_handler.reply_if_repeat(call)
        if not call.is_client_waiting:  # it was answered as a repeat, or cancelled
            return
        runtime_task = self._state.tasks.spawn(self._run_in_runtime(call))
        try:
            await self.supervisor.supervise(call, runtime_task)  # also records the write
        finally:
            if not call.is_sent:
                runtime_task.cancel()

    async def _run_in_runtime(self, call: ProxiedCall) -> CallResult:
        """Log the call, send it to the server, and return the log's decision."""
        await self._state.ready.wait()
        self._state.in_flight.add(call)
        tool = self._tools.register_if_new(self._state.config, call)
        return await self._state.opener.run(call, tool, self._state.config.server)

    def on_tool_done(self, call: ProxiedCall) -> None:
        """If a late response proves success or failure, correct the outcome already set, such as "unknown"."""
        self._state.in_flight.discard(call)
        if not isinstance(call, ForwardRecoveryCall):
            return
        if call.delivery.outcome_ready.done() and call.proven_status is not None:
            self._state.deliveries.watcher.resolve(call.delivery, call.proven_status, call.payload)
