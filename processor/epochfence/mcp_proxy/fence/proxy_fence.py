"""Connects the MCP proxy's client sessions to the call runtime (`Calls`) and its log.

The daemon runs one `ProxyFence` per config. Sessions pass it each `tools/call` for which `is_fenced` is true. The
tool's `in_doubt` setting selects how the call is handled:

- "undo": an `UndoableCall` is aborted and undone if it times out or is cancelled.
- "finish": a `FinishingCall` runs to completion. If its client missed the result, a *repeat* (an identical call) gets
  it, or it is appended to a later result as a notice.

A *body* is a call's arguments or result as stored in the log. `call.run` is None until the request is sent to the
server.
"""

import asyncio
import json
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from epochfence.calls import Calls, Ended
from epochfence.calls.advice.texts import RETRY_WHEN_FREE
from epochfence.calls.key_conflicts import KeyConflictError
from epochfence.calls.open_calls import UnfinishedCall, hash_target
from epochfence.clients import FileJournal, connect
from epochfence.clients.attention import with_all_clear
from epochfence.clients.round_trip import cancel_and_wait
from epochfence.compat.mcp_proxy.stored_state import LegacyCallJournal
from epochfence.compat.mcp_proxy.untold_calls import import_undelivered_calls
from epochfence.errors import EpochfenceError
from epochfence.logger import Log
from epochfence.mcp_proxy.config import Config, ToolConfig
from epochfence.mcp_proxy.fence import core_terms, model_messages, resources, takeover, unconfigured_tools
from epochfence.mcp_proxy.fence.account_keys import PerhapsRepeatedError
from epochfence.mcp_proxy.fence.bodies import Bodies
from epochfence.mcp_proxy.fence.call_order import CallOrder
from epochfence.mcp_proxy.fence.client_retries import Finishing
from epochfence.mcp_proxy.fence.core_terms import PausingTool
from epochfence.mcp_proxy.fence.earlier_tasks import EarlierTask, earlier_task
from epochfence.mcp_proxy.fence.fenced_call import DECISION_S, ProxiedCall
from epochfence.mcp_proxy.fence.finishing_call import FinishingCall
from epochfence.mcp_proxy.fence.opening import CallOpener, why_key_is_unfit
from epochfence.mcp_proxy.fence.owed_calls import Owed
from epochfence.mcp_proxy.fence.undo_tool_calls import SessionFor, Undoer
from epochfence.mcp_proxy.fence.undoable_call import UndoableCall
from epochfence.mcp_proxy.state_directory import DaemonFiles
from epochfence.mcp_proxy.transport.messages import Message
from epochfence.mcp_proxy.transport.session import Session, SessionFence
from epochfence.operations.watch_webhooks import Command
from epochfence.protocol.conventions.relations import undo_id
from epochfence.settings import Settings
from epochfence.stories import Story
from epochfence.system.asyncio_compat import timeout
from epochfence.system.files import replace_file
from epochfence.system.tasks import RunningTasks, wait_for_event
from epochfence.system.threads import in_thread

log = Log()

_CONNECT_AGAIN_S = 2
_DELETE_EVERY_S = 3_600
_KEEP_TRYING_MS = 900_000
"""How long a daemon without clients stays alive to retry a failing undo."""
_NOTE_EVERY_S = 0.5
_CATCH_UP_S = 5.0
"""A client's first call may be read-only, and must then proceed even if the log is unavailable."""
_EXPLAIN_S = 2.0


@dataclass
class _AlertCommand:
    """Runs the configured `on_attention` command. Alerts are deduplicated only among daemons with the same command."""

    command: str | None = None

    async def __call__(self, story: Story) -> None:
        if self.command is not None:
            await in_thread(Command(self.command), story)


class ProxyFence(SessionFence):
    """The fence shared by all clients of a config. Start `run` as a task.

    `get_undo_session` provides a session for an undo whose original server has exited. `settings` selects the log, and
    defaults to `load_settings()`.
    """

    def __init__(
        self, config: Config, files: DaemonFiles, session_for: SessionFor, settings: Settings | None = None
    ) -> None:
        self.config = config
        self._files = files
        self._session_for = session_for
        self._settings = settings
        self._name = files.daemon_name()
        self._undoer: Undoer | None = None
        self._tools: dict[str, PausingTool] = {}
        """The runtime's tool definitions, keyed by `<server>/<tool>`."""
        self._other_tools = set(unconfigured_tools.stored_names(files.other_tools))
        self._finishing = Finishing(self._read_body)
        self._preparing: WeakKeyDictionary[Session, asyncio.Lock] = WeakKeyDictionary()
        self._prepared: WeakSet[Session] = WeakSet()
        self._order = CallOrder()
        self._unanswered: dict[tuple[Session, object], ProxiedCall] = {}
        """Keyed by session and JSON-RPC request id."""
        self._at_servers: set[ProxiedCall] = set()
        """Calls submitted to the runtime whose tools are running or may still start."""
        self._tasks = RunningTasks()
        self._ready = asyncio.Event()
        self._leaving = asyncio.Event()
        self._why_not_ready = "it is being opened"
        self._alert = _AlertCommand()
        self._all_clear = _AlertCommand()
        self.take(config)

    # ---- lifecycle ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Serve calls until `stop` is called, reconnecting to the log after errors."""
        while not self._leaving.is_set():
            try:
                await self._hold()
            except Exception as error:  # noqa: BLE001 - such as a full disk: other calls must go on
                self._why_not_ready = str(error) if isinstance(error, EpochfenceError) else type(error).__name__
                log.warning("the fence cannot be held for now", kind=type(error).__name__, why=str(error))
                await wait_for_event(self._leaving, _CONNECT_AGAIN_S)

    async def _hold(self) -> None:
        """Connect to the log, recover the previous daemon's calls, and serve until stopped."""
        server = self.config.server.name
        notes = await in_thread(LegacyCallJournal, self._files.folder)
        async with connect(self._settings) as connection:
            max_body_bytes = await connection.max_body_bytes()
            self._bodies = await in_thread(Bodies, self._files.bodies, max_body_bytes, connection.decisions_topic_id)
            self._undoer = self._undoer or Undoer(self._name, self._bodies, notes, self._session_for)
            self._tools |= self._tools_of(self.config)
            journal = FileJournal(self._files.folder / "undone.sqlite")
            opening = Calls.open(
                connection,
                self._tools.values(),
                name=self._name,
                agent=f"{server}/",
                journal=journal,
                on_attention=with_all_clear(self._alert, self._all_clear),
            )
            deliveries = self._finishing.deliveries
            async with opening as self._calls, deliveries.connected(self._calls.log, f"{server}/"):
                self._opener = CallOpener(self._calls, self._bodies, self._undoer, self._name, self._take_tool_end)
                deleting = RunningTasks()
                try:
                    await self._calls.until_log_is_read()
                    await takeover.end_lost_calls(self._calls, deliveries, notes, self._read_body)
                    await import_undelivered_calls(self._calls, deliveries, self._files, server)
                    self._ready.set()
                    self.take(self.config)
                    log.info("the fence is held", server=server)
                    if any(tool.key is not None for tool in self.config.tools.values()):
                        await self._calls.say_how_long_keys_last()
                    deleting.spawn(self._delete_forgotten_bodies())
                    await self._note_owed_calls()
                finally:
                    self._ready.clear()
                    self._finishing.recipients.drop_unread_notes()
                    await cancel_and_wait(list(deleting))

    def _read_body(self, body: bytes | None) -> dict[str, Any]:
        return self._bodies.whole(body)

    async def _delete_forgotten_bodies(self) -> None:
        """Periodically delete the spilled bodies of calls that have expired from the log."""

        def is_unfinished(call_id: str) -> bool:
            return any(own_or_undo in self._calls.unfinished.calls for own_or_undo in (call_id, undo_id(call_id)))

        async def is_remembered(call_id: str) -> bool:
            return await self._calls.log.fetch_state(call_id) is not None

        while True:
            try:
                await self._bodies.delete_forgotten(is_unfinished, is_remembered)
            except (EpochfenceError, OSError) as error:
                log.warning("the files of forgotten calls cannot be deleted at the moment", why=str(error))
            await asyncio.sleep(_DELETE_EVERY_S)

    async def _note_owed_calls(self) -> None:
        """Keep the file that `mcp status` reads up to date."""
        written = None
        while not self._leaving.is_set():
            owed = self._update_owed_calls()
            if owed != written:
                with suppress(OSError):
                    replace_file(self._files.owed, json.dumps(owed))
                    written = owed
            await wait_for_event(self._leaving, _NOTE_EVERY_S)

    def _update_owed_calls(self) -> list[Owed]:
        """List unfinished calls and prune resolved undos. New calls are omitted, so that fast ones cost no write."""
        assert self._undoer is not None
        why_it_waits = {}
        for call_id, waiting in list(self._undoer.waiting.items()):
            why_it_waits[call_id] = why_it_waits[undo_id(call_id)] = waiting.why
            if self._calls.unfinished.calls.keys().isdisjoint([call_id, undo_id(call_id)]):
                del self._undoer.waiting[call_id]  # an operator has resolved it
        young_ms = self._calls.log.now_ms() - _NOTE_EVERY_S * 1000
        return [
            Owed(
                call.call_id,
                call.tool.name,
                call.opened_at_ms or call.aborted_at_ms or 0,
                why_it_waits.get(call.call_id),
            )
            for call in self._calls.unfinished.calls.values()
            if call.aborted_at_ms is not None or (call.opened_at_ms or 0) < young_ms
        ]

    def leave(self) -> None:
        """Make `run` return. Call this only when the fence is idle."""
        self._leaving.set()

    async def wait_until_held(self) -> None:
        await self._ready.wait()

    @property
    def is_idle(self) -> bool:
        """Whether this daemon has no open calls and no undos in progress."""
        if self._tasks:
            return False
        if not self._ready.is_set():
            return True
        return self._calls.is_idle and not any(map(self._is_being_undone, self._calls.unfinished))

    def _is_being_undone(self, call: UnfinishedCall) -> bool:
        """Whether the daemon must stay alive for this call's undo.

        It need not for an undo that is waiting for a client, because that client will start a new daemon. A failing
        undo keeps it alive only for `_UNDO_RETRY_WINDOW_MS`.
        """
        assert self._undoer is not None
        for call_id, undo in self._undoer.waiting.items():
            if call.call_id in (call_id, undo_id(call_id)):
                return undo.is_for_sign_in
        if call.aborted_at_ms is None:
            return False
        return not call.is_escalated or self._calls.log.now_ms() < call.aborted_at_ms + _KEEP_TRYING_MS

    async def until_ended(self, session: Session, within_s: float) -> None:
        """Wait up to `timeout_s` for a disconnected client's running tools, or longer while a repeat awaits one."""
        while late := [call for call in self._at_servers if call.session is session and call.sent.is_awaited]:
            await asyncio.wait([call.waiting_ended for call in late], timeout=within_s)
            if not any(isinstance(call, FinishingCall) and call.repeats for call in late):
                return
            within_s = max(within_s, 1)

    # ---- tool registration -------------------------------------------------------------------------------------------

    def take(self, config: Config) -> None:
        """Use this config for new calls, and to undo all open calls."""
        self.config = config
        self._alert.command = config.server.on_attention
        self._all_clear.command = config.server.on_attention if config.server.all_clear else None
        if self._ready.is_set():
            self._tools |= self._tools_of(config)
            for tool in self._tools.values():
                self._calls.register(tool)

    def _tools_of(self, config: Config) -> dict[str, PausingTool]:
        tables = dict.fromkeys(self._other_tools, config.default_table) | config.tools
        tools = [self._tool(config, name, table) for name, table in tables.items()]
        return {tool.name: tool for tool in tools}

    def _tool(self, config: Config, name: str, table: ToolConfig) -> PausingTool:
        undoer = self._undoer
        assert undoer is not None, "the log is connected"
        return PausingTool(
            f"{config.server.name}/{name}",
            partial(undoer.undo, table) if table.has_undo else None,
            lookup=partial(undoer.lookup, config.server, table) if table.lookup else None,
            target=lambda arguments: core_terms.target_of(name, table, self._read_body(arguments)),
            can_undo=lambda effect, call_id: undoer.can_undo(self._calls, config.server, effect, call_id),
            target_scope=config.server.name,
            **core_terms.times_of(config.server, table),
        )

    def _register_if_new(self, call: ProxiedCall) -> PausingTool:
        """Return the call's runtime tool, registering an unconfigured tool on first use."""
        name_in_log = f"{self.config.server.name}/{call.name}"
        if call.name not in self.config.tools and call.name not in self._other_tools:
            unconfigured_tools.store_name(self._files.other_tools, call.name)
            self._other_tools.add(call.name)
            # Drop any stale definition from a previous config.
            self._tools.pop(name_in_log, None)
        if name_in_log not in self._tools:
            self._tools[name_in_log] = self._tool(self.config, call.name, call.tool)
            self._calls.register(self._tools[name_in_log])
        return self._tools[name_in_log]

    # ---- SessionFence interface --------------------------------------------------------------------------------------

    def is_fenced(self, session: Session, tool: str) -> bool:
        """Whether the session must route a call to this tool through `call`.

        This includes some calls that are then just forwarded: a session's first call, a call that would overtake an
        earlier one, and an unfenced write that may come between a call and its repeat.
        """
        if tool in self.config.tools or self._order.has_unsent_calls(session):
            return True
        if not self.config.finishes:
            return False
        if session not in self._prepared:
            return True
        if self.config.server.other_tools == "pass":
            return bool(self._finishing.running or self._finishing.deliveries.pending)
        return unconfigured_tools.may_have_effect(session, tool)

    async def call(self, session: Session, request: Message, line: bytes) -> bytes | None:
        """Run a call and return the encoded response. The call may keep running afterwards."""
        call = self._new_call(session, request, line)
        self._finishing.recipients.note_new_request(session, request["id"])
        self._unanswered[session, request["id"]] = call
        deciding = self._tasks.spawn(self._decide(call))
        self._refuse_later(call, deciding)
        try:
            return await call.reply
        finally:
            del self._unanswered[session, request["id"]]
            if call.run is None and call.is_cancelled:
                deciding.cancel()

    def _new_call(self, session: Session, request: Message, line: bytes) -> ProxiedCall:
        table = self.config.tools.get(request["params"]["name"], self.config.default_table)
        if table.in_doubt == "undo":
            return UndoableCall(session, request, line, table, self.config.server, lambda: self._calls)
        place_in_line = self._order.line_up(session)
        if table.resource or table.before or table.has_undo:
            # This call may be blocked for a long time, and must not delay the session's later calls.
            place_in_line.leave()
        return FinishingCall(session, request, line, table, self.config.server, self._is_blocking, place_in_line)

    def cancel(self, session: Session, request_id: object, cancellation: Message | None) -> None:
        """Handle the client's cancellation message, or its disconnect if `cancellation` is None."""
        self.note_reading(session, request_id, reads=False)
        # After a disconnect, the model sees no result of its current batch of calls, nor their notices.
        if cancellation is None:
            self._finishing.recipients.drop_unread_notes(session)
        call = self._unanswered.get((session, request_id))
        if call is not None:
            call.cancel(cancellation)
        if isinstance(call, FinishingCall):
            self._finishing.note_left(call)

    def note_reading(self, session: Session, request_id: object, *, reads: bool) -> None:
        """Record that a request's response stream was interrupted or resumed."""
        self._finishing.recipients.note_reading(session, request_id, reads=reads)

    def add_notes(self, session: Session, request_id: object, line: bytes) -> bytes:
        """Return the response line with notices about outcomes that the model has not seen."""
        return self._finishing.add_notes(session, request_id, line)

    async def earlier_task(self, session: Session, task_id: str) -> EarlierTask | None:
        """Recover an MCP task of a previous daemon or token from the log. None lets the server respond."""
        if all(table.in_doubt == "finish" for table in self.config.tools.values()):
            return None
        async with timeout(DECISION_S):
            await self._ready.wait()
            return await earlier_task(self._calls, self.config.server, session, task_id, self._read_body)

    # ---- call handling -----------------------------------------------------------------------------------------------

    async def _decide(self, call: ProxiedCall) -> None:
        """Run a call and reply to its client, converting exceptions into messages for the model."""
        try:
            if self.config.finishes:
                await self._prepare(call.session, call.name)
            if (why := why_key_is_unfit(call)) is not None:
                call.tell(model_messages.nothing_done(call.name, why))
            elif isinstance(call, FinishingCall):
                await self._finish(call)
            elif "task" in call.request["params"]:
                call.tell(
                    model_messages.nothing_done(call.name, "it is fenced, and a fenced tool cannot run as a task")
                )
            else:
                self._note_write(call)
                call.tell(call.reply_for(await self._run_in_core(call), self._read_body))
        except KeyConflictError as error:
            call.tell(f"{call.name} was not started: {error}")
        except PerhapsRepeatedError as error:
            call.tell(model_messages.perhaps_another_account(call.name, str(error)))
        except Exception as error:  # noqa: BLE001 - such as a full disk
            log.warning("a call was not decided", tool=call.name, kind=type(error).__name__)
            why = str(error) if isinstance(error, EpochfenceError | OSError) else type(error).__name__
            call.tell(call.not_started(why) if call.run is None else model_messages.not_recorded(call.name))
        finally:
            if isinstance(call, FinishingCall):
                call.place_in_line.leave()
            if call.run is None:
                self._at_servers.discard(call)

    async def _prepare(self, session: Session, tool: str) -> None:
        """Load the server's tools and undelivered outcomes once per session. The lock keeps calls in order."""
        async with self._preparing.setdefault(session, asyncio.Lock()):
            if session in self._prepared:
                return
            if self.config.server.other_tools == "finish" and tool not in session.tools:
                await unconfigured_tools.list_tools(session)
            with suppress(TimeoutError, EpochfenceError):
                async with timeout(_CATCH_UP_S):
                    await self._ready.wait()
                    await self._finishing.deliveries.refresh()
            self._prepared.add(session)

    def _note_write(self, call: ProxiedCall) -> None:
        """Record an undoable or unfenced write, because a repeat that follows it no longer counts as a retry."""
        if call.name in self.config.tools or unconfigured_tools.may_have_effect(call.session, call.name):
            self._finishing.recipients.note_write(call.session, "", self._finishing.running)

    async def _finish(self, call: FinishingCall) -> None:
        """Forward a call that needs no fencing, reply to a repeat, or run the call to completion."""
        may_write = unconfigured_tools.may_have_effect(call.session, call.name)
        if call.name not in self.config.tools and (self.config.server.other_tools == "pass" or not may_write):
            self._note_write(call)
            await call.pass_through()
            return
        await self._ready.wait()
        await self._finishing.answer_if_repeat(call)
        if call.reply.done():
            return
        core = self._tasks.spawn(self._run_in_core(call))
        try:
            await self._finishing.follow(call, core)
        finally:
            if call.run is None:
                core.cancel()

    async def _run_in_core(self, call: ProxiedCall) -> Ended:
        await self._ready.wait()
        self._at_servers.add(call)
        return await self._opener.run(call, self._register_if_new(call), self.config.server)

    def _take_tool_end(self, call: ProxiedCall) -> None:
        """A late response may correct an outcome that was already reported to the model."""
        self._at_servers.discard(call)
        if isinstance(call, FinishingCall) and call.delivery.outcome_ready.done() and call.evident_fate is not None:
            self._finishing.deliveries.resolve(call.delivery, call.evident_fate, call.payload)

    # ---- start timeouts ----------------------------------------------------------------------------------------------

    def _refuse_later(self, call: ProxiedCall, deciding: "asyncio.Task[None]") -> None:
        """Reject the call unless it is sent within `timeout_s`. Nothing else limits its wait for earlier calls."""

        def look() -> None:
            if call.run is None and not call.reply.done():
                self._tasks.spawn(self._refuse_if_blocked(call, deciding))

        timer = asyncio.get_running_loop().call_later(call.tool.timeout_s, look)
        deciding.add_done_callback(lambda _: timer.cancel())

    async def _refuse_if_blocked(self, call: ProxiedCall, deciding: "asyncio.Task[None]") -> None:
        """Reject a call that has not started, and explain why.

        A finishing call keeps waiting if it is a repeat, or if a client is still waiting for the call that blocks it.
        """
        if isinstance(call, FinishingCall):
            is_behind_a_wanted_call = any(not other.reply.done() for other in self._running_in_the_way(call))
            if call.is_repeat or is_behind_a_wanted_call:
                self._refuse_later(call, deciding)
                return
        why = await self._why_not_started(call)
        if call.run is None:
            call.tell(call.not_started(why, RETRY_WHEN_FREE))
            deciding.cancel()

    async def _why_not_started(self, call: ProxiedCall) -> str:
        if not self._ready.is_set():
            return f"the fence cannot be reached: {self._why_not_ready}"
        if call.is_reading_old_state:
            return f"{call.tool.before} did not answer in time"
        if call.in_core is None or not (call.in_core.is_waiting or call.in_core.call_id):
            return "the log is slow"
        try:
            async with timeout(_EXPLAIN_S):
                return await resources.why_blocked(self._calls, await self._calls_in_the_way(call))
        except (TimeoutError, EpochfenceError):
            return resources.UNKNOWN_BLOCKER

    async def _calls_in_the_way(self, call: ProxiedCall) -> list[str]:
        """Return the ids of calls that share this call's key, resources or undo target."""
        call_ids = [other.run.call_id for other in self._running_in_the_way(call) if other.run is not None]
        if call.in_core is not None and call.in_core.call_id is not None:
            call_ids.append(call.in_core.call_id)
        call_ids += await resources.newest_claimants(self._calls, call.resources)
        tool = self._tools[f"{self.config.server.name}/{call.name}"]
        for target in [*call.targets, tool.target(call.bodies[0])]:
            if target is not None:
                call_ids += self._calls.unfinished.find_by_target(hash_target(tool, target))
        return call_ids

    def _running_in_the_way(self, call: ProxiedCall) -> list[ProxiedCall]:
        return [other for other in self._at_servers if other.run is not None and other.conflicts_with(call)]

    def _is_blocking(self, call: ProxiedCall) -> bool:
        """Whether a local client is waiting for another call that cannot start until this one finishes."""
        return any(other.run is None and other.conflicts_with(call) for other in self._unanswered.values())
