"""Transactions (sagas): blocks of user code whose tool calls are rolled back together.

    async with fence.transaction("trip"):
        await book_flight()
        await book_hotel()  # if this raises, or the process dies here, the flight is cancelled

Aborting a call already undoes the calls nested in it. So a transaction is logged as a call of its own, whose "tool"
just waits for the block to exit. The context manager drives it:

1. `begin` requests that call in a background task, and returns once its tool, `_execute`, has started.
2. The block runs. Each of its calls awaits `until_calls_may_start`, starts, and is registered with `add`.
3. `end` resolves the calls still in flight and lets `_execute` return, which commits. After an error it makes
   `_execute` raise, which rolls everything back.

A call that is still in flight could take effect after the commit, although the block has carried on without it, e.g.
by booking another hotel. So before a commit, `drain` resolves each such call:

| the call | example | what happens |
|---|---|---|
| is *abandoned*: its caller stopped waiting | `wait_for(book(), 1)` expired | rolled back |
| was reported to its caller as aborted | the tool's own timeout expired | rolled back |
| is *left running* in a task or thread | `create_task(book())`, never awaited | awaited and kept, with a warning |

The last kind is kept because its task still gets the result, and the application may read it there.
"""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from epochfence.calls.identity import Key
from epochfence.calls.request import CallResult, Request, Services
from epochfence.calls.rollback import NotUndone
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.calls.tools import Tool
from epochfence.clients import call_ids
from epochfence.clients.function_runner import AbortedError
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Failed
from epochfence.clients.tool_errors.messages import withhold_message
from epochfence.errors import ClusterError
from epochfence.logger import Logger
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.relations import TRANSACTION
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.system.asyncio_compat import timeout

log = Logger()


@dataclass(eq=False)
class NestedCall:
    """A call requested in a transaction's block. `roll_back` aborts or undoes it, and returns the new result."""

    tool: str
    task: "asyncio.Task[CallResult]"
    roll_back: Callable[[], Coroutine[Any, Any, CallResult | None]]
    is_abandoned: bool = False
    is_left_running: bool = False
    """Whether the block has stopped waiting for the task or thread that awaits this call."""
    rollback_task: "asyncio.Task[CallResult | None] | None" = None

    @property
    def result(self) -> CallResult | None:
        """The result, or None if the request is still running, was cancelled or raised."""
        if not self.task.done() or self.task.cancelled() or self.task.exception() is not None:
            return None
        return self.task.result()


class _BlockCalls:
    """The calls made directly in one block."""

    def __init__(self, services: Services, transaction_name: str) -> None:
        self._services = services
        self._transaction_name = transaction_name
        self._calls: list[NestedCall] = []
        self._rollback_tasks: list[asyncio.Task[CallResult | None]] = []

    def add(self, call: NestedCall) -> None:
        self._calls.append(call)

    @property
    def running_rollbacks(self) -> "list[asyncio.Task[CallResult | None]]":
        return [task for task in self._rollback_tasks if not task.done()]

    def start_rollback(self, call: NestedCall) -> None:
        if call.rollback_task is None:
            call.rollback_task = self._services.spawn(call.roll_back())
            self._rollback_tasks.append(call.rollback_task)

    async def drain(self, transaction_task: "asyncio.Future[Any]", block_exit: "asyncio.Future[Any]") -> None:
        """Wait for the calls that still have a caller, then roll back the unobserved ones, until none is left.

        Stop early if either future completes: the transaction then timed out or was aborted, which undoes all calls.
        """
        for call in self._calls:
            call.is_left_running |= not call.task.done()
        while not transaction_task.done() and not block_exit.done():
            awaited: list[asyncio.Future[Any]] = [call.task for call in self._calls if not call.is_abandoned]
            pending = [task for task in (*awaited, *self._rollback_tasks) if not task.done()]
            if pending:
                await asyncio.wait([*pending, transaction_task], return_when=asyncio.FIRST_COMPLETED)
                # Let the finished call's caller resume, since it may start another call.
                await asyncio.sleep(0)
                continue
            unobserved = self._find_unobserved_calls()
            if not unobserved:
                break
            for call in unobserved:
                self.start_rollback(call)
        for call in self._calls:
            self._check_rollback(call)

    def _find_unobserved_calls(self) -> list[NestedCall]:
        """Return the calls that could take effect without the block knowing, and whose rollback has not started.

        These are abandoned calls, and those reported as aborted (`Compensating`), which may still succeed if the tool
        is set to keep late results. Identical requests can share one call_id. If any of them delivered a success, the
        block relies on the effect, so the call must stay.
        """
        observed = [call.result.outcome for call in self._calls if call.result and not call.is_abandoned]
        succeeded_ids = {outcome.call_id for outcome in observed if isinstance(outcome, Committed)}
        unobserved = []
        for call in self._calls:
            outcome = call.result.outcome if call.result else None
            if call.rollback_task is not None or (outcome is not None and outcome.call_id in succeeded_ids):
                continue
            if call.is_abandoned or isinstance(outcome, Compensating):
                unobserved.append(call)
        return unobserved

    def _check_rollback(self, call: NestedCall) -> None:
        """Prevent the commit by raising if the call's rollback did not reach the log. Log an irreversible success."""
        if call.rollback_task is None or not call.rollback_task.done() or call.rollback_task.cancelled():
            return
        error = call.rollback_task.exception()
        if isinstance(error, ClusterError):
            raise error
        call_result = call.rollback_task.result() if error is None else None
        # Without a `run`, an identical request ran the tool, and this one was not meant to undo its success.
        if call_result is not None and call_result.run is not None and isinstance(call_result.outcome, Committed):
            message = "a transaction stopped waiting for a call that succeeded and cannot be undone. Its effect stands"
            log.error(message, call_id=call_result.outcome.call_id, transaction=self._transaction_name)

    def warn_of_calls_left_running(self) -> None:
        """Warn about successful calls whose results the block may not have read."""
        left_running = {}
        awaited_ids = set()
        for call in self._calls:
            if call.is_abandoned or call.result is None or not isinstance(call.result.outcome, Committed):
                continue
            if call.is_left_running:
                left_running[call.result.outcome.call_id] = call.tool
            else:
                awaited_ids.add(call.result.outcome.call_id)
        descriptions = [f"{tool} ({call_id})" for call_id, tool in left_running.items() if call_id not in awaited_ids]
        if descriptions:
            log.warning(
                "a transaction's block has not waited for some calls, and has not cancelled them. Their effects stand",
                transaction=self._transaction_name,
                calls=", ".join(descriptions),
                what_to_do="undo each unwanted call. In the block, cancel its task, or use the tool's timeout",
            )


class Transaction:
    """One transaction. On the connection's event loop, call `begin`, run the block, then call `end`."""

    def __init__(
        self,
        services: Services,
        run: Callable[[Request], Awaitable[CallResult]],
        tool: Tool,
        name: str,
        timeout_ms: int,
    ) -> None:
        self._services = services
        self._run_request = run
        self.name = name
        self._tool = replace(tool, timeout_ms=timeout_ms)

        # Set by `begin`.
        self.outer: ToolExecution | None = None
        """The transaction's own call, which the block's calls name as their parent."""
        self.is_repeated = False
        """Whether this replays a committed transaction. Its calls return stored results, and no new call may start."""
        self.number = 0
        """The number of earlier transactions with this name that were undone."""

        # Set by the context manager on entry.
        self.enclosing: Transaction | None = None
        """The parent transaction, if this one is nested."""
        self.future_of_block: object = None
        """The task, or the thread's future, that entered the block."""

        # Filled while the block runs.
        self._direct_calls = _BlockCalls(services, name)
        self._all_calls: list[NestedCall] = []
        """The direct calls plus those of nested transactions."""
        self.checks_of_callers: set[Callable[[], None]] = set()
        """One callback per call from a worker thread, which calls `abandon` if nobody awaits that thread any more.

        They must be polled, because a thread is not told when `wait_for(to_thread(book), 1)` expires.
        """

    async def begin(
        self, conversation: str | None, outer: ToolExecution | None, step: str = "", occurrence: int = 0
    ) -> CallResult | None:
        """Open the transaction. Return None if the block may run, or else the result that prevents it.

        The call_id is derived from the name and these arguments, so a retry finds the earlier transaction in the log.
        If that has committed, the block runs as a replay (`is_repeated`).

        - `outer`: the parent call, if the block is inside a tool or another transaction.
        - `step`: identifies the model message that is being handled.
        - `occurrence`: the number of earlier transactions with this name in the step.
        """
        # A rollback finds the calls in a ledger, a list stored in the log. Fail early if the log cannot store any yet.
        ledger = self._services.call_log.ledger(ledgers.conversation(conversation or self.name))
        await ledger.require_head("a transaction")
        loop = asyncio.get_running_loop()
        self._tool_started: asyncio.Future[ToolExecution] = loop.create_future()
        self._block_exit: asyncio.Future[BaseException | None] = loop.create_future()
        arguments = json.dumps({"name": self.name}).encode()
        identity = self._build_identity(conversation, outer, step, occurrence)
        request = Request(self._tool, arguments, self._execute, identity, conversation or self.name, outer)
        request.undo_if_cancelled = True
        self._own_call_task = asyncio.ensure_future(self._run_request(request))
        try:
            futures: list[asyncio.Future[Any]] = [self._own_call_task, self._tool_started]
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        except BaseException as error:
            self._block_exit.set_result(error)
            self._own_call_task.cancel()
            raise
        if self._tool_started.done():
            self.outer = self._tool_started.result()  # the transaction's own call
            return None
        # The request ended without running `_execute`, for example with the outcome of an earlier transaction.
        call_result = self._own_call_task.result()
        if not isinstance(call_result.outcome, Committed):
            return call_result
        self._prepare_replay(call_result.outcome, outer)
        return None

    def _build_identity(
        self, conversation: str | None, parent: ToolExecution | None, step: str, occurrence: int
    ) -> Key:
        parts = [self._services.agent + self.name]
        if conversation:
            parts.append(conversation)
        if parent is not None:
            parts.append(str(parent.lineage))  # identifies the parent call
        if step:
            parts.append(step)
        if occurrence:
            parts.append(f"#{occurrence}")

        def select_call_id(retry_count: int) -> str:
            # The runtime calls this with a higher count whenever it finds that the id belongs to an undone transaction.
            self.number = retry_count
            return _build_call_id(*parts, str(retry_count))

        return Key(select_call_id(0), run_id=select_call_id, step=step)

    def _prepare_replay(self, committed: Committed, parent: ToolExecution | None) -> None:
        """Make the committed transaction the parent of the block's calls, so that they find their stored results."""
        self.is_repeated = True
        self.outer = ToolExecution(self._tool, committed.call_id, parent, self._services.record_heartbeat)
        self.outer.mark_opened(committed.incarnation, lineage=None)
        self.outer.has_transaction_exited = True  # rejects new nested calls

    async def _execute(self, call: ExecutionContext) -> bytes:
        """Act as the transaction's tool: unblock `begin`, then wait for the block to exit."""
        self._tool_started.set_result(call.run)
        error = await self._block_exit
        if error is not None:
            if call.run.unlogged_arguments:
                withhold_message(error)  # the message may quote arguments that must stay out of the log
            raise AbortedError(error)
        return b"{}"

    async def until_calls_may_start(self) -> None:
        """Wait until abandoned calls are durably rolled back, so that their undos cannot remove a new call's effect."""
        self._abandon_cancelled_thread_calls()
        while rollbacks := self._direct_calls.running_rollbacks:
            await asyncio.wait(rollbacks)

    def _abandon_cancelled_thread_calls(self) -> None:
        for check in list(self.checks_of_callers):
            check()

    def add(self, call: NestedCall) -> None:
        """Register a call that the block has started."""
        self._direct_calls.add(call)
        transaction: Transaction | None = self
        while transaction is not None:
            transaction._all_calls.append(call)
            transaction = transaction.enclosing

    def abandon(self, call: NestedCall, *, may_be_repeated: bool) -> None:
        """Roll back a call whose caller stopped waiting.

        `may_be_repeated` defers the rollback until `end`: a model may request the call again, and get its result.
        """
        call.is_abandoned = True
        if not may_be_repeated and self._is_undecided:
            self._direct_calls.start_rollback(call)

    @property
    def _is_undecided(self) -> bool:
        return not self.is_repeated and not self._block_exit.done()

    @property
    def calls_with_effect(self) -> dict[str, str]:
        """Tool names by call_id for the calls that may have had an effect, including those in nested blocks."""
        outcomes = [(call.result.outcome, call.tool) for call in self._all_calls if call.result]
        return {outcome.call_id: tool for outcome, tool in outcomes if not isinstance(outcome, Failed)}

    @property
    def has_all_undos(self) -> bool:
        """Whether each of `calls_with_effect` has an undo."""
        tools = self._services.open_calls.tools
        return all(tools[self._services.agent + name].undo is not None for name in self.calls_with_effect.values())

    def abort(self, error: BaseException) -> None:
        """Start rolling back the transaction, unless it is already committing. Does not wait."""
        self._end_block(error)

    def _end_block(self, error: BaseException | None) -> None:
        assert self.outer is not None
        self.outer.has_transaction_exited = True  # rejects new nested calls
        if not self._block_exit.done():
            self._block_exit.set_result(error)

    async def end(self, error: BaseException | None) -> tuple[CallResult, NotUndone | None]:
        """Commit, or roll back after an error or timeout and wait a bounded time for the undos.

        Return the result and the first call that could not be undone, if any.
        """
        try:
            if error is None:
                await asyncio.sleep(0)  # let a task created on the block's last line start
                self._abandon_cancelled_thread_calls()
                await self._direct_calls.drain(self._own_call_task, self._block_exit)
        except BaseException as interruption:
            self.abort(interruption)
            raise
        self._end_block(error)
        call_result = await asyncio.shield(self._own_call_task)
        state = call_result.outcome
        if isinstance(state, Committed):
            self._direct_calls.warn_of_calls_left_running()
        if not isinstance(state, Compensating | Escalated):
            return call_result, None
        with suppress(TimeoutError):
            async with timeout(self._services.wait_timeout_ms / 1000):
                report = await self._services.rollback.wait_until_undone(state)
            not_undone = next(iter(report.not_undone), None)
            # `state` predates the undos, so derive the final one: rolled back (Compensated), unless the transaction's
            # own undo did not complete and needs an operator (Escalated).
            outcome_type: type[Compensated | Escalated] = Compensated
            if not_undone is not None and not_undone.call_id == state.call_id:
                outcome_type = Escalated
            final_state = outcome_type(state.call_id, state.incarnation, state.epoch, reason=state.reason)
            return CallResult(final_state, call_result.run), not_undone
        return call_result, None


def _build_call_id(*parts: str) -> str:
    """Return "transaction/<parts>", or a hash of it if that is too long."""
    call_id = TRANSACTION + call_ids.for_business_key(*parts).removeprefix("key")
    if len(call_id) <= MAX_CALL_ID_BYTES:
        return call_id
    return f"{TRANSACTION}-sha256/{hashlib.sha256(call_id.encode()).hexdigest()}"
