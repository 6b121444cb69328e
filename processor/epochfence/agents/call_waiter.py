"""Wait for a fenced call on behalf of its caller, and react if that caller stops waiting.

If `wait_for(book(12), 1)` times out, the call is *abandoned*: the booking may still succeed, but its caller will never
know. Two kinds of enclosing block then roll it back: `fence.step(on_cancel="undo")` and `fence.transaction`. Neither
does so while another caller, who passed the same deduplication key, waits for the call. A caller leaves in three ways:

- The caller is cancelled, and `FencedCall` calls `abandon`.
- The enclosing step is cancelled, and runs the callback from `watch_step`.
- `wait_for(to_thread(book), 1)` times out. The thread is not told, so a transaction polls `_check_calling_thread`.
"""

from functools import partial

from epochfence.agents.event_loop_bridge import RuntimeBridge
from epochfence.agents.scope.awaiters import WaiterTracker, get_running_future, get_thread_future, is_waiter_cancelled
from epochfence.agents.scope.site import CallSite
from epochfence.calls import OuterCallEndedError, Request
from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.key_conflicts import KeyConflict
from epochfence.calls.request import CallResult
from epochfence.calls.runtime import CallRuntime, Started
from epochfence.calls.transactions import NestedCall, Transaction
from epochfence.clients.outcomes import Compensating


class CallWaiter:
    """One caller's wait. Must be created in the caller's task or thread.

    `site` describes the enclosing step or model's tool call. `key_id` is the call_id derived from the deduplication
    key, or "". `is_direct` means that the model itself requested this tool.
    """

    def __init__(
        self,
        bridge: RuntimeBridge,
        site: CallSite | None,
        transaction: Transaction | None,
        *,
        key_id: str,
        is_direct: bool,
    ) -> None:
        self._bridge = bridge
        self._key_id = key_id
        self._is_direct = is_direct
        self._abort_callbacks = None if site is None else site.abort_callbacks  # set only with on_cancel="undo"
        self._transaction = transaction
        self._transaction_entry: NestedCall | None = None  # set from the call's start until it is abandoned
        self._thread_future = None if transaction is None else get_thread_future()
        # Inside a model's tool call, the framework receives the result.
        is_in_model_call = site is not None and site.is_model_call
        self.tracker = None if transaction is None or is_in_model_call else _create_tracker(transaction)
        self._is_waiting = False
        self.is_abandoned = False
        self.runtime_call: Started | CallResult | None = None
        """The running call and later its result, which breaks the reference cycle through the request."""
        # Copied from the finished call, to word the warnings and errors for its caller.
        self.key_conflict: KeyConflict | None = None
        self.advice_inputs = AdviceInputs()

    async def start_and_wait(self, tool_name: str, request: Request) -> CallResult:
        """Start the call, add it to the enclosing transaction, and await its outcome. Runs on the fence's loop."""
        runtime = self._bridge.runtime
        if self._transaction is not None:
            await self._transaction.until_calls_may_start()
        if self.is_abandoned:
            raise OuterCallEndedError
        if request.exclusive_run is not None:
            request.exclusive_run.raise_if_superseded()
        self.runtime_call = started = runtime.start(request)
        if self._transaction is not None:
            roll_back = partial(_roll_back_in_transaction, runtime, started)
            self._join_transaction(self._transaction, NestedCall(tool_name, started.task, roll_back))
        self._register_caller()
        try:
            self.runtime_call = await self._bridge.step_outcomes.wait(runtime, started)
            self.key_conflict = started.call.conflict
            self.advice_inputs = started.call.advice_inputs
        finally:
            self._unregister_caller()
            if self._transaction is not None:
                self._report_end_of_wait(self._transaction, was_interrupted=not started.task.done())
        return self.runtime_call

    def _register_caller(self) -> None:
        self._bridge.waiters_by_key[self._key_id] += 1
        self._is_waiting = True

    def _unregister_caller(self) -> None:
        self._is_waiting = False
        waiters_by_key = self._bridge.waiters_by_key
        waiters_by_key[self._key_id] -= 1
        if not waiters_by_key[self._key_id]:
            del waiters_by_key[self._key_id]

    @property
    def _has_other_callers(self) -> bool:
        own_count = 1 if self._is_waiting else 0
        return bool(self._key_id) and self._bridge.waiters_by_key[self._key_id] > own_count

    def abandon(self) -> None:
        self.is_abandoned = True
        if self._abort_callbacks is not None:
            self._abandon_in_step()
        if self._transaction is not None:
            # `start_and_wait` reports an interruption itself, unless it has finished and its result is in transit.
            self._bridge.call_soon(self._abandon_if_finished)

    def watch_step(self) -> None:
        if self._abort_callbacks is not None:
            self._abort_callbacks.add(self._abandon_in_step)

    def unwatch_step(self) -> None:
        if self._abort_callbacks is not None:
            self._abort_callbacks.discard(self._abandon_in_step)

    def _abandon_in_step(self) -> None:
        """May be called from any thread."""
        self.is_abandoned = True
        self._bridge.call_soon(self._roll_back_in_background)

    def _roll_back_in_background(self) -> None:
        if self.runtime_call is not None and not self._has_other_callers:
            self._bridge.runtime.abort_or_undo_later(self.runtime_call)

    def _join_transaction(self, transaction: Transaction, entry: NestedCall) -> None:
        self._transaction_entry = entry
        transaction.add(entry)
        if self._thread_future is not None:
            transaction.checks_of_callers.add(self._check_calling_thread)

    def _report_end_of_wait(self, transaction: Transaction, *, was_interrupted: bool) -> None:
        if was_interrupted:
            self._abandon_in_transaction()
        if self._transaction_entry is not None and self.tracker is not None and self.tracker.has_lost_waiter():
            # As after a timeout of `asyncio.wait`, the caller still gets the result, so the transaction only warns.
            self._transaction_entry.is_left_running = True
        transaction.checks_of_callers.discard(self._check_calling_thread)
        self._check_calling_thread()

    def _check_calling_thread(self) -> None:
        if self._thread_future is not None and is_waiter_cancelled(self._thread_future):
            self._abandon_in_transaction()

    def _abandon_if_finished(self) -> None:
        if self._transaction_entry is not None and self._transaction_entry.task.done():
            self._abandon_in_transaction()

    def _abandon_in_transaction(self) -> None:
        """Have the transaction roll the call back: now, or at the block's end if the model may request it again."""
        entry = self._transaction_entry
        self._transaction_entry = None
        if self._transaction is None or entry is None or self._has_other_callers:
            return
        self._transaction.abandon(entry, may_be_repeated=self._is_direct)


def _create_tracker(transaction: Transaction) -> WaiterTracker | None:
    """Track whether a transaction block is still waiting for a call that it made in another task or thread."""
    caller_future = get_running_future()
    if caller_future is None or caller_future is transaction.block_future:
        return None
    tracker = WaiterTracker(caller_future, transaction.block_future)
    tracker.snapshot()
    return tracker


async def _roll_back_in_transaction(runtime: CallRuntime, started: Started) -> CallResult | None:
    """Roll back a transaction's call. Request its undo explicitly, or `in_doubt="finish"` could still complete it."""
    call_result = await runtime.abort_or_undo(started)
    if call_result is not None and isinstance(call_result.outcome, Compensating):
        await runtime.undo(call_result.outcome.call_id, wait=False)
    return call_result
