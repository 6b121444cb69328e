"""Transactions (sagas): blocks of user code whose fenced calls are rolled back together.

A transaction is a parent call whose "tool" just waits for the block to exit. If the block raises or times out, that
call is aborted, which undoes its nested calls. `Ended` is the result of a call.

No call may be in flight at commit:

1. A call whose caller stops waiting is *abandoned* and rolled back immediately. Later calls in the block wait until
   that is durable, so that its undo cannot remove their effects.
2. `end` waits for every call that still has a waiting caller.
3. `end` rolls back every call that could still have an effect unknown to any caller.

The block may also stop waiting for a task or thread without cancelling it. That task still gets its result, which the
block may read, so the effect stays and the commit logs a warning.
"""

import asyncio
import hashlib
import json
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from epochfence.calls.call_log import TRANSACTION
from epochfence.calls.identity import Key
from epochfence.calls.request import Ended, Request, Services
from epochfence.calls.rollback import NotUndone
from epochfence.calls.run_state import Run, RunningCall
from epochfence.calls.tools import Tool
from epochfence.clients import call_ids
from epochfence.clients.function_runner import AbortedError
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Failed
from epochfence.clients.tool_errors.messages import withhold_message
from epochfence.errors import ClusterError
from epochfence.logger import Log
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.events import MAX_CALL_ID_BYTES
from epochfence.system.asyncio_compat import timeout

log = Log()


@dataclass(eq=False)
class InnerCall:
    """A request made in a transaction's block.

    `roll_back` aborts or undoes it when its caller will not get the result, and returns the new state.
    """

    tool: str
    task: "asyncio.Task[Ended]"
    take_back: Callable[[], Coroutine[Any, Any, Ended | None]]
    is_abandoned: bool = False
    is_left_running: bool = False
    """Whether the block has stopped waiting for the task or thread that awaits this call."""
    taking_back: "asyncio.Task[Ended | None] | None" = None

    @property
    def ended(self) -> Ended | None:
        """The result, or None if the request is still running, was cancelled or raised."""
        if not self.task.done() or self.task.cancelled() or self.task.exception() is not None:
            return None
        return self.task.result()


class Transaction:
    """One transaction. On the connection's event loop, call `begin`, run the block, then call `end`."""

    def __init__(
        self, shared: Services, run: Callable[[Request], Awaitable[Ended]], tool: Tool, name: str, timeout_ms: int
    ) -> None:
        self._shared = shared
        self._run = run
        self.name = name
        self._tool = replace(tool, timeout_ms=timeout_ms)
        self._inner: list[InnerCall] = []
        self._with_nested: list[InnerCall] = []
        """The direct calls plus those of nested transactions."""
        self.enclosing: Transaction | None = None
        """The parent transaction, if this one is nested."""
        self._takings_back: list[asyncio.Task[Ended | None]] = []
        self.checks_of_callers: set[Callable[[], None]] = set()
        """Polling callbacks for callers that cannot signal cancellation. Each abandons its call if the caller left."""
        self.future_of_block: object = None
        """The task, or the thread's future, that entered the block."""
        self.outer: Run | None = None
        """The parent run for the block's calls. Set by `begin`."""
        self.is_repeated = False
        """Whether this replays a committed transaction. Its calls return stored results, and no new call may start."""
        self.number = 0
        """The number of earlier transactions with this name that were undone."""

    async def begin(
        self, conversation: str | None, outer: Run | None, step: str = "", occurrence: int = 0
    ) -> Ended | None:
        """Open the transaction and return None, or return the result of an earlier one that prevents it.

        The transaction's name is scoped to its conversation, its parent call (`outer`) and its `step`.
        """
        await self._shared.calls.ledger(ledgers.conversation(conversation or self.name)).require_head("a transaction")
        loop = asyncio.get_running_loop()
        self._begun: asyncio.Future[Run] = loop.create_future()
        self._block: asyncio.Future[BaseException | None] = loop.create_future()
        parts = [self._shared.agent + self.name]
        if conversation:
            parts.append(conversation)
        if outer is not None:
            parts.append(str(outer.lineage))
        if step:
            parts.append(step)
        if occurrence:
            parts.append(f"#{occurrence}")

        def run_id(number: int) -> str:
            self.number = number
            return _call_id(*parts, str(number))

        arguments = json.dumps({"name": self.name}).encode()
        identity = Key(run_id(0), run_id=run_id, step=step)
        request = Request(self._tool, arguments, self._execute, identity, conversation or self.name, outer)
        request.undo_if_cancelled = True
        self._whole = asyncio.ensure_future(self._run(request))
        try:
            either: list[asyncio.Future[Any]] = [self._whole, self._begun]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        except BaseException as error:
            self._block.set_result(error)
            self._whole.cancel()
            raise
        if self._begun.done():
            self.outer = self._begun.result()
            return None
        ended = self._whole.result()
        if not isinstance(ended.outcome, Committed):
            return ended
        self.is_repeated = True
        self.outer = Run(self._tool, ended.outcome.call_id, outer, self._shared.record_heartbeat)
        self.outer.opened(ended.outcome.incarnation, None)
        self.outer.has_ended = True
        return None

    async def _execute(self, call: RunningCall) -> bytes:
        """Act as the transaction's tool: unblock `begin`, then wait for the block to exit."""
        self._begun.set_result(call.run)
        error = await self._block
        if error is not None:
            if call.run.unlogged:
                withhold_message(error)
            raise AbortedError(error)
        return b"{}"

    # ---- nested calls ------------------------------------------------------------------------------------------------

    async def until_calls_may_start(self) -> None:
        """Wait until the abandoned calls are durably rolled back."""
        self._check_callers()
        while pending := [task for task in self._takings_back if not task.done()]:
            await asyncio.wait(pending)

    def _check_callers(self) -> None:
        for check in list(self.checks_of_callers):
            check()

    def add(self, call: InnerCall) -> None:
        """Register a request started by the block."""
        self._inner.append(call)
        transaction: Transaction | None = self
        while transaction is not None:
            transaction._with_nested.append(call)
            transaction = transaction.enclosing

    def abandon(self, call: InnerCall, *, may_be_repeated: bool) -> None:
        """Roll back a call whose caller stopped waiting. With `may_be_repeated`, defer that until `end`."""
        call.is_abandoned = True
        if not may_be_repeated:
            self._take_back(call)

    def _take_back(self, call: InnerCall) -> None:
        if call.taking_back is None and not self.is_repeated and not self._block.done():
            call.taking_back = self._shared.spawn(call.take_back())
            self._takings_back.append(call.taking_back)

    @property
    def calls_with_effect(self) -> dict[str, str]:
        """Tool names by call_id for the calls that may have had an effect, including those in nested blocks."""
        ends = [(call.ended, call.tool) for call in self._with_nested]
        return {end.outcome.call_id: tool for end, tool in ends if end and not isinstance(end.outcome, Failed)}

    @property
    def has_all_undos(self) -> bool:
        """Whether each of `calls_with_effect` has an undo."""
        tools = self._shared.unfinished.tools
        return all(tools[self._shared.agent + name].undo is not None for name in self.calls_with_effect.values())

    async def _leave_nothing_in_flight(self) -> None:
        """Wait for awaited calls and roll back unobserved ones. Stop at the deadline, which undoes everything."""
        # Let a task created on the block's last line start.
        await asyncio.sleep(0)
        self._check_callers()
        for call in self._inner:
            call.is_left_running |= not call.task.done()
        while not self._whole.done() and not self._block.done():
            awaited: list[asyncio.Future[Any]] = [call.task for call in self._inner if not call.is_abandoned]
            pending = [task for task in (*awaited, *self._takings_back) if not task.done()]
            if pending:
                await asyncio.wait([*pending, self._whole], return_when=asyncio.FIRST_COMPLETED)
                # Let the finished call's caller resume, since it may start another call.
                await asyncio.sleep(0)
                continue
            unknown = self._calls_unknown_to_the_block()
            if not unknown:
                break
            for call in unknown:
                self._take_back(call)
        for call in self._inner:
            self._check_taken_back(call)

    def _warn_of_calls_left_running(self) -> None:
        """Warn about successful calls whose results the block may not have read."""
        left = {}
        awaited = set()
        for call in self._inner:
            if call.is_abandoned or call.ended is None or not isinstance(call.ended.outcome, Committed):
                continue
            if call.is_left_running:
                left[call.ended.outcome.call_id] = call.tool
            else:
                awaited.add(call.ended.outcome.call_id)
        calls = [f"{tool} ({call_id})" for call_id, tool in left.items() if call_id not in awaited]
        if calls:
            log.warning(
                "a transaction's block has not waited for some calls, and has not cancelled them. Their effects stand",
                transaction=self.name,
                calls=", ".join(calls),
                what_to_do="undo each unwanted call. In the block, cancel its task, or use the tool's timeout",
            )

    def _calls_unknown_to_the_block(self) -> list[InnerCall]:
        """Return the calls that could take effect without the block knowing.

        These are abandoned calls, and timed-out ones, which may still succeed under `in_doubt="finish"`.
        """
        heard = [call.ended.outcome for call in self._inner if call.ended is not None and not call.is_abandoned]
        answered = {outcome.call_id for outcome in heard if isinstance(outcome, Committed)}
        unknown = []
        for call in self._inner:
            outcome = None
            if call.ended is not None:
                outcome = call.ended.outcome
            if call.taking_back is not None or (outcome is not None and outcome.call_id in answered):
                continue
            if call.is_abandoned or isinstance(outcome, Compensating):
                unknown.append(call)
        return unknown

    def _check_taken_back(self, call: InnerCall) -> None:
        """Prevent the commit by raising if the call's rollback did not reach the log. Log an irreversible success."""
        if call.taking_back is None or not call.taking_back.done() or call.taking_back.cancelled():
            return
        error = call.taking_back.exception()
        if isinstance(error, ClusterError):
            raise error
        ended = None
        if error is None:
            ended = call.taking_back.result()
        if ended is not None and ended.run is not None and isinstance(ended.outcome, Committed):
            said = "a transaction stopped waiting for a call that succeeded and cannot be undone. Its effect stands"
            log.error(said, call_id=ended.outcome.call_id, transaction=self.name)

    # ---- commit and abort --------------------------------------------------------------------------------------------

    def abort(self, error: BaseException) -> None:
        """Start rolling back the transaction, unless it is already committing. Does not wait."""
        self._end_block(error)

    def _end_block(self, error: BaseException | None) -> None:
        assert self.outer is not None
        self.outer.has_ended = True
        if not self._block.done():
            self._block.set_result(error)

    async def end(self, error: BaseException | None) -> tuple[Ended, NotUndone | None]:
        """Commit, or roll back after an error or timeout and wait a bounded time for the undos.

        Return the result and the first call that could not be undone, if any.
        """
        try:
            if error is None:
                await self._leave_nothing_in_flight()
        except BaseException as interruption:
            self.abort(interruption)
            raise
        self._end_block(error)
        ended = await asyncio.shield(self._whole)
        state = ended.outcome
        if isinstance(state, Committed):
            self._warn_of_calls_left_running()
        if not isinstance(state, Compensating | Escalated):
            return ended, None
        with suppress(TimeoutError):
            async with timeout(self._shared.wait_timeout_ms / 1000):
                report = await self._shared.rollback.until_undone(state)
            left = next(iter(report.not_undone), None)
            kind: type[Compensated | Escalated] = Compensated
            if left is not None and left.call_id == state.call_id:
                kind = Escalated
            now = kind(state.call_id, state.incarnation, state.epoch, reason=state.reason)
            return Ended(now, ended.run), left
        return ended, None


def _call_id(*parts: str) -> str:
    text = TRANSACTION + call_ids.for_business_key(*parts).removeprefix("key")
    if len(text) <= MAX_CALL_ID_BYTES:
        return text
    return f"{TRANSACTION}-sha256/{hashlib.sha256(text.encode()).hexdigest()}"
