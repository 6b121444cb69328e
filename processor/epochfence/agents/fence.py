"""`Fence`: the entry point that connects an agent's tools to the log.

The call runtime (`Calls`) does the work on a single event loop. `Fence` opens it and offers async and blocking methods
that any thread may use: steps and rollbacks for applications, `around` and `missed` for framework adapters, and
`call_function` for the `@fenced` wrapper.

`NotDone` means that a call produced no result; its message is written for the model. `FenceAwayError` means that the
log is unavailable. `TakenBack` is a rollback report. A bookmark is an opaque position in a conversation.
"""

import asyncio
import inspect
import math
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping
from concurrent.futures import Future, wait
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    suppress,
)
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import EllipsisType, TracebackType
from typing import TYPE_CHECKING, Any, Literal, TypeAlias, TypedDict, Unpack, cast

from epochfence.agents.decorated_coroutines import call_wrapper
from epochfence.agents.event_loop_bridge import CoreHandle
from epochfence.agents.fenced_call import FencedCall
from epochfence.agents.history import missed_calls
from epochfence.agents.history.missed_calls import IsKnown, ListedCall, Missed, knows_all
from epochfence.agents.history.model_messages import NotDone
from epochfence.agents.history.standing_calls import may_have_standing_calls, naming_standing_calls
from epochfence.agents.history.turn_log import TurnLog
from epochfence.agents.identity.digests_in_thread import digests_in_thread, known_digests
from epochfence.agents.scope import call_sites, host_warnings
from epochfence.agents.scope.call_sites import CallIdentity, ModelCall
from epochfence.agents.scope.model_calls import answer_or_raise, undelivered
from epochfence.agents.scope.transactions import TransactionBlock
from epochfence.agents.tool_options import NOT_SAID, OPEN_FENCES, FencedTool, tool_of
from epochfence.agents.undo_and_lookup import with_earlier_names
from epochfence.agents.values.answers import is_convertible
from epochfence.agents.values.serialization import annotation_of
from epochfence.calls import Calls, TakenBack
from epochfence.calls.bounded_close import UNWIND_TIMEOUT_S, close_within
from epochfence.calls.labels import belongs_to_agent
from epochfence.calls.monitoring.monitor import Health, Monitor
from epochfence.calls.runtime import WAIT_TIMEOUT_MS
from epochfence.calls.turn_order import TurnId
from epochfence.clients.attention import AttentionFunction
from epochfence.clients.blocking import event_loop
from epochfence.clients.bodies import refuse_without_body
from epochfence.clients.connections.interface import Connection, Home
from epochfence.clients.connections.opening import connect
from epochfence.clients.journal.file import FileJournal
from epochfence.clients.journal.interfaces import Journal
from epochfence.compat.agents.whole_runs import WholeRuns
from epochfence.errors import EpochfenceError, UsageError, must_be
from epochfence.logger import Log
from epochfence.system.asyncio_compat import timeout
from epochfence.system.event_loops import running_loop
from epochfence.system.lazy_types import lazy_type
from epochfence.system.thread_pool import ThreadPool, closed_at_the_end, limit_wait_at_exit
from epochfence.system.threads import in_thread

if TYPE_CHECKING:
    from epochfence.settings import Settings
else:
    Settings = lazy_type("epochfence.settings", "Settings")

log = Log()

ConnectionArgument: TypeAlias = "Connection | AbstractAsyncContextManager[Connection] | Settings | str | None"
JournalArgument: TypeAlias = "Journal | str | os.PathLike[str] | None"

_RECORDING_S = 3.0


class Options(TypedDict, total=False):
    """The options of `Fence.open`."""

    connection: ConnectionArgument
    journal: JournalArgument
    name: str | None
    answer_timeout_ms: int
    wait_timeout_ms: int
    on_attention: AttentionFunction | None
    close_timeout: float | None
    show_errors: bool


class Fence(WholeRuns):
    """Runs fenced tools and records their calls in the log. Safe to share between threads and event loops.

    Create it with `open`, or with `start` in a program without an event loop.

    Example:

        from epochfence.agents import Fence, fenced, this_call

        seats = {}

        @fenced(undo=lambda undo: seats.pop(undo.uuid, None))
        def book(seat: int) -> str:
            seats[this_call().uuid] = seat
            return "booked"

        with Fence.start([book]) as fence:
            with fence.step("trip-7", step=1, tool_call_id="a"):
                book(12)
            fence.rollback_blocking("trip-7")
        assert not seats
    """

    def __init__(
        self, core: CoreHandle, agent: str, tools: dict[str, FencedTool], owners: Mapping[str, object]
    ) -> None:
        self.tools = tools
        """The tools by name."""
        self._core = core
        self._agent = agent
        self._owners = owners
        self._monitor = Monitor(core.calls, agent)
        self._in_core = {name: with_earlier_names(tool, agent)[0] for name, tool in tools.items()}
        self._close: Callable[[], None] | None = None
        self._is_left_open = False
        """Set by `start` unless used in a `with`. The first call then warns if the host may skip closing the fence."""

    # ---- open and close -----------------------------------------------------------------------------------------

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        tools: Iterable[object],
        *,
        connection: ConnectionArgument = None,
        journal: JournalArgument = None,
        name: str | None = None,
        answer_timeout_ms: int = 60_000,
        wait_timeout_ms: int = WAIT_TIMEOUT_MS,
        on_attention: AttentionFunction | None = None,
        close_timeout: float | None = None,
        show_errors: bool = True,
    ) -> "AsyncIterator[Fence]":
        """Open a fence. Pass all of the program's fenced tools, so that it can also undo earlier processes' calls.

        - `tools`: fenced functions, or framework tool objects that wrap them.
        - `connection`: a connection from `epochfence.clients`, or an argument for its `connect`, such as
          `file:agent.epochfence` for a local file log.
        - `journal`: a file path that is reused across restarts, or a journal from `epochfence.clients`.
        - `name`: the agent's name, shared by all its processes. Agents that share a log need different names.
        - `answer_timeout_ms`: how long to wait for an unresponsive log.
        - `wait_timeout_ms`: how long a call waits for earlier calls on the same resource.
        - `on_attention`: called at least once with the `epochfence.stories.Story` of each call that needs an operator.
        - `close_timeout`: the time limit for closing, in seconds. Another replica or the next start picks up unfinished
          work. By default, closing waits for running tools, and up to a minute for undos.
        - `show_errors`: if False, the model sees only the class of exceptions not declared in `no_effect`.

        Raises UsageError if a function is not decorated with `fenced`, or has no `undo`.
        """
        _check_close_timeout(close_timeout)
        # Clear any exit timeout left by a previous fence.
        limit_wait_at_exit(None)
        declared, owners = declared_tools(tools)
        agent = "" if name is None else f"{name}/"
        in_core = [each for tool in declared.values() for each in with_earlier_names(tool, agent)]
        async with AsyncExitStack() as stack:
            opened = await _connected(connection, stack)
            if isinstance(journal, str | os.PathLike):
                journal = stack.enter_context(await in_thread(FileJournal, Path(journal)))
            limits = {"answer_timeout_ms": answer_timeout_ms, "wait_timeout_ms": wait_timeout_ms}
            named: dict[str, Any] = {"name": name or "agent", "agent": agent, "on_attention": on_attention, **limits}
            opening = Calls.open(opened, in_core, journal=journal, **named)
            # Entered before the runtime so that it unwinds after it: tools still running at shutdown must be able to
            # find this fence for their nested calls.
            listed = stack.enter_context(ExitStack())
            calls = await stack.enter_async_context(opening)
            fence = cls(CoreHandle(calls, Home(), show_errors=show_errors), agent, declared, owners)
            listed.callback(fence._monitor.mark_closed)
            await stack.enter_async_context(fence._monitor.running(has_journal=journal is not None))
            if any(tool.key is not None for tool in declared.values()):
                await calls.say_how_long_keys_last()
            for fences in (OPEN_FENCES, *(tool.fences for tool in declared.values())):
                fences.append(fence)
                listed.callback(fences.remove, fence)
            try:
                yield fence
                stack.push_async_callback(fence._record_step_outcomes)
            finally:
                if close_timeout is not None:
                    await close_within(close_timeout, stack.pop_all(), calls, fence._monitor)

    @classmethod
    def start(cls, tools: Iterable[object], **options: Unpack[Options]) -> "Fence":
        """Open a fence on a background thread, for programs without an event loop. Takes the options of `open`.

        Use it as a context manager, or call `close`. Otherwise it closes at exit.
        """
        with ExitStack() as stack:
            loop = stack.enter_context(event_loop())
            opened: Future[Fence] = Future()
            ends = asyncio.Event()
            holding = asyncio.run_coroutine_threadsafe(_hold_open(cls.open(tools, **options), opened, ends), loop)
            stack.callback(holding.result)
            stack.callback(loop.call_soon_threadsafe, ends.set)
            fence = opened.result()
            stack.enter_context(closed_at_the_end(fence.close))
            stack.enter_context(host_warnings.closed_with_its_worker(fence.close))
            fence._is_left_open = True
            fence._close = partial(_close_started, stack.pop_all(), options.get("close_timeout"))
        return fence

    async def _record_step_outcomes(self) -> None:
        """Record which step results were delivered. A failure only causes redundant notices to the model later."""
        with suppress(EpochfenceError, TimeoutError):
            async with timeout(_RECORDING_S):
                await self._core.steps.record(self._core.calls.log, self._agent)

    def close(self) -> None:
        """Close a fence created by `start`. Does nothing in a forked child."""
        close = self._close
        self._close = None
        if close is not None and self._core.home.is_this_process:
            close()

    def __enter__(self) -> "Fence":
        self._is_left_open = False
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        if error is not None:
            self._core.soon(self._core.steps.forget)
        self.close()

    def health(self) -> Health:
        """Report whether calls can start and how much work is pending. Thread-safe, and does no I/O."""
        health = self._monitor.health()
        if not self._core.home.is_this_process:
            return replace(health, ready=False, reason="the fence was opened before this process was forked")
        return health

    # ---- steps and conversations ----------------------------------------------------------------------------------

    def step(
        self,
        scope: str,
        *,
        step: int | str,
        tool_call_id: str,
        repeats: Literal["same", "new"] = "same",
        on_cancel: Literal["leave", "undo"] = "leave",
    ) -> AbstractContextManager[None]:
        """Return a context manager that gives the fenced calls inside it a stable identity.

        `scope` identifies the conversation or run, `step` the model message, and `tool_call_id` the model's tool call.
        If the block runs again with the same three values, in any process, its calls are matched to the logged ones by
        tool and arguments. Identical calls within one block are deduplicated, unless `repeats="new"`.

        If the block is cancelled, its running calls continue and a retry of the block gets their results. With
        `on_cancel="undo"` they are aborted instead.
        """
        if on_cancel not in ("leave", "undo"):
            raise UsageError(f'on_cancel is {on_cancel!r:.60}: it must be "leave" or "undo"')
        if repeats not in ("same", "new"):
            raise UsageError(f'repeats is {repeats!r:.60}: it must be "same" or "new"')
        identity = CallIdentity(scope, str(step), tool_call_id)
        return call_sites.in_step(self, identity, repeats=repeats == "same", undo_if_cancelled=on_cancel == "undo")

    def transaction(self, name: str, *, timeout: float = 60, covers_reader: bool | None = None) -> TransactionBlock:
        """Return a `with` or `async with` block whose calls are undone, newest first, on error, timeout or crash.

        Reusing the name of a committed transaction replays its results. Exceeding `timeout` (in seconds) raises
        NotDone.

        `covers_reader` applies to a generator that yields inside the block. If True, the generator's consumer is part
        of the transaction, as with an injected dependency. If False, it is not, as with a stream. The default is True
        for known dependency injectors. Other consumers get False, and a warning if they call a fenced tool.
        """
        if covers_reader is not None and not isinstance(covers_reader, bool):
            raise UsageError(f"covers_reader is {covers_reader!r:.60}: it must be True or False")
        must_be(str, name=name)
        must_be(int, float, timeout=timeout)
        self._core.require_this_process()
        return TransactionBlock(self, self._core, name, int(timeout * 1000), covers_reader)

    async def undo(self, call_id: str) -> TakenBack:
        """Undo a call and its nested calls once, whatever their state, and report what was and was not undone.

        Keeps waiting while a failing undo is retried. Cancelling this coroutine does not stop the undo.
        """
        return await self._core.do(self._undo(call_id), "fence.undo")

    def undo_blocking(self, call_id: str) -> TakenBack:
        """Blocking version of `undo`."""
        return self._core.wait_for(self._undo(call_id), "fence.undo_blocking")

    def _undo(self, call_id: str) -> Callable[[], Coroutine[Any, Any, TakenBack]]:
        """Capture the enclosing calls in the caller's context, before switching to the fence's loop."""
        return partial(self._core.calls.undo, call_id, asking=call_sites.tools_around(self))

    async def rollback(
        self,
        conversation: str,
        *,
        after: str | None = None,
        bookmark: str | None = None,
        after_turn: TurnId | EllipsisType | None = ...,
    ) -> TakenBack:
        """Undo a conversation's calls, newest first: all of them, or those after a call_id (`after`) or `bookmark`.

        `after_turn` supports a chat UI's Edit and Regenerate. Pass the id of the last turn to keep, or None to keep
        none; an unknown id raises UsageError. This also supersedes the conversation's exclusive run.

        Waits like `undo`, and any replica can complete the rollback. A tool that requests a rollback is not undone
        itself. Raises UnknownConversationError.
        """
        return await self._core.do(self._rollback(conversation, after, bookmark, after_turn), "fence.rollback")

    def rollback_blocking(
        self,
        conversation: str,
        *,
        after: str | None = None,
        bookmark: str | None = None,
        after_turn: TurnId | EllipsisType | None = ...,
    ) -> TakenBack:
        """Blocking version of `rollback`."""
        return self._core.wait_for(self._rollback(conversation, after, bookmark, after_turn), "fence.rollback_blocking")

    def _rollback(
        self, conversation: str, after: str | None, bookmark: str | None, after_turn: TurnId | EllipsisType | None
    ) -> Callable[[], Coroutine[Any, Any, TakenBack]]:
        asking = call_sites.tools_around(self)
        if isinstance(after_turn, EllipsisType):
            return partial(self._core.calls.rollback, conversation, after=after, bookmark=bookmark, asking=asking)
        if after is not None or bookmark is not None:
            raise UsageError("after_turn cannot be combined with after or bookmark. Nothing was undone")
        return partial(self._core.calls.rollback_after_turn, conversation, after_turn, asking)

    async def calls_of(self, conversation: str) -> list[ListedCall]:
        """Fetch a conversation's unexpired calls, oldest first."""
        return await self._core.do(partial(self._calls_of, conversation), "fence.calls_of")

    def calls_of_blocking(self, conversation: str) -> list[ListedCall]:
        """Blocking version of `calls_of`."""
        return self._core.wait_for(partial(self._calls_of, conversation), "fence.calls_of_blocking")

    async def _calls_of(self, conversation: str) -> list[ListedCall]:
        tools = self._by_name_in_log()
        found = await self._core.calls.calls_of(conversation)
        return [missed_calls.listed(seen, tools, stands=seen.may_stand) for seen in found]

    def _by_name_in_log(self) -> dict[str, FencedTool]:
        return {self.in_log(name): tool for tool in self.tools.values() for name in (tool.name, *tool.was)}

    # ---- adapter interface -------------------------------------------------------------------------------------------

    def tool_of(self, given: object) -> FencedTool | None:
        """Find this fence's tool by function, framework tool object or name. Return None if there is no match."""
        if isinstance(given, str):
            named = (tool for tool in self.tools.values() if given in (tool.function.__name__, *tool.was))
            return self.tools.get(given) or next(named, None)
        tool = tool_of(given)
        if tool is not None and self.has(tool):
            return tool
        return None

    def in_log(self, tool: str) -> str:
        """Return a tool's name as stored in the log, such as "shop/book" for the agent "shop"."""
        return self._agent + tool

    async def around(self, call: ModelCall, handler: Callable[[], Awaitable[Any]]) -> Any:
        """Run a framework's `handler` for a model's tool call, and return its result.

        Fenced functions called inside derive their identity from `call`. Calls whose results will not reach the model
        are rolled back. `handler` must return an ErrorAnswer if the framework reports a failure without raising.

        Raises NotDone with a message for the model. Raises FenceAwayError and SupersededError even if a sub-agent
        swallowed them, because they must end the run.
        """
        site = call_sites.of_model_call(self, call)
        if site.exclusive_run is not None:
            await self._core.do(partial(self._enter_exclusive_run, site), call.name)
        answer = None
        error = None
        try:
            with call_sites.at(site):
                answer = await handler()
        except Exception as raised:  # noqa: BLE001 - raised again by answer_or_raise
            error = raised
        told = [await inside.take_back() for inside in undelivered(site.asked[-1], answer, error)]
        try:
            return answer_or_raise(site.asked[-1], answer, error, told)
        except NotDone as not_done:
            if not may_have_standing_calls(site):
                raise
            naming = partial(naming_standing_calls, self._reader(), site, not_done)
            raise await self._core.do(naming, call.name) from not_done.__cause__

    def around_blocking(self, call: ModelCall, handler: Callable[[], Any]) -> Any:
        """Blocking version of `around`."""
        site = call_sites.of_model_call(self, call)
        if site.exclusive_run is not None:
            self._core.wait_for(partial(self._enter_exclusive_run, site), call.name)
        answer = None
        error = None
        try:
            with call_sites.at(site):
                answer = handler()
        except Exception as raised:  # noqa: BLE001 - raised again by answer_or_raise
            error = raised
        told = [inside.take_back_blocking() for inside in undelivered(site.asked[-1], answer, error)]
        try:
            return answer_or_raise(site.asked[-1], answer, error, told)
        except NotDone as not_done:
            if not may_have_standing_calls(site):
                raise
            naming = partial(naming_standing_calls, self._reader(), site, not_done)
            raise self._core.wait_for(naming, call.name) from not_done.__cause__

    async def _enter_exclusive_run(self, site: call_sites.CallSite) -> None:
        """Check that the run has not been superseded, and register it if necessary.

        A run normally registers at its first model request, but one resumed after an approval calls a tool first.
        """
        call = site.asked[0].call
        assert call.exclusive_run is not None
        call.exclusive_run.raise_if_superseded()
        if call.exclusive_run.conversation is not None:
            return
        conversation = site.conversation()
        turn = None if call.turn is None else call.turn()
        if conversation is None or turn is None or turn.run is not call.exclusive_run:
            raise UsageError("an exclusive run needs the id of its conversation, and a turn with the same run")
        await TurnLog(self._core.calls.log, self._agent, conversation, turn, None).begin_run()

    async def missed(self, conversation: str, *, bookmark: str | None = None, is_known: IsKnown = knows_all) -> Missed:
        """Fetch what the model must learn before its next request: calls missing from its history, and rollbacks.

        `is_known(tool_call_id, name)` reports whether the history contains the result of a model's or step's call. By
        default, a step's call after the bookmark counts as missing unless its result was just returned by this process,
        or by one that has since closed its fence. Inside a sub-agent, only its own calls are returned.
        """
        return await self._core.do(self._missed(conversation, bookmark, is_known), "the conversation")

    def missed_blocking(
        self, conversation: str, *, bookmark: str | None = None, is_known: IsKnown = knows_all
    ) -> Missed:
        """Blocking version of `missed`."""
        return self._core.wait_for(self._missed(conversation, bookmark, is_known), "fence.missed_blocking")

    def _missed(self, conversation: str, bookmark: str | None, is_known: IsKnown) -> Callable[[], Any]:
        return partial(self._reader().for_program, conversation, bookmark, is_known, self._core.steps)

    def _reader(self) -> missed_calls.MissedCallsReader:
        return missed_calls.MissedCallsReader(
            self._core.calls, self._by_name_in_log(), call_sites.current(), self._agent
        )

    # ---- FenceInterface, used by the @fenced wrapper -----------------------------------------------------------------

    def has(self, tool: FencedTool) -> bool:
        """Return whether the tool is registered. A redefined tool, e.g. in a notebook, replaces its old version."""
        known = self.tools.get(tool.name)
        if known is None or known is tool or not known.is_defined_again_by(tool):
            return known is tool
        tool.require_undo()
        self._replace_tool(tool)
        return True

    def _replace_tool(self, tool: FencedTool) -> None:
        in_core = with_earlier_names(tool, self._agent)
        self.tools[tool.name] = tool
        self._in_core[tool.name] = in_core[0]
        for each in in_core:
            self._core.home.loop.call_soon_threadsafe(self._core.calls.register, each)

    def lacks_tool(self, name_in_log: str) -> bool:
        """Return whether a logged tool name belongs to this agent but matches none of its tools."""
        return belongs_to_agent(name_in_log, self._agent) and name_in_log not in self._by_name_in_log()

    def _call(self, tool: FencedTool, arguments: dict[str, Any]) -> FencedCall:
        self._core.require_this_process()
        if self._is_left_open:
            self._is_left_open = False
            host_warnings.warn_if_never_closed(tool)
        owner = arguments.pop("self", NOT_SAID)
        only_owner = self._owners.get(tool.name, NOT_SAID)
        with call_sites.found_for(self):
            return FencedCall(
                self, self._core, tool, self._in_core[tool.name], arguments, owner=owner, only_owner=only_owner
            )

    async def call_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Run an async tool as a fenced call. `named` holds the keyword arguments."""
        arguments = dict(tool.signature.bind(*args, **named).arguments)
        with known_digests(await digests_in_thread(tool, self._in_core[tool.name].name, arguments)):
            call = self._call(tool, arguments)
        try:
            return call.answer(await call.run(call.body_of(args, named)))
        except NotDone as error:
            not_done = error
        raise call.for_caller(not_done)

    def call_plain_function(self, tool: FencedTool, args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Run a sync tool as a fenced call. May return a coroutine if the tool is a sync wrapper of an `async def`."""
        loop = running_loop() if tool.wraps_coroutine_function else None
        if loop is not None and (loop is self._core.home.loop or tool.returns_awaitable):
            return self.call_function(tool, args, named)
        call = self._call(tool, dict(tool.signature.bind(*args, **named).arguments))
        is_in_transaction = call.is_in_database_transaction()
        try:
            if loop is not None:
                return call_wrapper(call, call.body_of(args, named), loop)
            return call.plain_answer(call.run_blocking(call.body_of(args, named)))
        except NotDone as error:
            not_done = error
        raise call.for_caller(not_done, is_in_transaction=is_in_transaction)


# ---- setup and teardown helpers --------------------------------------------------------------------------------------


async def _connected(way: ConnectionArgument, stack: AsyncExitStack) -> Connection:
    # An already open connection stays owned by the caller.
    if hasattr(way, "append"):
        return cast(Connection, way)
    opening = way if isinstance(way, AbstractAsyncContextManager) else connect(way)
    return await stack.enter_async_context(opening)


async def _hold_open(opening: AbstractAsyncContextManager[Fence], opened: "Future[Fence]", ends: asyncio.Event) -> None:
    """Keep the fence open until `stop_event` is set. Its clients must be opened and closed by the same task."""
    try:
        async with opening as fence:
            opened.set_result(fence)
            await ends.wait()
    except BaseException as error:
        if opened.done():
            raise
        opened.set_exception(error)


def _check_close_timeout(seconds: float | None) -> None:
    if seconds is not None:
        must_be(int, float, close_timeout=seconds)
        if not 0 <= seconds < math.inf:
            raise UsageError(f"close_timeout is {seconds}: it must be a number of seconds from 0, or None")


def _close_started(parts: ExitStack, close_timeout: float | None) -> None:
    """Close a fence created by `start`. The timeout applies even if a coroutine is blocking its event loop."""
    if close_timeout is None:
        parts.close()
        return
    limit_wait_at_exit(close_timeout)
    closing = ThreadPool(1, "epochfence-close").submit(parts.close)
    if wait([closing], close_timeout + 2 * UNWIND_TIMEOUT_S).done:
        closing.result()
    else:
        log.warning("close_timeout is over, and the fence's event loop does not stop: its work is left to others")


def declared_tools(tools: Iterable[object]) -> tuple[dict[str, FencedTool], dict[str, object]]:
    """Validate the tools and return (tools by name, instances by tool name).

    The second dict covers the methods that were passed bound to exactly one instance.
    """
    by_name: dict[str, FencedTool] = {}
    by_any_name: dict[str, FencedTool] = {}
    owners: dict[str, list[object]] = {}
    for given in tools:
        tool = tool_of(given)
        if tool is None:
            raise UsageError(f"{getattr(given, '__name__', given)!r:.60} is not fenced: put @fenced(undo=…) above it")
        if by_name.setdefault(tool.name, tool) is not tool:
            raise UsageError(f"two tools are called {tool.name}: give one another name with @fenced(name=…)")
        for name in (tool.name, *tool.was):
            other = by_any_name.setdefault(name, tool)
            if other is not tool:
                raise UsageError(f"{other.name} and {tool.name} both claim the calls of {name}: remove it from was=")
        tool.require_undo()
        if inspect.ismethod(given):
            owners.setdefault(tool.name, []).append(given.__self__)
    for name, tool in by_name.items():
        is_generator = inspect.isgeneratorfunction(tool.function) or inspect.isasyncgenfunction(tool.function)
        if is_generator or not is_convertible(annotation_of(tool.function, "return")):
            refuse_without_body(tool.function, f"the function of {name}")
    return by_name, {name: objects[0] for name, objects in owners.items() if len(objects) == 1}
