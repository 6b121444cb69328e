"""`CallRuntime`, the per-process runtime that runs tool calls and undoes those that were aborted or rolled back.

If `book_flight` times out or its process dies, the booking may exist although the agent never hears of it. So each call
is recorded in a durable log (*opened*) before its tool runs. If it is later *aborted*, by a timeout or a cancellation,
a background worker (the *compensator*) sees that in the log and runs the tool's undo.

This class connects the parts that do this work. `Fence` and the MCP proxy use it as follows:

1. `CallRuntime.open` builds the parts and starts the compensator.
2. `start` gives each request a `Call` and a task of its own, so that it can outlive a cancelled caller. The `Call`
   waits for conflicting calls, opens the call and runs the tool.
3. `wait` returns the `CallResult`. `run` combines steps 2 and 3.
4. Later, `undo` and `rollback` can reverse successful calls, and `fetch_updates` lists what the model has missed.
5. On exit, `_drain` waits for running tools, and then the compensator stops.

A caller can leave early in three ways. What happens depends on how far its request has got:

| the caller           | still queued | open                                        | succeeded   |
|----------------------|--------------|---------------------------------------------|-------------|
| is cancelled         | dropped      | continues; aborted with `undo_if_cancelled` | stays       |
| calls `stop_waiting` | dropped      | the same, and the caller gets its state     | stays       |
| calls `abort_or_undo`| dropped      | aborted                                     | rolled back |

*Forward recovery* (`in_doubt="finish"`) prefers to keep the effect: after a timeout, the call is completed by
a late result, a search of the backend or a retry. `stop_waiting` is meant for such calls.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from epochfence.calls import conversation_calls, conversation_updates, conversations
from epochfence.calls.advice.inputs import load_call_inputs
from epochfence.calls.advice.rules import AbortedState
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import require_known
from epochfence.calls.cancellation import abort_call
from epochfence.calls.conversation_scan import IsMissing
from epochfence.calls.exclusive_runs import ExclusiveRun
from epochfence.calls.finishing.duplicate_calls import DuplicateDetector
from epochfence.calls.labels import MAX_USER_LABELS, validate_labels
from epochfence.calls.lifecycle import Call
from epochfence.calls.monitoring.measurement import RECORDERS, Stopwatch
from epochfence.calls.open_calls import OpenCalls
from epochfence.calls.recovery import CallRecovery
from epochfence.calls.repetition_rules import TAKEN_BACK
from epochfence.calls.request import CallResult, Request, Services
from epochfence.calls.resources import Resources
from epochfence.calls.rollback import RollbackExecutor, Rollbacks
from epochfence.calls.rollback.reports import RollbackReport
from epochfence.calls.run_state import ExecutionEvent, ToolExecution
from epochfence.calls.tools import Effect, Tool
from epochfence.calls.transactions import Transaction
from epochfence.calls.turn_order import TurnId
from epochfence.calls.undoing.compensation import CompensationRunner
from epochfence.clients import tracing
from epochfence.clients.attention import AttentionFunction
from epochfence.clients.connections.interface import (
    Connection,
    ConnectionClosedError,
    KnowsRetention,
    check_acls,
    require_write_access,
)
from epochfence.clients.journal.interfaces import Journal
from epochfence.clients.journal.recent import RecentDoneKeys
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Compensating, Escalated, outcome_to_state
from epochfence.clients.planner import DEFAULT_TIMEOUT_MS
from epochfence.clients.planner_call import RunningTools
from epochfence.clients.round_trip import cancel_and_wait
from epochfence.errors import ClusterError, EpochfenceError, UsageError, require_type
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import attempts_ledger
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import ROLLBACK, TRANSACTION
from epochfence.protocol.events import Result
from epochfence.stories import State
from epochfence.system.asyncio_compat import timeout
from epochfence.system.attribute_alias import Alias

log = Logger()

WAIT_TIMEOUT_MS = 120_000
_CANCEL_RETRY_DELAY_S = 1.0
_RETENTION_QUERY_TIMEOUT_S = 3.0
_TOOL_GRACE_FRACTION = 0.8
"""The share of the close timeout given to running tools. The rest is for undoing the cancelled ones."""
_WEEK_MS = 7 * 24 * 3600 * 1000


async def _noop_undo(effect: Effect) -> None:
    """Do nothing: a transaction or rollback has effects only through other calls."""


def _validate_request(request: Request) -> None:
    if request.labels:
        validate_labels(request.labels, request.tool.name)
    if request.tool.recovers_forward and len(request.labels) >= MAX_USER_LABELS:  # one label records this option
        limit = MAX_USER_LABELS - 1
        raise UsageError(f'{request.tool.name}: a call with in_doubt="finish" may have {limit} labels. Remove one')
    if request.before is not None and not request.resources:
        raise UsageError(f"{request.tool.name}: its resource= returned no name, and before= needs one")


async def _run_in_span(call: Call) -> CallResult:
    with tracing.span("call", call.request.tool.name):
        result = await call.run()
        state = outcome_to_state(result.outcome)
        tracing.annotate_span(call_id=result.outcome.call_id, outcome=state.value, is_error=state is not State.DONE)
    return result


async def _await_shielded(task: "asyncio.Task[CallResult]") -> CallResult:
    """Await a task without propagating cancellation to it. Like `asyncio.shield`, at half the cost."""
    if not task.done():
        waiter = task.get_loop().create_future()
        task.add_done_callback(partial(_wake, waiter))
        await waiter
    return task.result()


def _wake(waiter: "asyncio.Future[None]", _: object) -> None:
    if not waiter.cancelled():
        waiter.set_result(None)


class Started(NamedTuple):
    """A handle to a running request, returned by `CallRuntime.start`."""

    call: Call
    task: "asyncio.Task[CallResult]"


class Calls:
    """Runs fenced calls and undoes aborted ones. Use it only on the connection's event loop.

    Its methods raise ClusterError if the log does not respond.

    Example:
        import asyncio
        from epochfence.calls import Calls, Identity, Request, Tool
        from epochfence.clients import connect

        seats = {}

        async def reserve(call):
            seats[call.uuid] = call.arguments
            return b"reserved"

        async def release(effect):
            seats.pop(effect.run.uuid, None)

        async def main():
            tool = Tool("reserve", release, timeout_ms=5_000)
            async with connect() as connection, Calls.open(connection, [tool]) as runtime:
                result = await runtime.run(Request(tool, b"seat 12", reserve, Identity("order/42")))
                assert result.outcome.payload == b"reserved"
                await runtime.undo("order/42")
            assert not seats

        asyncio.run(main())
    """

    def __init__(self, shared: Services, tools: dict[str, Tool], caretaker: CallRecovery) -> None:
        services, recovery = shared, caretaker
        self.log = services.call_log
        self.open_calls = services.open_calls
        self._services = services
        self._tools = tools
        self.recovery = recovery
        self._rollbacks = Rollbacks(self.log, services.agent, self.open_calls, services.rollback)
        self._compensations = CompensationRunner(services, tools, recovery, self._rollbacks)
        self._task_by_call: dict[Call, asyncio.Task[CallResult]] = {}

        # Shutdown: set by `_drain` and `set_close_timeout`.
        self._is_closing = False
        self._tools_grace_ms = DEFAULT_TIMEOUT_MS

        self._has_warned_of_key_expiry = False
        self._has_checked_ledgers = False

        # Transactions and rollbacks are logged as calls too, so each needs a tool.
        self._builtin_tools = {
            kind: Tool(services.agent + kind, _noop_undo, settle_ms=0, target=lambda _: None)
            for kind in (TRANSACTION, ROLLBACK)
        }

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        connection: Connection,
        tools: Iterable[Tool],
        *,
        name: str = "agent",
        agent: str = "",
        journal: Journal | None = None,
        answer_timeout_ms: int = 60_000,
        wait_timeout_ms: int = WAIT_TIMEOUT_MS,
        on_attention: AttentionFunction | None = None,
    ) -> "AsyncIterator[CallRuntime]":
        """Start a runtime for these tools. On exit, wait for running tools and undos.

        - `name`: the source and runner name in events. All replicas use the same one.
        - `agent`: the prefix of all tool names, such as `shop/`. It separates agents that share a log.
        - `wait_timeout_ms`: the maximum time that a call waits for earlier calls.
        """
        await check_acls(connection, "agent")
        call_log = CallLog(connection, name, answer_timeout_ms)
        tools_by_name: dict[str, Tool] = {}
        open_calls = OpenCalls(tools_by_name)
        running_tools = RunningTools(connection, name, compensated_elsewhere=True)
        rollback = RollbackExecutor(call_log, agent, open_calls, tools_by_name.__contains__)
        resources = Resources(call_log)
        duplicate_calls = DuplicateDetector(call_log, open_calls)
        recovery = CallRecovery(call_log, open_calls, journal or RecentDoneKeys(), on_attention, agent)
        services = Services(
            call_log,
            agent,
            open_calls,
            resources,
            rollback,
            running_tools,
            wait_timeout_ms,
            duplicate_calls,
            recovery.wait_until_current,
        )
        runtime = cls(services, tools_by_name, recovery)
        for tool in (*runtime._builtin_tools.values(), *tools):
            runtime.register(tool)
        try:
            async with recovery.compensator:
                try:
                    yield runtime
                finally:
                    await runtime._drain()
        finally:
            await cancel_and_wait(runtime._rollbacks.tasks)

    async def _drain(self) -> None:
        """Cancel queued requests and wait for running tools.

        This must finish before the compensator stops, because a late result sent now still needs its undo.
        """
        self._is_closing = True
        for call, task in self._task_by_call.items():
            if call.is_waiting:  # queued behind other calls, and not opened yet
                task.cancel()
        await self._services.running_tools.close(self._tools_grace_ms)

    def set_close_timeout(self, within_ms: int) -> None:
        """Shorten the waits of the upcoming shutdown to fit in `within_ms`."""
        self._tools_grace_ms = round(within_ms * _TOOL_GRACE_FRACTION)
        self.recovery.set_close_timeout(within_ms)

    @property
    def tasks(self) -> "list[asyncio.Task[Any]]":
        """The tasks that shutdown waits for."""
        return [*self._services.running_tools.tasks, *self._rollbacks.tasks, *self.recovery.compensator.tasks]

    def running(self) -> list[tuple[str, str | None]]:
        """Return (tool name, call_id if open) for each call waiting or running in this process. Thread-safe."""
        requests = [(call.request.tool.name, call.call_id) for call in self._task_by_call.copy()]
        # After a timeout, a tool can still be going when its request has returned.
        runs = self.open_calls.executions.copy().values()
        active = {(run.tool.name, run.call_id) for run in runs if run.task is not None and run.is_running}
        calls = [*requests, *active.difference(requests)]
        return [(tool, call_id) for tool, call_id in calls if self._is_user_tool(tool)]

    def _is_user_tool(self, tool: str) -> bool:
        return tool.removeprefix(self._services.agent) not in self._builtin_tools

    def register(self, tool: Tool) -> None:
        """Add or replace a tool, and start any undos that were waiting for it."""
        self._tools[tool.name] = tool
        self.recovery.compensator.register(tool.name, self._compensations.undo)

    async def wait_until_caught_up(self) -> None:
        """Wait until `open_calls` includes the calls left by earlier processes."""
        await self.recovery.caught_up.wait()

    @property
    def is_idle(self) -> bool:
        """Whether no call of this process is open or being undone."""
        return not self._task_by_call and not self.open_calls.executions and not self._rollbacks.tasks

    # ---- running and cancelling calls --------------------------------------------------------------------------------

    async def run(self, request: Request) -> CallResult:
        """Run a call, or return the result of an earlier request for the same call.

        Raises BusyError, OuterCallEndedError, or whatever `request.before` raises. On cancellation, an open call keeps
        running unless `request.undo_if_cancelled` is set.
        """
        return await self.wait(self.start(request))

    def start(self, request: Request) -> Started:
        """Start a request in the background. Use `wait` to get its result."""
        if self._is_closing and request.parent is None:  # running tools may still make nested calls
            raise ConnectionClosedError
        _validate_request(request)
        call = Call(self._services, request, on_open=self._apply_cancellation)
        self._task_by_call[call] = self._services.spawn(self._run(call))
        return Started(call, self._task_by_call[call])

    async def wait(self, started: Started) -> CallResult:
        """Return the result of a started request. Cancellation behaves as in `run`."""
        try:
            return await _await_shielded(started.task)
        except asyncio.CancelledError:
            caller = asyncio.current_task()
            if started.task.cancelled() and caller is not None and not caller.cancelling():
                # Shutdown cancelled the request; the caller itself was not cancelled.
                raise ConnectionClosedError from None
            self._detach_caller(started)
            raise

    async def abort_or_undo(self, request: Started | CallResult) -> CallResult | None:
        """Abort a request whose result cannot be delivered. If it succeeded, roll it back if the tool has an undo.

        Return the state once the undo is durably requested, or None if no call was opened.
        """
        if not isinstance(request, Started):
            return await self._undo_if_succeeded(request)
        request.call.request.undo_if_cancelled = True
        self._detach_caller(request)
        await asyncio.wait([request.task])
        if request.task.cancelled():
            return None
        return await self._undo_if_succeeded(request.task.result())  # the result may have preceded the abort

    async def _undo_if_succeeded(self, call_result: CallResult) -> CallResult:
        outcome, run = call_result  # `run` is None if this request only reused another's result
        if isinstance(outcome, Committed) and run is not None:
            report = await self.undo(run.call_id, wait=False, asking=[ancestor.call_id for ancestor in run.chain])
            if report.undone:
                outcome = Compensating(outcome.call_id, outcome.incarnation, outcome.epoch, TAKEN_BACK)
        return CallResult(outcome, run)

    def abort_or_undo_later(self, request: Started | CallResult) -> None:
        """Run `abort_or_undo` in the background. Shutdown waits for it."""
        self._services.spawn(self.abort_or_undo(request))

    async def stop_waiting(self, request: Started | CallResult) -> CallResult | None:
        """Stop waiting for a call with `in_doubt="finish"`. Return its current state, or None if no call was opened.

        The call continues, and its outcome is reported to the conversation later.
        """
        if not isinstance(request, Started):
            return request
        self._detach_caller(request)
        request.call.stop_waiting()
        await asyncio.wait([request.task])
        return None if request.task.cancelled() else request.task.result()

    def _detach_caller(self, started: Started) -> None:
        """Handle a caller that leaves early: drop its request if still queued, or else decide whether to abort."""
        call, task = started
        if not task.done():
            call.is_cancelled = True
            # Several requests may share one call. Only cancelling the last of them aborts it.
            waiting_calls = (other for other in self._task_by_call if not other.is_cancelled)
            call.should_abort = call.request.undo_if_cancelled and not any(map(call.is_same_call, waiting_calls))
            if call.is_waiting:
                task.cancel()
            self._apply_cancellation(call)

    async def _run(self, call: Call) -> CallResult:
        call_result = None
        stopwatch = None
        if RECORDERS and self._is_user_tool(call.request.tool.name):
            stopwatch = Stopwatch(call.request.execute)
            call.request.execute = stopwatch.execute
        try:
            await require_write_access(self.log.connection, Result)
            if call.request.tool.recovers_forward and not self._has_checked_ledgers:
                await self._require_ledger_support()
            call_result = await (_run_in_span(call) if tracing.is_tracing() else call.run())
            if call.request.identity.is_key and call.request.tool.name != self._builtin_tools[TRANSACTION].name:
                self._warn_if_keys_expire_soon(self.log.info.retention_ms)
            return call_result
        finally:
            del self._task_by_call[call]
            if stopwatch is not None:
                tool = call.request.tool.name.removeprefix(self._services.agent)
                stopwatch.record(self.log.source, tool, call, None if call_result is None else call_result.outcome)

    async def _require_ledger_support(self) -> None:
        """Fail before the tool runs if `in_doubt="finish"` could not record its attempts.

        They go in a ledger, an append-only list in the log. During an upgrade, the log may still use an older protocol
        version that has no ledgers. Querying any ledger reveals that.
        """
        dummy_ledger = self.log.ledger(attempts_ledger(CallRef("", 0)))
        await dummy_ledger.require_head('in_doubt="finish"')
        self._has_checked_ledgers = True

    async def warn_if_short_retention(self) -> None:
        """Warn if the log expires deduplication keys in under a week.

        If its retention is not known yet, the first call with a key warns instead.
        """
        if isinstance(connection := self.log.connection, KnowsRetention):
            with suppress(EpochfenceError, TimeoutError):
                async with timeout(_RETENTION_QUERY_TIMEOUT_S):
                    self._warn_if_keys_expire_soon(await connection.retention_ms())

    def _warn_if_keys_expire_soon(self, retention_ms: int | None) -> None:
        if not self._has_warned_of_key_expiry and retention_ms is not None and retention_ms < _WEEK_MS:
            self._has_warned_of_key_expiry = True
            log.warning(
                "the log forgets a key after this many hours. Its tool then runs again, with the same idempotency key",
                hours=round(retention_ms / 3_600_000, 3),
                what_to_do="set the processor's retention_ms to the longest time after which a key may be repeated",
            )

    def _apply_cancellation(self, call: Call) -> None:
        """Act on the flags that `_detach_caller` has set, if any.

        The caller may leave while the call is being opened, when there is no call_id to abort yet. So the `Call`
        invokes this again once it is open.
        """
        if call.should_abort and call.call_id is not None:
            self.abort(call.call_id)
        elif call.is_cancelled:
            call.detach_finishing_call()  # does nothing unless `in_doubt="finish"`

    def abort(self, call_id: str) -> None:
        """Abort an open call in the background.

        A tool that runs in this process waits for `cancel_task` before it logs its result. Otherwise the result could
        overtake the abort, and the effect would stay.
        """
        run = self.open_calls.executions.get(call_id)
        if run is None or run.cancel_task is None:
            cancel_task = self._services.spawn(self._write_abort(call_id))
            if run is not None:
                run.cancel_task = cancel_task
                run.apply(ExecutionEvent.ABORTED)

    async def _write_abort(self, call_id: str) -> None:
        """Write the abort to the log, retrying through outages unless the runtime is closing."""
        while True:
            try:
                state = require_known(await self.log.planner.cancel(call_id))
                # The call may have timed out before this cancellation. With `in_doubt="finish"` it would then still
                # accept a late result, which `abort_call` prevents.
                if isinstance(state, Compensating | Escalated):
                    tool_call = await self.log.fetch_tool_call(call_id, state.incarnation)
                    state = await abort_call(self.log, state, tool_call)
            except ClusterError:
                if self._is_closing:
                    raise
                await asyncio.sleep(_CANCEL_RETRY_DELAY_S)
            else:
                break
        if isinstance(state, Committed):
            log.warning("a call was cancelled after its tool had answered, so its effect stands", call_id=call_id)

    # ---- transactions, rollbacks and conversations -------------------------------------------------------------------

    def transaction(self, name: str, timeout_ms: int) -> Transaction:
        """Create a transaction. Call its `begin` method to open it."""
        return Transaction(self._services, self.run, self._builtin_tools[TRANSACTION], name, timeout_ms)

    async def undo(self, call_id: str, *, wait: bool = True, asking: Iterable[str] = ()) -> RollbackReport:
        """Undo a call in any state, idempotently. With `wait=False`, return once the undo is durably requested.

        `asking` lists the calls whose tools request this undo. A tool that undoes its own nested call keeps its result.
        """
        require_type(str, call_id=call_id)
        return await self._services.rollback.undo(call_id, wait=wait, requester_ids=set(asking))

    async def rollback(
        self, conversation: str, *, after: str | None = None, bookmark: str | None = None, asking: Iterable[str] = ()
    ) -> RollbackReport:
        """Undo a conversation's calls, newest first: all of them, or those after a call or a bookmark.

        `asking` lists the calls whose tools are waiting for this rollback. They are not rolled back.
        """
        require_type(str, conversation=conversation)
        entries_seen = 0
        if bookmark is not None:
            head = await self.log.ledger(ledgers.conversation(conversation)).require_head("a rollback")
            entries_seen = conversation_calls.count_seen_entries(bookmark, head)
        return await self._rollbacks.run(await self._rollbacks.select(conversation, after, entries_seen, asking))

    async def rollback_after_turn(
        self, conversation: str, turn: TurnId | None, asking: Iterable[str]
    ) -> RollbackReport:
        """Roll back the calls made after a chat turn. See `rollback`."""
        return await self._rollbacks.run_after_turn(conversation, turn, asking)

    async def fetch_calls(self, conversation: str) -> list[conversations.LoggedCall]:
        """Return this agent's calls in a conversation, oldest first."""
        require_type(str, conversation=conversation)
        return await conversation_calls.fetch_calls(self.log, self._services.agent, conversation)

    async def fetch_updates(
        self,
        conversation: str,
        bookmark: str | None,
        is_lost: IsMissing,
        within: ToolExecution | None = None,
        head: LedgerHead | None = None,
        reader: ExclusiveRun | None = None,
    ) -> conversations.ConversationUpdates:
        """Return what the model has not been told: calls missing from its history, new outcomes and rollbacks.

        Afterwards, pass the calls that were reported to the model to `record_reported`.

        - `bookmark`: a cursor into the conversation's list of calls, from the previous result of this method.
        - `is_lost`: receives each request's entry in that list, and returns whether the history lacks its result.
        - `within`: the tool or transaction that encloses the caller.
        - `head`: the current end of the list, if the caller has already fetched it.
        - `reader`: the caller's agent run, if the conversation allows only one at a time.
        """
        timeout_ms = self._services.wait_timeout_ms
        parent_ids = [] if within is None else [run.lineage.call_id for run in within.chain]
        return await conversation_updates.fetch_updates(
            self.log, self._services.agent, conversation, bookmark, is_lost, parent_ids, timeout_ms, head, reader
        )

    async def add_advice_inputs(self, seen: conversations.LoggedCall) -> conversations.LoggedCall:
        """If the call was aborted, return a copy with the details needed to explain that to the model."""
        tool = self._services.open_calls.tools.get(seen.call.tool)
        if tool is None or not isinstance(seen.state, AbortedState):
            return seen
        return seen.with_advice_inputs(await load_call_inputs(self._services, tool, seen.state))

    async def record_reported(self, conversation: str, told: Iterable[conversations.LoggedCall]) -> None:
        """Record that these missing calls and new outcomes from `fetch_updates` were reported to the model.

        With `in_doubt="finish"`, an identical request counts as a new call once the result is reported. A call without
        a final outcome is reported again later.
        """
        await conversation_calls.record_reported(self.log, self._services.agent, conversation, told)

    # Released names.
    take_back = abort_or_undo
    take_back_later = abort_or_undo_later
    give_up = abort
    unseen = fetch_updates
    add_facts = add_advice_inputs
    record_told = record_reported
    say_how_long_keys_last = warn_if_short_retention
    until_log_is_read = wait_until_caught_up
    calls_of = fetch_calls
    plan_close = set_close_timeout
    unfinished = Alias[OpenCalls]("open_calls")


CallRuntime = Calls
