"""Connects the MCP proxy's client sessions to the call runtime and its log.

Suppose a client stops waiting for `create_issue`, but the server creates the issue anyway. With `in_doubt = "undo"`,
the proxy removes it. With "finish" (*forward recovery*), the issue stays and the proxy delivers the result later: in
reply to a *repeat* (an identical call), or as a notice appended to another result.

The daemon runs one `ProxyFence` per config. `run` keeps it connected to the log, and sessions call its `SessionFence`
hooks. `call` hands each request to `CallHandler` in a task of its own, which can outlive the client's wait for a reply.
They share a `FenceState`:

- `runtime` logs and runs calls, and `opener` submits MCP requests to it. Both are rebuilt on each connection.
- `deliveries` holds the outcomes still owed to clients, and `recipients` tracks whether one that was sent has arrived.
"""

import asyncio
from dataclasses import dataclass

from epochfence.calls.runtime import CallRuntime
from epochfence.clients import FileJournal, connect
from epochfence.clients.attention import with_all_clear
from epochfence.clients.round_trip import cancel_and_wait
from epochfence.errors import EpochfenceError
from epochfence.logger import Logger
from epochfence.mcp_proxy.config import Config
from epochfence.mcp_proxy.fence import outcome_notices, takeover
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.call_handler import CallHandler
from epochfence.mcp_proxy.fence.call_opener import CallOpener
from epochfence.mcp_proxy.fence.fence_state import FenceState
from epochfence.mcp_proxy.fence.fenced_call import DECISION_TIMEOUT_S
from epochfence.mcp_proxy.fence.forward_recovery_call import ForwardRecoveryCall
from epochfence.mcp_proxy.fence.housekeeping import Housekeeper
from epochfence.mcp_proxy.fence.start_timeouts import StartTimeouts
from epochfence.mcp_proxy.fence.task_recovery import RecoveredTask, recover_task
from epochfence.mcp_proxy.fence.tool_registry import ToolRegistry
from epochfence.mcp_proxy.fence.undo_tool_calls import McpUndoer, UndoSessionProvider
from epochfence.mcp_proxy.legacy.stored_state import LegacyCallJournal
from epochfence.mcp_proxy.legacy.undelivered_calls import import_undelivered_calls
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.messages import RpcMessage
from epochfence.mcp_proxy.transport.session import Session, SessionFence
from epochfence.operations.watch_receivers import CommandReceiver
from epochfence.settings import Settings
from epochfence.stories.story import CallSummary
from epochfence.system.asyncio_compat import timeout
from epochfence.system.tasks import RunningTasks, wait_for_event
from epochfence.system.threads import run_in_thread

log = Logger()

_RECONNECT_DELAY_S = 2


@dataclass
class _AlertCommand:
    """Runs the configured `on_attention` command. Alerts are deduplicated only among daemons with the same command."""

    command: str | None = None

    async def __call__(self, summary: CallSummary) -> None:
        if self.command is not None:
            await run_in_thread(CommandReceiver(self.command), summary)


class ProxyFence(SessionFence):
    """The fence shared by all clients of a config. Start `run` as a task.

    `get_undo_session` provides a session for an undo whose original server has exited. `settings` selects the log, and
    defaults to `load_settings()`.
    """

    _housekeeper: Housekeeper  # publishes the open calls' status and deletes expired files; one per connection

    def __init__(
        self,
        config: Config,
        files: DaemonFiles,
        get_undo_session: UndoSessionProvider,
        settings: Settings | None = None,
    ) -> None:
        self._state = FenceState(config)
        self._files = files
        self._get_undo_session = get_undo_session
        self._settings = settings
        self._daemon_name = files.get_or_create_name()
        self._undoer: McpUndoer | None = None  # sends undos to the server
        self._tools = ToolRegistry(files, lambda: self._state.runtime, lambda: self._undoer, self._state.read_body)

        self._handler = CallHandler(self._state, self._tools)
        self._start_timeouts = StartTimeouts(self._state, self._tools)  # answers calls that cannot start in time
        self._stopping = asyncio.Event()
        self._alert = _AlertCommand()  # runs when a call needs an operator
        self._all_clear = _AlertCommand()  # runs when it no longer does
        self.apply_config(config)

    @property
    def config(self) -> Config:
        return self._state.config

    # ---- lifecycle ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve calls until `stop` is called, reconnecting to the log after errors."""
        while not self._stopping.is_set():
            try:
                await self._connect_and_serve()
            except Exception as error:  # noqa: BLE001 - such as a full disk: other calls must go on
                reason = str(error) if isinstance(error, EpochfenceError) else type(error).__name__
                self._state.not_ready_reason = reason
                log.warning("the fence cannot be held for now", kind=type(error).__name__, why=str(error))
                await wait_for_event(self._stopping, _RECONNECT_DELAY_S)

    async def _connect_and_serve(self) -> None:
        state = self._state
        server_name = self.config.server.name
        legacy_journal = await run_in_thread(LegacyCallJournal, self._files.directory)
        async with connect(self._settings) as connection:
            max_body_bytes = await connection.max_body_bytes()
            log_id = connection.decisions_topic_id
            body_store = state.body_store = await run_in_thread(BodyStore, self._files.bodies, max_body_bytes, log_id)
            if self._undoer is None:  # its in-memory state must survive a reconnect
                self._undoer = McpUndoer(self._daemon_name, body_store, legacy_journal, self._get_undo_session)
            self._tools.update(self.config)
            journal = FileJournal(self._files.directory / "undone.sqlite")
            runtime_context = CallRuntime.open(
                connection,
                self._tools.by_name.values(),
                name=self._daemon_name,
                agent=f"{server_name}/",
                journal=journal,
                on_attention=with_all_clear(self._alert, self._all_clear),
            )
            async with (
                runtime_context as state.runtime,
                state.deliveries.connected(state.runtime.log, f"{server_name}/"),
            ):
                state.opener = CallOpener(
                    state.runtime, body_store, self._undoer, self._daemon_name, self._handler.on_tool_done
                )
                self._housekeeper = Housekeeper(state.runtime, self._undoer.waiting)  # undos that lack credentials
                await self._recover_and_serve(server_name, legacy_journal)

    async def _recover_and_serve(self, server_name: str, legacy_journal: LegacyCallJournal) -> None:
        """Recover the previous daemon's calls first, so that a client's retry is recognized as a repeat."""
        state = self._state
        cleanup_tasks = RunningTasks()
        try:
            await state.runtime.until_log_is_read()
            await takeover.abort_lost_calls(state.runtime, state.deliveries, legacy_journal, state.read_body)
            await import_undelivered_calls(state.runtime, state.deliveries, self._files, server_name)
            state.ready.set()
            self.apply_config(self.config)  # it may have changed during recovery
            log.info("the fence is held", server=server_name)  # that is, connected and serving
            if any(tool.key is not None for tool in self.config.tools.values()):
                # A deduplication key works only for as long as the log retains its call.
                await state.runtime.say_how_long_keys_last()
            cleanup_tasks.spawn(self._housekeeper.run_body_cleanup(state.body_store))
            await self._housekeeper.write_status_until_stopped(self._files.pending_calls, self._stopping)
        finally:
            state.ready.clear()
            state.recipients.requeue_unconfirmed_notices()
            await cancel_and_wait(list(cleanup_tasks))

    def stop(self) -> None:
        """Make `run` return. Call this only when the fence is idle."""
        self._stopping.set()

    async def wait_until_ready(self) -> None:
        await self._state.ready.wait()

    @property
    def is_idle(self) -> bool:
        """Whether this daemon has no open calls and no undos in progress."""
        if self._state.tasks:
            return False
        if not self._state.ready.is_set():
            return True
        runtime = self._state.runtime
        return runtime.is_idle and not any(map(self._housekeeper.has_active_undo, runtime.unfinished))

    async def drain_session(self, session: Session, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a disconnected client's running tools, or longer while a repeat awaits one."""
        in_flight = self._state.in_flight
        while calls := [call for call in in_flight if call.session is session and call.request_state.is_awaited]:
            await asyncio.wait([call.server_wait_done for call in calls], timeout=timeout_s)
            if not any(isinstance(call, ForwardRecoveryCall) and call.repeats for call in calls):
                return
            timeout_s = max(timeout_s, 1)  # avoids a busy loop

    def apply_config(self, config: Config) -> None:
        """Switch to this config. Its undo settings also apply to calls that are already open."""
        self._state.config = config
        self._alert.command = config.server.on_attention
        self._all_clear.command = config.server.on_attention if config.server.all_clear else None
        if self._state.ready.is_set():
            self._tools.update(config)
            for tool in self._tools.by_name.values():
                self._state.runtime.register(tool)

    # ---- SessionFence interface --------------------------------------------------------------------------------------

    def is_fenced(self, session: Session, tool: str) -> bool:
        """Whether the session must pass calls of this tool to `call`, instead of straight to the server."""
        return tool in self.config.tools or self._handler.must_intercept_unconfigured(session, tool)

    async def call(self, session: Session, request: RpcMessage, line: bytes) -> bytes | None:
        """Run a call and return the encoded response. The call may keep running afterwards."""
        call = self._handler.create_call(session, request, line)
        self._state.recipients.record_new_request(session, request["id"])
        self._state.awaiting_reply[session, request["id"]] = call
        handler_task = self._state.tasks.spawn(self._handler.handle(call))
        self._start_timeouts.schedule(call, handler_task)
        try:
            return await call.reply
        finally:
            del self._state.awaiting_reply[session, request["id"]]
            if not call.is_sent and call.is_cancelled:
                handler_task.cancel()

    def cancel(self, session: Session, request_id: object, cancellation: RpcMessage | None) -> None:
        """Handle the client's cancellation message, or its disconnect if `cancellation` is None."""
        self._state.recipients.on_stream_dropped(session, request_id)
        # After a disconnect, the model sees no result of its current batch of calls, nor their notices.
        if cancellation is None:
            self._state.recipients.requeue_unconfirmed_notices(session)
        call = self._state.awaiting_reply.get((session, request_id))
        if call is not None:
            call.cancel(cancellation)
        if isinstance(call, ForwardRecoveryCall):
            self._handler.supervisor.record_abandoned(call)

    def set_reading(self, session: Session, request_id: object, *, is_reading: bool) -> None:
        """Record that the client resumed or dropped the HTTP stream that carries a response."""
        if is_reading:
            self._state.recipients.on_stream_resumed(session, request_id)
        else:
            self._state.recipients.on_stream_dropped(session, request_id)

    def add_notices(self, session: Session, request_id: object, line: bytes) -> bytes:
        """Return the response line with notices about outcomes that the model has not seen."""
        return outcome_notices.add_notices(self._state, session, request_id, line)

    async def find_untracked_task(self, session: Session, task_id: str) -> RecoveredTask | None:
        """Recover an MCP task of a previous daemon or token from the log. None lets the server respond."""
        if all(tool_config.in_doubt == "finish" for tool_config in self.config.tools.values()):
            return None  # nothing is undone on a timeout, so the server's own answer is right
        async with timeout(DECISION_TIMEOUT_S):
            await self._state.ready.wait()
            return await recover_task(self._state.runtime, self.config.server, session, task_id, self._state.read_body)
