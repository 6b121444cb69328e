"""Add a tool call to its enclosing transaction, and tell the transaction if the caller stops waiting for it.

A `with fence.transaction(…)` block may catch the timeout of a booking and go on. That booking must not commit with the
block's other calls, since nobody got its result. The caller can leave in two ways:

    wait_for(book(), 1)               the wait is cancelled                  the call is rolled back
    wait_for(to_thread(book), 1)      the thread is not told, so we poll     the call is rolled back

`asyncio.wait([task], timeout=1)` cancels nothing. The task still gets the result, so the call stays in the transaction.
"""

from collections.abc import Callable
from functools import partial

from epochfence.agents.scope.pool_threads import find_thread_future, is_waiter_cancelled
from epochfence.calls.request import CallResult
from epochfence.calls.runtime import Calls, Started
from epochfence.calls.transactions.transaction import NestedCall, Transaction
from epochfence.clients.outcomes import Compensating


class TransactionMember:
    """One call in a transaction. Create it in the caller's task or thread, and call its methods on the runtime's loop.

    `add_to_transaction` comes first, once the call has started. `on_wait_ended` always follows, with `was_interrupted`
    if the call is still running. If the caller is cancelled, `on_caller_cancelled` may come at any point.

    - `has_other_callers`: whether a duplicate request still awaits this call, which prevents the rollback.
    - `should_defer_rollback`: roll back only when the block ends, because the model may request the call again.
    """

    def __init__(
        self,
        transaction: Transaction,
        has_other_callers: Callable[[], bool],
        *,
        should_defer_rollback: bool,
    ) -> None:
        self.transaction = transaction
        self._has_other_callers = has_other_callers
        self._should_defer_rollback = should_defer_rollback
        self._call: NestedCall | None = None  # set by `add_to_transaction`, and cleared when the caller leaves
        self._thread_future = find_thread_future()  # None unless the caller is in a thread pool

    def add_to_transaction(self, tool_name: str, runtime: Calls, call_handle: Started) -> None:
        self._call = NestedCall(tool_name, call_handle.task, partial(_roll_back, runtime, call_handle))
        self.transaction.add(self._call)
        if self._thread_future is not None:
            # The transaction runs these checks before each new call, and before it commits.
            self.transaction.checks_of_callers.add(self._poll_calling_thread)

    def on_wait_ended(self, *, was_interrupted: bool) -> None:
        if was_interrupted:
            self._request_rollback()
        self.transaction.checks_of_callers.discard(self._poll_calling_thread)
        self._poll_calling_thread()

    def on_caller_cancelled(self) -> None:
        """Cover the race in which the wait ended normally, but the result had not yet reached the caller's loop."""
        if self._call is not None and self._call.task.done():
            self._request_rollback()

    def _poll_calling_thread(self) -> None:
        if self._thread_future is not None and is_waiter_cancelled(self._thread_future):
            self._request_rollback()

    def _request_rollback(self) -> None:
        call = self._call
        self._call = None
        if call is not None and not self._has_other_callers():
            self.transaction.abandon(call, may_be_repeated=self._should_defer_rollback)


async def _roll_back(runtime: Calls, call_handle: Started) -> CallResult | None:
    """Abort the call. Request its undo explicitly, or a tool with `in_doubt="finish"` could still complete it."""
    call_result = await runtime.take_back(call_handle)
    if call_result is not None and isinstance(call_result.outcome, Compensating):
        await runtime.undo(call_result.outcome.call_id, wait=False)
    return call_result
