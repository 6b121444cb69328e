"""Transactions (sagas): blocks of user code whose tool calls are rolled back together.

    async with fence.transaction("trip"):
        await book_flight()
        await book_hotel()  # if this raises, or the process dies here, the flight is cancelled

Aborting a call already undoes the calls nested in it. So a transaction is logged as a call of its own, whose "tool"
just waits for the block to exit. The context manager (`TransactionBlock`) drives it:

1. `begin` requests that call in a background task, and returns once its tool, `_execute`, has started.
2. The block runs. For each of its calls, a `CallWaiter` awaits `until_calls_may_start` and then calls `add`.
3. `end` lets `_execute` return, which commits, or makes it raise, which rolls everything back.

A call that is still in flight could take effect after the commit, although the block has carried on without it, e.g.
by booking another hotel. So before a commit, `_drain_calls` resolves each such call:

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
from epochfence.system.attribute_alias import Alias

log = Logger()


@dataclass(eq=False)
class NestedCall:
    """A call requested in a transaction's block. `task` returns its result, a `CallResult`.

    `roll_back` aborts or undoes the call, and returns the new state.
    """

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
        self.block_future: object = None
        """The task, or the thread's future, that entered the block."""

        # Filled while the block runs.
        self._direct_calls: list[NestedCall] = []
        self._all_calls: list[NestedCall] = []
        """The direct calls plus those of nested transactions."""
        self._rollback_tasks: list[asyncio.Task[CallResult | None]] = []
        self.checks_of_callers: set[Callable[[], None]] = set()
        """A thread is not told when `wait_for(to_thread(book), 1)` expires, so that must be polled.

        For each call from such a thread, `CallWaiter` adds a callback that abandons it if the wait was cancelled.
        """

    async def begin(
        self, conversation: str | None, outer: ToolExecution | None, step: str = "", occurrence: int = 0
    ) -> CallResult | None:
        """Open the transaction. Return None if the block may run, or else the result that prevents it.

        The call_id is derived from the name and these arguments, so a retry finds the earlier transaction in the log.
        If that has committed, the block runs as a replay (`is_repeated`).

        - `outer`: the call in which the transaction itself is nested, if any.
        - `step`: identifies the model message that is being handled.
        - `occurrence`: the number of earlier transactions with this name in the step.
        """
        # A rollback finds the nested calls in a ledger, a list stored in the log. Fail early if the processor has no
        # ledgers, because it is still held at an older rules version during an upgrade.
        ledger = self._services.call_log.ledger(ledgers.conversation(conversation or self.name))
        await ledger.require_head("a transaction")
        loop = asyncio.get_running_loop()
        self._tool_started: asyncio.Future[ToolExecution] = loop.create_future()
        self._block_exit: asyncio.Future[BaseException | None] = loop.create_future()
        parts = [self._services.agent + self.name]
        if conversation:
            parts.append(conversation)
        if outer is not None:
            parts.append(str(outer.lineage))  # identifies the parent call
        if step:
            parts.append(step)
        if occurrence:
            parts.append(f"#{occurrence}")

        def select_call_id(number: int) -> str:
            # A transaction that was undone is retried under a new call_id, for which the request calls this again.
            self.number = number
            return _build_call_id(*parts, str(number))

        arguments = json.dumps({"name": self.name}).encode()
        identity = Key(select_call_id(0), run_id=select_call_id, step=step)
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
            self.outer = self._tool_started.result()
            return None
        # The request ended without running `_execute`, for example with the outcome of an earlier transaction.
        call_result = self._own_call_task.result()
        if not isinstance(call_result.outcome, Committed):
            return call_result
        self._prepare_replay(call_result.outcome, outer)
        return None

    def _prepare_replay(self, committed: Committed, parent: ToolExecution | None) -> None:
        """Make the committed transaction the parent of the block's calls, so that they find their stored results."""
        self.is_repeated = True
        self.outer = ToolExecution(self._tool, committed.call_id, parent, self._services.record_heartbeat)
        self.outer.mark_opened(committed.incarnation, lineage=None)
        self.outer.has_transaction_exited = True  # rejects new nested calls

    async def _execute(self, call: ExecutionContext) -> bytes:
        """Act as the transaction's tool: unblock `begin`, then wait for the block to exit."""
        self._tool_started.set_result(call.execution)
        error = await self._block_exit
        if error is not None:
            if call.execution.unlogged_arguments:
                withhold_message(error)  # the message may quote arguments that must stay out of the log
            raise AbortedError(error)
        return b"{}"

    # ---- nested calls ------------------------------------------------------------------------------------------------

    async def until_calls_may_start(self) -> None:
        """Wait until abandoned calls are durably rolled back, so that their undos cannot remove a new call's effect."""
        self._abandon_cancelled_thread_calls()
        while pending := [task for task in self._rollback_tasks if not task.done()]:
            await asyncio.wait(pending)

    def _abandon_cancelled_thread_calls(self) -> None:
        for check in list(self.checks_of_callers):
            check()

    def add(self, call: NestedCall) -> None:
        """Register a request started by the block."""
        self._direct_calls.append(call)
        transaction: Transaction | None = self
        while transaction is not None:
            transaction._all_calls.append(call)
            transaction = transaction.enclosing

    def abandon(self, call: NestedCall, *, may_be_repeated: bool) -> None:
        """Roll back a call whose caller stopped waiting.

        `may_be_repeated` is set if the model requested the call. The request may then be repeated and receive the
        result after all, so the rollback is deferred until `end`.
        """
        call.is_abandoned = True
        if not may_be_repeated:
            self._start_rollback(call)

    def _start_rollback(self, call: NestedCall) -> None:
        if call.rollback_task is None and not self.is_repeated and not self._block_exit.done():
            call.rollback_task = self._services.spawn(call.roll_back())
            self._rollback_tasks.append(call.rollback_task)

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

    async def _drain_calls(self) -> None:
        """Wait for the calls that still have a caller, then roll back the unobserved ones, until none is left.

        Stop early if the transaction times out or is aborted, since that undoes all its calls anyway.
        """
        # Let a task created on the block's last line start.
        await asyncio.sleep(0)
        self._abandon_cancelled_thread_calls()
        for call in self._direct_calls:
            call.is_left_running |= not call.task.done()
        while not self._own_call_task.done() and not self._block_exit.done():
            awaited: list[asyncio.Future[Any]] = [call.task for call in self._direct_calls if not call.is_abandoned]
            pending = [task for task in (*awaited, *self._rollback_tasks) if not task.done()]
            if pending:
                await asyncio.wait([*pending, self._own_call_task], return_when=asyncio.FIRST_COMPLETED)
                # Let the finished call's caller resume, since it may start another call.
                await asyncio.sleep(0)
                continue
            unobserved = self._find_unobserved_calls()
            if not unobserved:
                break
            for call in unobserved:
                self._start_rollback(call)
        for call in self._direct_calls:
            self._check_rollback(call)

    def _warn_of_calls_left_running(self) -> None:
        """Warn about successful calls whose results the block may not have read."""
        left_running = {}
        awaited_ids = set()
        for call in self._direct_calls:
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
                transaction=self.name,
                calls=", ".join(descriptions),
                what_to_do="undo each unwanted call. In the block, cancel its task, or use the tool's timeout",
            )

    def _find_unobserved_calls(self) -> list[NestedCall]:
        """Return the calls that could take effect without the block knowing, and whose rollback has not started.

        These are abandoned calls, and those reported as aborted (`Compensating`), which may still succeed if the tool
        has `in_doubt="finish"`. Several requests can share one call_id. If any of them delivered a success, the block
        relies on the effect, so the call must stay.
        """
        observed = [call.result.outcome for call in self._direct_calls if call.result and not call.is_abandoned]
        succeeded_ids = {outcome.call_id for outcome in observed if isinstance(outcome, Committed)}
        unobserved = []
        for call in self._direct_calls:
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
        # Without a `run`, the success belongs to another request, and this one was not meant to undo it.
        if call_result is not None and call_result.execution is not None and isinstance(call_result.outcome, Committed):
            message = "a transaction stopped waiting for a call that succeeded and cannot be undone. Its effect stands"
            log.error(message, call_id=call_result.outcome.call_id, transaction=self.name)

    # ---- commit and abort --------------------------------------------------------------------------------------------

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
                await self._drain_calls()
        except BaseException as interruption:
            self.abort(interruption)
            raise
        self._end_block(error)
        call_result = await asyncio.shield(self._own_call_task)
        state = call_result.outcome
        if isinstance(state, Committed):
            self._warn_of_calls_left_running()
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
            return CallResult(final_state, call_result.execution), not_undone
        return call_result, None

    # Released names.
    future_of_block = Alias[object]("block_future")


def _build_call_id(*parts: str) -> str:
    call_id = TRANSACTION + call_ids.for_business_key(*parts).removeprefix("key")
    if len(call_id) <= MAX_CALL_ID_BYTES:
        return call_id
    return f"{TRANSACTION}-sha256/{hashlib.sha256(call_id.encode()).hexdigest()}"
