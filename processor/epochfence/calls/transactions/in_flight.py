"""Resolve the calls that are still in flight when a transaction is about to commit.

A transaction is a `with` block whose tool calls are rolled back together. A call in flight could take effect after the
commit, although the block has carried on without it, e.g. by booking another hotel. So `drain` first resolves it:

| the call | example | what happens |
|---|---|---|
| is *abandoned*: its caller stopped waiting | `wait_for(book(), 1)` expired | rolled back |
| was reported to its caller as aborted | the tool's own timeout expired | rolled back |
| is *left running* in a task or thread | `create_task(book())`, never awaited | awaited and kept |

The last kind is kept because its task still gets the result, and the application may read it there.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from epochfence.calls.request import CallResult, Services
from epochfence.clients.outcomes import Committed, Compensating
from epochfence.errors import ClusterError
from epochfence.logger import Logger

log = Logger()


@dataclass(eq=False)
class NestedCall:
    """A call requested in a transaction's block. `roll_back` aborts or undoes it, and returns the new result."""

    tool: str
    task: "asyncio.Task[CallResult]"
    roll_back: Callable[[], Coroutine[Any, Any, CallResult | None]]
    is_abandoned: bool = False
    rollback_task: "asyncio.Task[CallResult | None] | None" = None

    @property
    def result(self) -> CallResult | None:
        """The result, or None if the request is still running, was cancelled or raised."""
        if not self.task.done() or self.task.cancelled() or self.task.exception() is not None:
            return None
        return self.task.result()


class BlockCalls:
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
        while not transaction_task.done() and not block_exit.done():
            awaited: list[asyncio.Future[Any]] = [call.task for call in self._calls if not call.is_abandoned]
            pending = [task for task in (*awaited, *self._rollback_tasks) if not task.done()]
            if pending:
                await asyncio.wait([*pending, transaction_task], return_when=asyncio.FIRST_COMPLETED)
                await asyncio.sleep(0)  # let the finished call's caller resume, since it may start another call
                continue
            unobserved = self._find_unobserved_calls()
            if not unobserved:
                break
            for call in unobserved:
                self.start_rollback(call)
        for call in self._calls:
            self._raise_if_rollback_not_stored(call)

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

    def _raise_if_rollback_not_stored(self, call: NestedCall) -> None:
        """Prevent the commit by raising if the call's rollback did not reach the log. Log an irreversible success."""
        if call.rollback_task is None or not call.rollback_task.done() or call.rollback_task.cancelled():
            return
        error = call.rollback_task.exception()
        if isinstance(error, ClusterError):
            raise error
        call_result = call.rollback_task.result() if error is None else None
        if call_result is None:
            return
        # If an identical request executed the tool instead, this one was not meant to undo its success.
        did_execute_tool = call_result.run is not None
        if did_execute_tool and isinstance(call_result.outcome, Committed):
            message = "a transaction stopped waiting for a call that succeeded and cannot be undone. Its effect stands"
            log.error(message, call_id=call_result.outcome.call_id, transaction=self._transaction_name)
