"""Connects the MCP proxy's client sessions to the call runtime and its log.

Suppose a client stops waiting for `create_issue`, but the server creates the issue anyway. With `in_doubt = "undo"`,
the proxy removes it. With "finish", the issue stays and the proxy delivers the result later: in reply to a *repeat* (an
identical call), or as a notice appended to another result.

The daemon runs one `ProxyFence` per config, and `run` keeps it connected to the log. For each `tools/call`:

1. The session asks `is_fenced` whether this class must see it, and if so passes the request to `call`.
2. `call` starts `_handle_call` as a task of its own, which can outlive the client's wait for the reply.
3. `_handle_finishing_call` answers repeats, and forwards calls that turn out to need no fencing.
4. For the rest, `_run_in_runtime` logs the call and sends it to the server, once no conflicting call is in its way.
   If that does not happen in time, `_reject_if_blocked` tells the model why.
"""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from epochfence.calls.advice.texts import RETRY_WHEN_FREE
from epochfence.calls.key_conflicts import KeyConflictError
from epochfence.calls.request import CallResult
from epochfence.calls.runtime import CallRuntime
from epochfence.calls.targets import hash_target
from epochfence.calls.unfinished_call import UnfinishedCall
from epochfence.clients import FileJournal, connect
from epochfence.clients.attention import with_all_clear
from epochfence.clients.round_trip import cancel_and_wait
from epochfence.errors import EpochfenceError
from epochfence.logger import Logger
from epochfence.mcp_proxy.config import Config
from epochfence.mcp_proxy.fence import model_messages, resources, takeover, unconfigured_tools
from epochfence.mcp_proxy.fence.account_keys import PerhapsRepeatedError
from epochfence.mcp_proxy.fence.bodies import BodyStore
from epochfence.mcp_proxy.fence.call_opener import CallOpener, find_key_problem
from epochfence.mcp_proxy.fence.call_order import CallOrder
from epochfence.mcp_proxy.fence.client_retries import FinishingCoordinator
from epochfence.mcp_proxy.fence.fenced_call import DECISION_TIMEOUT_S, ProxiedCall
from epochfence.mcp_proxy.fence.finishing_call import FinishingCall
from epochfence.mcp_proxy.fence.outstanding_calls import OutstandingCall
from epochfence.mcp_proxy.fence.task_recovery import RecoveredTask, recover_task
from epochfence.mcp_proxy.fence.tool_registry import ToolRegistry
from epochfence.mcp_proxy.fence.undo_tool_calls import McpUndoer, UndoSessionProvider
from epochfence.mcp_proxy.fence.undoable_call import UndoableCall
from epochfence.mcp_proxy.legacy.stored_state import LegacyCallJournal
from epochfence.mcp_proxy.legacy.undelivered_calls import import_undelivered_calls
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.messages import RpcMessage
from epochfence.mcp_proxy.transport.session import Session, SessionFence
from epochfence.operations.watch_receivers import CommandReceiver
from epochfence.protocol.conventions.relations import to_undo_id
from epochfence.settings import Settings
from epochfence.stories.story import CallSummary
from epochfence.system.asyncio_compat import timeout
from epochfence.system.files import replace_file
from epochfence.system.tasks import RunningTasks, wait_for_event
from epochfence.system.threads import run_in_thread

log = Logger()

_RECONNECT_DELAY_S = 2
_CLEANUP_INTERVAL_S = 3_600
_UNDO_RETRY_WINDOW_MS = 900_000
"""How long a daemon without clients stays alive to retry a failing undo."""
_STATUS_INTERVAL_S = 0.5
_CATCH_UP_TIMEOUT_S = 5.0
"""A client's first call may be read-only, and must then proceed even if the log is unavailable."""
_BLOCKER_QUERY_TIMEOUT_S = 2.0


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

    # Replaced on each connection to the log, before `_ready` is set.
    _body_store: BodyStore  # encodes bodies (arguments and results) for the log, spilling large ones to files
    _runtime: CallRuntime
    _opener: CallOpener

    def __init__(
        self,
        config: Config,
        files: DaemonFiles,
        get_undo_session: UndoSessionProvider,
        settings: Settings | None = None,
    ) -> None:
        self.config = config
        self._files = files
        self._get_undo_session = get_undo_session
        self._settings = settings
        self._daemon_name = files.get_or_create_name()
        self._undoer: McpUndoer | None = None
        self._tools = ToolRegistry(files, lambda: self._runtime, lambda: self._undoer, self._read_body)

        # Sessions and their calls.
        self._finishing = FinishingCoordinator(self._read_body)
        """Its `deliveries` are the results still owed to clients, and its `recipients` track who has read which."""
        self._prepare_locks: WeakKeyDictionary[Session, asyncio.Lock] = WeakKeyDictionary()
        self._prepared_sessions: WeakSet[Session] = WeakSet()
        self._order = CallOrder()
        self._awaiting_reply: dict[tuple[Session, object], ProxiedCall] = {}
        """Keyed by session and JSON-RPC request id."""
        self._in_flight: set[ProxiedCall] = set()
        """Calls submitted to the runtime whose tools are running or may still start."""
        self._tasks = RunningTasks()

        # Lifecycle and alerts.
        self._ready = asyncio.Event()  # set while the log is connected and recovery is complete
        self._stopping = asyncio.Event()
        self._not_ready_reason = "it is being opened"
        self._alert = _AlertCommand()
        self._all_clear = _AlertCommand()
        self.apply_config(config)

    # ---- lifecycle ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve calls until `stop` is called, reconnecting to the log after errors."""
        while not self._stopping.is_set():
            try:
                await self._connect_and_serve()
            except Exception as error:  # noqa: BLE001 - such as a full disk: other calls must go on
                self._not_ready_reason = str(error) if isinstance(error, EpochfenceError) else type(error).__name__
                log.warning("the fence cannot be held for now", kind=type(error).__name__, why=str(error))
                await wait_for_event(self._stopping, _RECONNECT_DELAY_S)

    async def _connect_and_serve(self) -> None:
        server_name = self.config.server.name
        legacy_journal = await run_in_thread(LegacyCallJournal, self._files.directory)
        async with connect(self._settings) as connection:
            max_body_bytes = await connection.max_body_bytes()
            log_id = connection.decisions_topic_id
            body_store = self._body_store = await run_in_thread(BodyStore, self._files.bodies, max_body_bytes, log_id)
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
            deliveries = self._finishing.deliveries
            async with runtime_context as self._runtime, deliveries.connected(self._runtime.log, f"{server_name}/"):
                self._opener = CallOpener(
                    self._runtime, body_store, self._undoer, self._daemon_name, self._on_tool_done
                )
                await self._recover_and_serve(server_name, legacy_journal)

    async def _recover_and_serve(self, server_name: str, legacy_journal: LegacyCallJournal) -> None:
        """Recover the previous daemon's calls first, so that a client's retry is recognized as a repeat."""
        deliveries = self._finishing.deliveries
        cleanup_tasks = RunningTasks()
        try:
            await self._runtime.wait_until_caught_up()
            await takeover.abort_lost_calls(self._runtime, deliveries, legacy_journal, self._read_body)
            await import_undelivered_calls(self._runtime, deliveries, self._files, server_name)
            self._ready.set()
            self.apply_config(self.config)  # it may have changed during recovery
            log.info("the fence is held", server=server_name)
            if any(tool.key is not None for tool in self.config.tools.values()):
                await self._runtime.warn_if_short_retention()
            cleanup_tasks.spawn(self._run_body_cleanup())
            await self._write_status_until_stopped()
        finally:
            self._ready.clear()
            self._finishing.recipients.requeue_unread_notices()
            await cancel_and_wait(list(cleanup_tasks))

    def _read_body(self, body: bytes | None) -> dict[str, Any]:
        return self._body_store.decode(body)

    def _is_unfinished(self, call_id: str) -> bool:
        """A successful call is rolled back by a second call, `to_undo_id(call_id)`, so that one counts too."""
        return any(related_id in self._runtime.open_calls.calls for related_id in (call_id, to_undo_id(call_id)))

    async def _run_body_cleanup(self) -> None:
        """Periodically delete the spilled bodies of calls that have expired from the log."""

        async def is_retained(call_id: str) -> bool:
            return await self._runtime.log.fetch_state(call_id) is not None

        while True:
            try:
                await self._body_store.delete_expired(self._is_unfinished, is_retained)
            except (EpochfenceError, OSError) as error:
                log.warning("the files of forgotten calls cannot be deleted at the moment", why=str(error))
            await asyncio.sleep(_CLEANUP_INTERVAL_S)

    async def _write_status_until_stopped(self) -> None:
        """Keep the file that `mcp status` reads up to date."""
        last_written = None
        while not self._stopping.is_set():
            outstanding = self._collect_outstanding_calls()
            self._prune_resolved_undos()
            if outstanding != last_written:
                with suppress(OSError):
                    replace_file(self._files.pending_calls, json.dumps(outstanding))
                    last_written = outstanding
            await wait_for_event(self._stopping, _STATUS_INTERVAL_S)

    def _prune_resolved_undos(self) -> None:
        """Drop the waiting undos whose calls an operator has resolved."""
        assert self._undoer is not None
        for call_id in list(self._undoer.waiting):
            if not self._is_unfinished(call_id):
                del self._undoer.waiting[call_id]

    def _collect_outstanding_calls(self) -> list[OutstandingCall]:
        """List unfinished calls. New calls are omitted, so that fast ones cost no write."""
        assert self._undoer is not None
        wait_reason_by_id = {}
        for call_id, waiting in list(self._undoer.waiting.items()):
            wait_reason_by_id[call_id] = wait_reason_by_id[to_undo_id(call_id)] = waiting.reason
        cutoff_ms = self._runtime.log.now_ms() - _STATUS_INTERVAL_S * 1000
        outstanding = []
        for call in self._runtime.open_calls.calls.values():
            if call.aborted_at_ms is not None or (call.opened_at_ms or 0) < cutoff_ms:
                since_ms = call.opened_at_ms or call.aborted_at_ms or 0
                wait_reason = wait_reason_by_id.get(call.call_id)
                outstanding.append(OutstandingCall(call.call_id, call.tool.name, since_ms, wait_reason))
        return outstanding

    def stop(self) -> None:
        """Make `run` return. Call this only when the fence is idle."""
        self._stopping.set()

    async def wait_until_ready(self) -> None:
        await self._ready.wait()

    @property
    def is_idle(self) -> bool:
        """Whether this daemon has no open calls and no undos in progress."""
        if self._tasks:
            return False
        if not self._ready.is_set():
            return True
        return self._runtime.is_idle and not any(map(self._has_active_undo, self._runtime.open_calls))

    def _has_active_undo(self, call: UnfinishedCall) -> bool:
        """Whether the daemon must stay alive for this call's undo.

        An undo that waits for a sign-in counts, since this daemon retries it. One that waits for a client does not,
        since that client will start a new daemon. A failing undo counts only for `_UNDO_RETRY_WINDOW_MS`.
        """
        assert self._undoer is not None
        for call_id, undo in self._undoer.waiting.items():
            if call.call_id in (call_id, to_undo_id(call_id)):
                return undo.needs_sign_in
        if call.aborted_at_ms is None:
            return False
        return not call.is_escalated or self._runtime.log.now_ms() < call.aborted_at_ms + _UNDO_RETRY_WINDOW_MS

    async def drain_session(self, session: Session, timeout_s: float) -> None:
        """Wait up to `timeout_s` for a disconnected client's running tools, or longer while a repeat awaits one."""
        while calls := [call for call in self._in_flight if call.session is session and call.request_state.is_awaited]:
            await asyncio.wait([call.server_wait_done for call in calls], timeout=timeout_s)
            if not any(isinstance(call, FinishingCall) and call.repeats for call in calls):
                return
            timeout_s = max(timeout_s, 1)

    def apply_config(self, config: Config) -> None:
        """Use this config for new calls, and to undo all open calls."""
        self.config = config
        self._alert.command = config.server.on_attention
        self._all_clear.command = config.server.on_attention if config.server.all_clear else None
        if self._ready.is_set():
            self._tools.update(config)
            for tool in self._tools.by_name.values():
                self._runtime.register(tool)

    # ---- SessionFence interface --------------------------------------------------------------------------------------

    def is_fenced(self, session: Session, tool: str) -> bool:
        """Whether the session must route a call to this tool through `call`, even if only to have it forwarded."""
        if tool in self.config.tools:
            return True
        if self._order.has_unsent_calls(session):
            return True  # it must not overtake them
        if not self.config.recovers_forward:
            return False  # no tool has in_doubt = "finish", so there are no repeats to detect
        if session not in self._prepared_sessions:
            return True  # the first call runs `_prepare_session`
        if self.config.server.other_tools == "pass":
            # The tool runs unfenced, but `_record_write` must see it while another call may still be repeated.
            return bool(self._finishing.running or self._finishing.deliveries.pending)
        return unconfigured_tools.may_have_effect(session, tool)

    async def call(self, session: Session, request: RpcMessage, line: bytes) -> bytes | None:
        """Run a call and return the encoded response. The call may keep running afterwards."""
        call = self._create_call(session, request, line)
        self._finishing.recipients.record_new_request(session, request["id"])
        self._awaiting_reply[session, request["id"]] = call
        handler_task = self._tasks.spawn(self._handle_call(call))
        self._schedule_start_timeout(call, handler_task)
        try:
            return await call.reply
        finally:
            del self._awaiting_reply[session, request["id"]]
            if not call.is_sent and call.is_cancelled:
                handler_task.cancel()

    def _create_call(self, session: Session, request: RpcMessage, line: bytes) -> ProxiedCall:
        tool_config = self.config.tools.get(request["params"]["name"], self.config.default_table)
        if tool_config.in_doubt == "undo":
            return UndoableCall(session, request, line, tool_config, self.config.server, lambda: self._runtime)
        ticket = self._order.enqueue(session)  # the session's later calls wait until this is released
        if tool_config.resource or tool_config.before or tool_config.has_undo:
            # This call may be blocked by other calls for a long time, and must not delay the session's later ones.
            ticket.release()
        return FinishingCall(session, request, line, tool_config, self.config.server, self._is_blocking, ticket)

    def cancel(self, session: Session, request_id: object, cancellation: RpcMessage | None) -> None:
        """Handle the client's cancellation message, or its disconnect if `cancellation` is None."""
        self.set_reading(session, request_id, is_reading=False)
        # After a disconnect, the model sees no result of its current batch of calls, nor their notices.
        if cancellation is None:
            self._finishing.recipients.requeue_unread_notices(session)
        call = self._awaiting_reply.get((session, request_id))
        if call is not None:
            call.cancel(cancellation)
        if isinstance(call, FinishingCall):
            self._finishing.record_abandoned(call)

    def set_reading(self, session: Session, request_id: object, *, is_reading: bool) -> None:
        self._finishing.recipients.set_reading(session, request_id, is_reading=is_reading)

    def add_notices(self, session: Session, request_id: object, line: bytes) -> bytes:
        """Return the response line with notices about outcomes that the model has not seen."""
        return self._finishing.add_notices(session, request_id, line)

    async def find_untracked_task(self, session: Session, task_id: str) -> RecoveredTask | None:
        """Recover an MCP task of a previous daemon or token from the log. None lets the server respond."""
        if all(tool_config.in_doubt == "finish" for tool_config in self.config.tools.values()):
            return None
        async with timeout(DECISION_TIMEOUT_S):
            await self._ready.wait()
            return await recover_task(self._runtime, self.config.server, session, task_id, self._read_body)

    # ---- call handling -----------------------------------------------------------------------------------------------

    async def _handle_call(self, call: ProxiedCall) -> None:
        """Run a call and reply to its client, converting exceptions into messages for the model."""
        try:
            if self.config.recovers_forward:
                await self._prepare_session(call.session, call.name)
            if (reason := find_key_problem(call)) is not None:
                call.send_reply(model_messages.format_not_started(call.name, reason))
            elif isinstance(call, FinishingCall):
                await self._handle_finishing_call(call)
            elif "task" in call.request["params"]:
                reason = "it is fenced, and a fenced tool cannot run as a task"
                call.send_reply(model_messages.format_not_started(call.name, reason))
            else:
                self._record_write(call)
                call.send_reply(call.build_reply(await self._run_in_runtime(call), self._read_body))
        except KeyConflictError as error:
            call.send_reply(f"{call.name} was not started: {error}")
        except PerhapsRepeatedError as error:
            call.send_reply(model_messages.format_ambiguous_account(call.name, str(error)))
        except Exception as error:  # noqa: BLE001 - such as a full disk
            log.warning("a call was not decided", tool=call.name, kind=type(error).__name__)
            reason = str(error) if isinstance(error, EpochfenceError | OSError) else type(error).__name__
            message = model_messages.format_undecided(call.name) if call.is_sent else call.describe_not_started(reason)
            call.send_reply(message)
        finally:
            if isinstance(call, FinishingCall):
                call.ticket.release()
            if not call.is_sent:
                self._in_flight.discard(call)

    async def _prepare_session(self, session: Session, tool: str) -> None:
        """Load the server's tools and undelivered outcomes once per session. The lock keeps calls in order."""
        async with self._prepare_locks.setdefault(session, asyncio.Lock()):
            if session in self._prepared_sessions:
                return
            if self.config.server.other_tools == "finish" and tool not in session.tools:
                await unconfigured_tools.list_tools(session)
            with suppress(TimeoutError, EpochfenceError):
                async with timeout(_CATCH_UP_TIMEOUT_S):
                    await self._ready.wait()
                    await self._finishing.deliveries.refresh()
            self._prepared_sessions.add(session)

    def _record_write(self, call: ProxiedCall) -> None:
        """Report a write to the detection of repeats: in create, delete, create, the last call is a new request."""
        if call.name in self.config.tools or unconfigured_tools.may_have_effect(call.session, call.name):
            # The empty digest matches no call, so this write differs from all of them.
            self._finishing.recipients.record_write(call.session, digest="", running=self._finishing.running)

    async def _handle_finishing_call(self, call: FinishingCall) -> None:
        may_write = unconfigured_tools.may_have_effect(call.session, call.name)
        needs_fencing = call.name in self.config.tools or (self.config.server.other_tools != "pass" and may_write)
        if not needs_fencing:
            self._record_write(call)
            await call.pass_through()
            return
        await self._ready.wait()
        await self._finishing.reply_if_repeat(call)
        if call.reply.done():
            return
        runtime_task = self._tasks.spawn(self._run_in_runtime(call))
        try:
            await self._finishing.supervise(call, runtime_task)
        finally:
            if not call.is_sent:
                runtime_task.cancel()

    async def _run_in_runtime(self, call: ProxiedCall) -> CallResult:
        await self._ready.wait()
        self._in_flight.add(call)
        return await self._opener.run(call, self._tools.register_if_new(self.config, call), self.config.server)

    def _on_tool_done(self, call: ProxiedCall) -> None:
        """Called by `CallOpener`. A conclusive late response corrects an outcome already set, such as "unknown"."""
        self._in_flight.discard(call)
        if isinstance(call, FinishingCall) and call.delivery.outcome_ready.done() and call.proven_status is not None:
            self._finishing.deliveries.watcher.resolve(call.delivery, call.proven_status, call.payload)

    # ---- start timeouts ----------------------------------------------------------------------------------------------

    def _schedule_start_timeout(self, call: ProxiedCall, handler_task: asyncio.Task[None]) -> None:
        """Reject the call unless it is sent within `timeout_s`. Nothing else limits its wait for earlier calls."""

        def on_timeout() -> None:
            if not call.is_sent and not call.reply.done():
                self._tasks.spawn(self._reject_if_blocked(call, handler_task))

        timer = asyncio.get_running_loop().call_later(call.tool.timeout_s, on_timeout)
        handler_task.add_done_callback(lambda _: timer.cancel())

    async def _reject_if_blocked(self, call: ProxiedCall, handler_task: asyncio.Task[None]) -> None:
        """Reject a call that is still unsent. A "finish" call gets more time as a repeat, or behind an awaited call."""
        if isinstance(call, FinishingCall):
            is_blocker_awaited = any(not other.reply.done() for other in self._find_running_conflicts(call))
            if call.is_repeat or is_blocker_awaited:
                self._schedule_start_timeout(call, handler_task)
                return
        reason = await self._explain_delay(call)
        if not call.is_sent:
            call.send_reply(call.describe_not_started(reason, RETRY_WHEN_FREE))
            handler_task.cancel()

    async def _explain_delay(self, call: ProxiedCall) -> str:
        if not self._ready.is_set():
            return f"the fence cannot be reached: {self._not_ready_reason}"
        if call.is_reading_old_state:  # with the tool that `before` names, for the undo
            return f"{call.tool.before} did not answer in time"
        runtime_call = call.runtime_call
        is_queued_or_open = runtime_call is not None and (runtime_call.is_waiting or runtime_call.call_id)
        if not is_queued_or_open:
            return "the log is slow"
        try:
            async with timeout(_BLOCKER_QUERY_TIMEOUT_S):
                return await resources.explain_blocker(self._runtime, await self._find_possible_blockers(call))
        except (TimeoutError, EpochfenceError):
            return resources.UNKNOWN_BLOCKER

    async def _find_possible_blockers(self, call: ProxiedCall) -> list[str]:
        """Return the ids of calls that share this call's key, resources or undo target."""
        call_ids = [other.run.call_id for other in self._find_running_conflicts(call) if other.run is not None]
        if call.runtime_call is not None and call.runtime_call.call_id is not None:
            call_ids.append(call.runtime_call.call_id)
        call_ids += await resources.fetch_latest_claimants(self._runtime, call.resources)
        tool = self._tools.by_name[f"{self.config.server.name}/{call.name}"]
        for target in [*call.undo_digests, tool.target(call.bodies[0])]:  # the first body is the arguments
            if target is not None:
                call_ids += self._runtime.open_calls.targets.find_calls(hash_target(tool, target))
        return call_ids

    def _find_running_conflicts(self, call: ProxiedCall) -> list[ProxiedCall]:
        return [other for other in self._in_flight if other.is_sent and other.conflicts_with(call)]

    def _is_blocking(self, call: ProxiedCall) -> bool:
        """Whether a local client is waiting for another call that cannot start until this one finishes."""
        return any(not other.is_sent and other.conflicts_with(call) for other in self._awaiting_reply.values())
