"""The fence of one config. It gives each call of a fenced tool to the core, `epochfence.calls`, which decides it."""

import asyncio
import itertools
import secrets
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from epochfence.calls import BusyError, Calls, Ended, Identity, Request, RunningCall
from epochfence.calls.unfinished import UnfinishedCall
from epochfence.clients import Committed, Connection, FileJournal, Permit, connect
from epochfence.clients.connections.interface import LooksBack
from epochfence.clients.ledgers import LedgersUnavailableError
from epochfence.clients.round_trip import again_and_again, end_tasks
from epochfence.errors import EpochfenceError
from epochfence.logger import Log
from epochfence.mcp_proxy.config import Config, ToolConfig
from epochfence.mcp_proxy.fence import core_terms, replies
from epochfence.mcp_proxy.fence.account_keys import AccountKey, PerhapsRepeatedError
from epochfence.mcp_proxy.fence.bodies import Bodies, as_canonical
from epochfence.mcp_proxy.fence.core_terms import PAUSE_MS, PausingTool
from epochfence.mcp_proxy.fence.earlier_tasks import EarlierTask, earlier_task, enter_task
from epochfence.mcp_proxy.fence.fenced_call import FencedCall
from epochfence.mcp_proxy.fence.owed_calls import Owed, ReleasedNotes, write_owed
from epochfence.mcp_proxy.fence.undo_plan import Values, values_of_request
from epochfence.mcp_proxy.fence.undo_tool_calls import Caretaker, Undoer
from epochfence.mcp_proxy.paths import MISSING, fill
from epochfence.mcp_proxy.state_directory import Place
from epochfence.mcp_proxy.transport.messages import Message
from epochfence.mcp_proxy.transport.session import ServerGoneError, Session, SignInNeededError
from epochfence.operations.receivers import Command
from epochfence.settings import Settings
from epochfence.stories import Story
from epochfence.stories.relations import undo_id
from epochfence.system.asyncio_compat import timeout
from epochfence.system.threads import in_thread
from epochfence.wire.jsonl import canonical_json

log = Log()

_ANSWER_S = 10
"""Time for the log's decision after the deadline."""
_CONNECT_AGAIN_S = 2
_DELETE_EVERY_S = 3_600
_KEEP_TRYING_MS = 900_000
"""For an undo that keeps failing, a keeper without clients stays this long."""
_NOTE_EVERY_S = 0.5
_POLL_S = 0.02
_ESCAPED = 6
"""In a ledger, a character of the old state may take this many bytes."""


class ProxyFence:
    """The fence for all clients of a config. `run` it in a task.

    `settings`: of the log. The default is `load_settings()`.
    """

    def __init__(self, config: Config, place: Place, caretaker: Caretaker, settings: Settings | None = None) -> None:
        self.config, self._place, self._caretaker, self._settings = config, place, caretaker, settings
        self._name = place.keeper_name()
        life = secrets.token_hex(4)
        self._request_names = (f"{life}-{number}" for number in itertools.count())
        self._undoer: Undoer | None = None
        self._tools: dict[str, PausingTool] = {}
        self._asked: dict[tuple[Session, object], FencedCall] = {}
        self._at_work: set[FencedCall] = set()
        self._with_keys: WeakValueDictionary[str, Session] = WeakValueDictionary()
        """The name of an account -> its session that has used a key last."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._ready, self._leaving = asyncio.Event(), asyncio.Event()
        self._why = "it is being opened"

    # ---- open and close ---------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Hold the fence until `leave` is called. If the log cannot be reached, try again."""
        while not self._leaving.is_set():
            try:
                await self._hold()
            except Exception as error:  # noqa: BLE001 - such as a full disk: other calls must go on
                self._why = str(error) if isinstance(error, EpochfenceError) else type(error).__name__
                log.warning("the fence cannot be held for now", kind=type(error).__name__, why=str(error))
                await self._pause(_CONNECT_AGAIN_S)

    async def _pause(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with timeout(seconds):
                await self._leaving.wait()

    async def _hold(self) -> None:
        server, notes = self.config.server.name, await in_thread(ReleasedNotes, self._place.notes)
        async with connect(self._settings) as connection:
            room = await _room(connection)
            self._bodies = await in_thread(Bodies, self._place.bodies, room, connection.decisions_topic_id)
            self._undoer = self._undoer or Undoer(self._name, self._bodies, notes, self._caretaker)
            self._tools |= self._tools_of(self.config, self._undoer)
            journal = FileJournal(self._place.folder / "undone.sqlite")
            opening = Calls.open(
                connection,
                self._tools.values(),
                name=self._name,
                agent=f"{server}/",
                journal=journal,
                on_attention=self._tell,
            )
            async with opening as self._calls:
                try:
                    await self._calls.until_log_is_read()
                    await self._end_former_calls(notes)
                    self._ready.set()
                    self.take(self.config)
                    log.info("the fence is held", server=server)
                    if any(tool.key is not None for tool in self.config.tools.values()):
                        await self._calls.say_how_long_keys_last()
                    deleting = asyncio.create_task(self._delete_forgotten_bodies())
                    try:
                        await self._note_owed_calls()
                    finally:
                        await end_tasks([deleting])
                finally:
                    self._ready.clear()

    async def _tell(self, story: Story) -> None:
        """Run the config's command for a call that needs a person."""
        if self.config.server.on_attention is not None:
            await in_thread(Command(self.config.server.on_attention), story)

    async def _end_former_calls(self, notes: ReleasedNotes) -> None:
        """Give up the calls that a killed keeper has left open. Their answers are lost, so they are undone."""
        unfinished = self._calls.unfinished
        ours = [one.call_id for one in unfinished if one.runner == self._name and one.given_up_ms is None]
        for call_id in {*ours, *(one.call_id for one in notes.not_over)} - unfinished.runs.keys():
            if isinstance(state := await again_and_again(partial(self._calls.log.state, call_id)), Permit):
                await self._calls.log.planner.give_up(state)

    async def _delete_forgotten_bodies(self) -> None:
        def is_unfinished(call_id: str) -> bool:
            return any(one in self._calls.unfinished.calls for one in (call_id, undo_id(call_id)))

        async def is_remembered(call_id: str) -> bool:
            return await self._calls.log.state(call_id) is not None

        while True:
            try:
                await self._bodies.delete_forgotten(is_unfinished, is_remembered)
            except (EpochfenceError, OSError) as error:
                log.warning("the files of forgotten calls cannot be deleted at the moment", why=str(error))
            await asyncio.sleep(_DELETE_EVERY_S)

    async def _note_owed_calls(self) -> None:
        """Keep the file for `status` up to date, until the fence is left."""
        assert self._undoer is not None
        written, waiting = None, self._undoer.waiting
        while not self._leaving.is_set():
            calls = self._calls.unfinished.calls
            for call_id in [one for one in waiting if one not in calls and undo_id(one) not in calls]:
                del waiting[call_id]
            whys = {key: one.why for call_id, one in waiting.items() for key in (call_id, undo_id(call_id))}
            young_ms = self._calls.log.now_ms() - _NOTE_EVERY_S * 1000  # quick calls cost no write to the disk
            owed = [
                Owed(one.call_id, one.tool.name, one.opened_ms or one.given_up_ms or 0, whys.get(one.call_id))
                for one in calls.values()
                if one.given_up_ms is not None or (one.opened_ms or 0) < young_ms
            ]
            if owed != written:
                with suppress(OSError):
                    write_owed(self._place, owed)
                    written = owed
            await self._pause(_NOTE_EVERY_S)

    def leave(self) -> None:
        """Let `run` end. Call this when the fence is idle."""
        self._leaving.set()

    async def wait_until_held(self) -> None:
        """Wait until fenced calls can be opened."""
        await self._ready.wait()

    @property
    def is_idle(self) -> bool:
        """Whether no call is open, and none is being undone here."""
        if self._tasks or not self._ready.is_set():
            return not self._tasks
        return self._calls.is_idle and not any(map(self._is_being_undone, self._calls.unfinished))

    def _is_being_undone(self, call: UnfinishedCall) -> bool:
        """An undo that waits for a client does not need this keeper, because that client starts the next one."""
        assert self._undoer is not None
        waiting = [one for call_id, one in self._undoer.waiting.items() if call.call_id in (call_id, undo_id(call_id))]
        if waiting:
            return waiting[0].is_for_sign_in
        if call.given_up_ms is None:
            return False
        return not call.is_escalated or self._calls.log.now_ms() < call.given_up_ms + _KEEP_TRYING_MS

    async def until_ended(self, session: Session, within_s: float) -> None:
        """Wait for the running tools of a client that has gone. Their late answers are needed for the undo."""
        late = [call.tool_ended for call in self._at_work if call.session is session]
        if late:
            await asyncio.wait(late, timeout=within_s)

    def take(self, config: Config) -> None:
        """Use this config for new calls, and to undo all open calls."""
        self.config = config
        if self._ready.is_set() and self._undoer is not None:
            self._tools |= self._tools_of(config, self._undoer)
            for tool in self._tools.values():
                self._calls.register(tool)

    def _tools_of(self, config: Config, undoer: Undoer) -> dict[str, PausingTool]:
        tools = [self._tool(config, name, fenced, undoer) for name, fenced in config.tools.items()]
        return {tool.name: tool for tool in tools}

    def _tool(self, config: Config, name: str, fenced: ToolConfig, undoer: Undoer) -> PausingTool:
        server = config.server
        return PausingTool(
            f"{server.name}/{name}",
            partial(undoer.undo, fenced) if fenced.has_undo else None,
            timeout_ms=max(int(fenced.timeout_s * 1000), 1),
            settle_ms=int((server.settle_s if fenced.settle_s is None else fenced.settle_s) * 1000),
            max_timeout_ms=int((fenced.max_timeout_s or fenced.timeout_s) * 1000) + PAUSE_MS,
            lookup=partial(undoer.lookup, fenced) if fenced.lookup else None,
            linger_ms=int(server.linger_s * 1000),
            target=lambda arguments: core_terms.target_of(name, fenced, self._bodies.whole(arguments)),
            can_undo=lambda effect, call_id: undoer.can_undo(self._calls, effect, call_id),
            target_scope=server.name,
        )

    # ---- a call -----------------------------------------------------------------------------------------------------

    def is_fenced(self, tool: str) -> bool:
        """See FencedCalls."""
        return tool in self.config.tools

    def cancel(self, session: Session, request_id: object) -> None:
        """See FencedCalls. If the tool has started, its effect is undone."""
        if (call := self._asked.get((session, request_id))) is not None:
            call.cancel()

    async def call(self, session: Session, request: Message, line: bytes) -> bytes | None:
        """See FencedCalls. The call may go on after its reply: as a task, or until the log has decided it."""
        tool = self.config.tools[request["params"]["name"]]
        call = FencedCall(session, request, line, tool, lambda call_id: self._calls.give_up(call_id))
        self._asked[session, request["id"]] = call
        deciding = self._spawn(self._decide(call))
        self._watch(call, deciding, asyncio.get_running_loop().time() + tool.timeout_s)
        try:
            return await call.reply
        finally:
            del self._asked[session, request["id"]]
            if call.run is None and call.is_cancelled:
                deciding.cancel()

    async def earlier_task(self, session: Session, task_id: str) -> EarlierTask | None:
        """See FencedCalls."""
        if not self.config.tools:
            return None
        async with timeout(_ANSWER_S):
            await self._ready.wait()
            return await earlier_task(self._calls, self.config.server, session, task_id, self._bodies.whole)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _watch(self, call: FencedCall, deciding: "asyncio.Task[None]", until_s: float) -> None:
        """A client waits for its tool's start until its timeout, and for the decision shortly beyond its deadline."""
        loop = asyncio.get_running_loop()
        if call.run is not None:
            until_s = call.run.deadline_s + _ANSWER_S
        if loop.time() < until_s:
            timer = loop.call_later(max(until_s - loop.time(), _POLL_S), self._watch, call, deciding, until_s)
            deciding.add_done_callback(lambda _: timer.cancel())
        elif call.run is not None:
            call.tell(replies.not_recorded(call.name))
        else:
            why = call.waits_for if self._ready.is_set() else f"the fence cannot be reached: {self._why}"
            call.tell(call.not_started(why))
            deciding.cancel()

    async def _decide(self, call: FencedCall) -> None:
        try:
            call.tell(await self._words_for(call))
        except PerhapsRepeatedError as error:
            call.tell(replies.perhaps_another_account(call.name, str(error)))
        except BusyError as error:
            call.tell(call.not_started(str(error)))
        except Exception as error:  # noqa: BLE001 - such as a full disk
            why = str(error) if isinstance(error, EpochfenceError | OSError) else type(error).__name__
            log.warning("a call was not decided", tool=call.name, kind=type(error).__name__)
            call.tell(call.not_started(why) if call.run is None else replies.not_recorded(call.name))

    async def _words_for(self, call: FencedCall) -> bytes | str:
        if "task" in call.request["params"]:
            return replies.nothing_done(call.name, "it is fenced, and a fenced tool cannot run as a task")
        key = None if call.tool.key is None else fill(call.tool.key, {"arguments": call.arguments, "meta": call.meta})
        if key is MISSING:
            return replies.nothing_done(call.name, f"it needs {call.tool.key}, which tells it from others")
        if key is not None and as_canonical(key) is None:
            return replies.nothing_done(call.name, f"its {call.tool.key} is not valid JSON")
        await self._ready.wait()
        assert self._undoer is not None
        tool, account = self._tools[f"{self.config.server.name}/{call.name}"], call.session.account
        body = values_of_request(call.tool, call.arguments, call.meta)
        body |= {"by": self._name, "request": next(self._request_names)}
        body |= {"account": account.name, "environment": account.environment}
        self._undoer.remember(body["request"], call.sent)
        if key is None:
            return call.words_for(await self._run(call, tool, body, Identity()), self._bodies.whole)
        self._with_keys[account.name] = call.session
        identity = AccountKey(
            self.config.server, tool.name, canonical_json(key), call.session, body, self._bodies.whole, self._is_in_use
        )
        ended = await self._run(call, tool, body, identity)
        if isinstance(ended.outcome, Committed) and ended.run is None:
            await self._bodies.note_call(ended.outcome.call_id, *call.bodies)  # a repetition has its own arguments
            await identity.require_same_environment(self._calls.log, ended.outcome)
        return call.words_for(ended, self._bodies.whole)

    async def _is_in_use(self, account: str) -> bool:
        """See AccountKey. Only a server behind a URL can say that a token has ended."""
        session = self._with_keys.get(account)
        if session is None or not session.has_client:
            return False
        try:
            return self.config.server.url is None or not (await session.ask("tools/list", {})).never_ran
        except (SignInNeededError, ServerGoneError):
            return False

    async def _run(self, call: FencedCall, tool: PausingTool, body: Values, identity: Identity) -> Ended:
        request = Request(tool, await self._for_log(call, body), partial(self._execute, call), identity)
        request.resources = core_terms.resources_of(self.config.server.name, call.tool, body, call.meta)
        request.before = partial(self._before, call, {}, _ESCAPED) if call.tool.before else None
        # A call of version 0.2.0 has no account.
        bodies = [body, body | {"account": None}] if self._calls.unfinished.has_targets else [body]
        request.alone_on = [target for one in bodies if (target := core_terms.undo_target(call.tool, one))]
        try:
            return await call.run_in(self._calls, request)
        except LedgersUnavailableError:
            if call.tool.resource:
                raise
        # The processor is held at rules without ledgers. As in version 0.2.0, the old state goes into the arguments.
        request.resources, request.before, request.last_arguments = (), None, partial(self._before, call, body, 1)
        return await call.run_in(self._calls, request)

    async def _before(self, call: FencedCall, body: Values, share: int) -> bytes:
        return await self._for_log(call, body | await call.read_old_state(), share)

    async def _for_log(self, call: FencedCall, body: Values, share: int = 1) -> bytes:
        call.bodies.append(await self._bodies.for_log(body, share))
        return call.bodies[-1]

    async def _execute(self, call: FencedCall, running: RunningCall) -> bytes:
        self._at_work.add(call)
        try:
            await self._bodies.note_call(running.call_id, *call.bodies)
            answer = await call.execute(self._bodies, running, partial(enter_task, self._calls.log, self.config.server))
            await self._bodies.note_call(running.call_id, answer)
            return answer
        finally:
            self._at_work.discard(call)


async def _room(connection: Connection) -> int:
    """The largest size of a body in the log."""
    return await connection.max_body_bytes() if isinstance(connection, LooksBack) else 200_000
