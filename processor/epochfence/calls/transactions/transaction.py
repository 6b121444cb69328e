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

If the application runs the block again after it has committed, the transaction `is_repeated`: its calls return their
stored results, and no new call may start. After a rollback, it runs afresh under the next `number`.
"""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from epochfence.calls.keys.identity import Key
from epochfence.calls.request import CallResult, Request, Services
from epochfence.calls.rollback.reports import NotUndone
from epochfence.calls.run_state import ExecutionContext, ToolExecution
from epochfence.calls.tools import Tool
from epochfence.calls.transactions.in_flight import BlockCalls, NestedCall
from epochfence.clients import call_ids
from epochfence.clients.function_runner import AbortedError
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Failed
from epochfence.clients.tool_errors.messages import withhold_message
from epochfence.conventions.arguments import add_tenant
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.system.tasks import timeout
from epochfence.wire.call_names import TRANSACTION

__all__ = ["NestedCall", "Transaction"]


class Transaction:
    """One transaction. On the connection's event loop, call `begin`, run the block, then call `end`."""

    # Created by `begin`, on that loop.
    _own_call_task: "asyncio.Future[CallResult]"
    _tool_started: "asyncio.Future[ToolExecution]"
    _block_exit: "asyncio.Future[BaseException | None]"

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
        """The transaction's own call, which the calls in the block pass as their `outer` call."""
        self.is_repeated = False
        self.number = 0

        # Set by the context manager on entry.
        self.enclosing: Transaction | None = None
        self.opener: object = None
        """The task or thread that entered the block."""

        # Filled while the block runs.
        self._direct_calls = BlockCalls(services, name)
        self._all_calls: list[NestedCall] = []
        """The direct calls plus those of nested transactions."""
        self.checks_of_callers: set[Callable[[], None]] = set()
        """One callback per call from a worker thread, which calls `abandon` if nobody awaits that thread any more.

        They must be polled, because a thread is not told when `wait_for(to_thread(book), 1)` expires.
        """

    async def begin(
        self,
        conversation: str | None,
        outer: ToolExecution | None,
        step: str = "",
        occurrence: int = 0,
        tenant: str | None = None,
    ) -> CallResult | None:
        """Open the transaction. Return None if the block may run, or else the result that prevents it.

        The call_id is derived from the name and these arguments, so a retry finds the earlier transaction in the log.

        - `outer`: the tool call or transaction that this block is inside, if any.
        - `step`: identifies the model message that is being handled.
        - `occurrence`: the number of earlier transactions with this name in the step.
        """
        loop = asyncio.get_running_loop()
        self._tool_started = loop.create_future()
        self._block_exit = loop.create_future()
        arguments = add_tenant(json.dumps({"name": self.name}).encode(), tenant)
        identity = self._build_identity(conversation, outer, step, occurrence)
        request = Request(self._tool, arguments, self._execute, identity, conversation or self.name, outer)
        request.undo_if_cancelled = True
        request.tenant = tenant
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
        self._prepare_repetition(call_result.outcome, outer, tenant)
        return None

    def _build_identity(self, conversation: str | None, outer: ToolExecution | None, step: str, occurrence: int) -> Key:
        parts = [self._services.agent + self.name]
        if conversation:
            parts.append(conversation)
        if outer is not None:
            parts.append(str(outer.lineage))
        if step:
            parts.append(step)
        if occurrence:
            parts.append(f"#{occurrence}")

        def set_number_and_build_id(number: int) -> str:
            # The runtime calls this with a higher number whenever the id belongs to a rolled-back transaction.
            self.number = number
            return _build_call_id(*parts, str(number))

        return Key(set_number_and_build_id(0), run_id=set_number_and_build_id, step=step)

    def _prepare_repetition(self, committed: Committed, parent: ToolExecution | None, tenant: str | None) -> None:
        """Nest the block's calls in the committed transaction, so that they find their stored results."""
        self.is_repeated = True
        self.outer = ToolExecution(self._tool, committed.call_id, parent, self._services.record_heartbeat, tenant)
        # Stored results are found by the call's id and log offset (incarnation).
        self.outer.mark_opened(committed.incarnation, lineage=None)
        self.outer.has_transaction_exited = True  # rejects new nested calls

    async def _execute(self, context: ExecutionContext) -> bytes:
        """Act as the transaction's tool: unblock `begin`, then wait for the block to exit."""
        execution = context.run
        self._tool_started.set_result(execution)
        error = await self._block_exit
        if error is not None:
            if execution.unlogged_arguments:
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

        If a model may send this one request again and so get the result after all, defer the rollback until `end`.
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

    @property
    def tools_that_settle(self) -> list[str]:
        """The tools of `calls_with_effect` that may answer before their effect. See `rollback/settling.py`."""
        settling = {name for name, tool in self._services.open_calls.tools.items() if tool.settles_after_answer}
        return sorted({name for name in self.calls_with_effect.values() if self._services.agent + name in settling})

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
        if not isinstance(state, Compensating | Escalated):
            return call_result, None
        with suppress(TimeoutError):
            async with timeout(self._services.wait_timeout_ms / 1000):
                report = await self._services.rollback.wait_until_undone(state)
            not_undone = next(iter(report.not_undone), None)
            # `state` predates the undos, so derive the final one: rolled back (Compensated), unless the transaction's
            # own undo did not complete and needs an operator (Escalated).
            needs_operator = not_undone is not None and not_undone.call_id == state.call_id
            outcome_type = Escalated if needs_operator else Compensated
            final_state = outcome_type(state.call_id, state.incarnation, state.epoch, reason=state.reason)
            return CallResult(final_state, call_result.run), not_undone
        return call_result, None


def _build_call_id(*parts: str) -> str:
    """Return "transaction/<parts>", or a hash of it if that is too long."""
    call_id = TRANSACTION + call_ids.for_business_key(*parts).removeprefix("key")
    if len(call_id) <= MAX_CALL_ID_BYTES:
        return call_id
    return f"{TRANSACTION}-sha256/{hashlib.sha256(call_id.encode()).hexdigest()}"
