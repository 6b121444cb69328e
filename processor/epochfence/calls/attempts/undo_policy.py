"""The default runner: attempt a tool once. Only if the log has no result by the deadline is the call undone.

How a timeout becomes an undo: at the deadline, `wait` has the driver append a Timeout. The processor aborts the call
(`R17_COMPENSATE` in `protocol/fold.py`), and dispatches its undo to every replica, where `undoing/compensation.py` runs
it. If this process has died, another replica's sweeper or the processor's watchdog appends the Timeout. An error of the
tool aborts the call at once.

Say process A starts a booking with an 8 s timeout and dies, and process B gets the same request. B must not simply book
again, because A's request may have reached the backend. So B calls `join`, which waits for the same outcome. Meanwhile
it polls the tool's `lookup`, if any. And if the tool is `idempotent`, B *takes over*:

    0 s     A starts attempt 1, with a 2 s lease, and dies before renewing it.
    2 s     The lease expires. B starts attempt 2, which gets a full timeout of its own.
    8 s     The deadline if nobody had taken over.
    10 s    The deadline of attempt 2.
"""

import asyncio
from contextlib import suppress
from functools import partial

from epochfence.calls import ledgers, tracing
from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_ledger import AttemptLedger, AttemptSnapshot
from epochfence.calls.attempts.lease import lease_duration_ms
from epochfence.calls.attempts.lookup import Found, Polling, Refused, build_lookup_argument, poll_lookup
from epochfence.calls.attempts.runner import AttemptRunner, ToolOutcome
from epochfence.calls.call_states import CallState, require_known, to_call_ref
from epochfence.calls.large_results import replace_if_oversized
from epochfence.calls.ledgers.attempts import Attempts
from epochfence.calls.locks.resources import FreeResource
from epochfence.calls.nested_calls import roll_back_nested_calls
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, Services
from epochfence.calls.reruns.repetition_rules import RunOutcome
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent, ExecutionPhase, ToolExecution
from epochfence.calls.start_limit import MAX_START_DELAY_MS
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.outcomes import Committed, Failed, Permit
from epochfence.clients.round_trip import build_state_query, retry
from epochfence.clients.tool_errors.classification import classify_attempt, may_appear_later
from epochfence.conventions.relations import LOCK_COUNT_LABEL
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.protocol.events import ToolCall
from epochfence.system.tasks import cancel_and_wait


class OtherTryInDoubtError(EpochfenceError):
    """This attempt had no effect, but another attempt of the call may have, so the call is undone."""


class UndoPolicy(AttemptRunner):
    """Serves one request, which makes at most one attempt. `tool_call` is the event that opened the call."""

    _tool_run: ToolRun  # from the driver, once this request has an attempt

    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        tool_call: ToolCall,
        execution: ToolExecution,
        subscription: CallSubscription,
        open_state: Permit,
    ) -> None:
        # Only attempt 1 takes locks and reads the old value, so a call with resources is never taken over.
        allows_takeover = execution.tool.idempotent and LOCK_COUNT_LABEL not in tool_call.labels
        ledger = _create_ledger(services, execution) if allows_takeover else None
        super().__init__(services, request, prerequisites, execution, ledger)
        self._tool_call = tool_call
        self._subscription = subscription
        self._open_state = open_state
        self._driver = services.create_driver(subscription)  # reports the result or the timeout to the log
        self._resources_to_lock: list[FreeResource] = []
        self._has_own_attempt = False
        self._remaining_start_delay_s = 0.0  # when this request joined
        self._takeover_deadline_s = 0.0  # in the past, unless a third process has taken over

    def start_first_attempt(self, resources_to_lock: list[FreeResource], *, is_start_delayed: bool) -> None:
        """Start the tool in the background. `is_start_delayed` means that the call may have opened well before now."""
        self._resources_to_lock = resources_to_lock
        self.execution.assign_slot(self._prerequisites.admission.hand_over_slot())
        self._start_attempt(attempt_number=1, is_start_delayed=is_start_delayed)

    async def wait(self, state: CallState) -> RunOutcome:
        """Wait until the log accepts a result or aborts the call. At the deadline, the driver appends a Timeout."""
        open_calls = self._services.open_calls
        try:
            if isinstance(state, Permit):
                state = require_known(await self._driver.wait_for_outcome(self._open_state, self._get_deadline_s))
        finally:
            del self._driver  # break the reference cycle, which is costly to garbage-collect
            if self._has_own_attempt and isinstance(state, Committed | Failed):
                open_calls.executions.pop(self.execution.call_id, None)
            elif self._has_own_attempt:
                # The tool may still be running, and the undo needs its late result, so keep the execution. Index
                # the call by what it acts on, so that a duplicate call waits for the undo.
                self.execution.apply(ExecutionEvent.ABORTED)
                open_calls.targets.add(self.execution.call_id, self.execution.tool, self._tool_call.arguments)
        assert not isinstance(state, Permit), "the run has ended"
        return state

    def _get_deadline_s(self) -> float:
        """Return when to abort the call."""
        if self._has_own_attempt:
            return self.execution.deadline_s
        # Another request's attempt has extra time if its timeout was paused, or if it took over and so began later.
        local_execution = self._services.open_calls.executions.get(self.execution.call_id, self.execution)
        first_deadline_s = self._open_state.deadline_s + self._remaining_start_delay_s
        return max(first_deadline_s + local_execution.deadline.paused_s, self._takeover_deadline_s)

    @property
    def has_run_tool(self) -> bool:
        return self.execution.phase not in (ExecutionPhase.PREPARING, ExecutionPhase.NOT_STARTED)

    # ---- the attempt -------------------------------------------------------------------------------------------------

    def _start_attempt(self, attempt_number: int, *, is_start_delayed: bool) -> None:
        self._has_own_attempt = True
        self._services.open_calls.executions[self.execution.call_id] = self.execution
        run_attempt = partial(self._run_for_driver, is_start_delayed)
        self._driver.start(self._tool_call, run_attempt, self._open_state, attempt_number)

    async def _run_for_driver(self, is_start_delayed: bool, tool_run: ToolRun) -> bytes:
        """The driver reports what this returns as a success, NoEffect as a failure, and any other error as UNKNOWN."""
        self._tool_run = tool_run
        execution = self.execution
        open_calls = self._services.open_calls
        execution.task = asyncio.current_task()
        assert execution.task is not None
        execution.task.add_done_callback(
            lambda _: open_calls.evict_if_finished(execution.call_id) if execution.is_aborted else None
        )
        try:
            if not await self.confirm_first_attempt(is_start_delayed=is_start_delayed):
                execution.apply(ExecutionEvent.REFUSED)  # so `_prepare_and_invoke` gets NoEffect before the tool starts
        except BaseException:
            execution.release_slot()
            await self._let_cancellation_win()
            raise
        return (await self.run()).result

    async def _execute(self) -> ToolOutcome:
        execution = self.execution
        try:
            result = await replace_if_oversized(self._call_log, execution.tool, await self._prepare_and_invoke())
        finally:  # what follows may wait for the log for as long as an outage lasts
            execution.release_slot()
            if self._lease is not None:
                await self._lease.stop_renewing()
        if execution.is_late:  # the empty span marks in the trace when the late result arrived
            with tracing.span("late answer", execution.tool.name, call_id=execution.call_id):
                return ToolOutcome(result)
        # The result is in time, so the Timeout must not overtake it on the way to the log.
        execution.waits_for_log_until_s = execution.deadline.at_s + self._call_log.answer_timeout_ms / 1000
        return ToolOutcome(result)

    async def _prepare_and_invoke(self) -> bytes:
        """Store what an undo would need, invoke the tool, and return its result.

        NoEffect means that this attempt certainly did nothing. Passing it on closes the call without an undo,
        which is safe only if there was no other attempt. Otherwise it becomes OtherTryInDoubtError.
        """
        execution = self.execution
        build_context = partial(ExecutionContext.of, self._tool_run, execution)
        try:
            # A takeover passes here too, with nothing to lock.
            before = await self._prerequisites.prepare_first_attempt(execution, self._resources_to_lock, build_context)
            outcome = await self._invoke(build_context(), before)
            if outcome.error is not None:
                raise outcome.lookup_refusal or outcome.error
        except NoEffect as no_effect:
            is_only_attempt = self._tool_run.attempt <= 1 and await self._try_rule_out_second_attempt()
            if not is_only_attempt:
                execution.apply(ExecutionEvent.RAISED)
                raise OtherTryInDoubtError from no_effect
            await roll_back_nested_calls(self._services, execution, no_effect)
            execution.apply(ExecutionEvent.REFUSED)
            raise
        except BaseException:
            execution.apply(ExecutionEvent.RAISED)
            raise
        execution.apply(ExecutionEvent.RETURNED)
        return outcome.result

    def _handle_error(self, error: BaseException) -> Polling | None:
        """Every error needs a lookup, except NoEffect on the first attempt. There is none once the call is late."""
        execution = self.execution
        if not isinstance(error, Exception) or self._request.tool.lookup is None or execution.is_late:
            return None
        is_retry = self._tool_run.attempt > 1
        verdict = classify_attempt(error, is_declared_no_effect=isinstance(error, NoEffect), earlier_in_doubt=is_retry)
        if not verdict.needs_lookup:
            return None
        execution.apply(ExecutionEvent.RESULT_LOST)  # from phase RUNNING to LOOKING_UP
        # After a timeout or on a retry, a request may still be in flight, so an empty lookup is repeated. After a
        # definite rejection of the first attempt, one is enough, unless it is a 404 from a read that may lag.
        return Polling(
            execution.deadline_s,
            may_appear_later=may_appear_later(error, earlier_in_doubt=is_retry),
            should_continue=lambda: not execution.is_late,
        )

    async def _report(self, outcome: ToolOutcome) -> None:
        """The driver does that, once `_run_for_driver` has ended."""

    async def _try_rule_out_second_attempt(self) -> bool:
        """Record that attempt 1 had no effect, so that nobody starts attempt 2. Return False if somebody has."""
        if self._lease is None:
            return True
        transition = partial(attempt_state.mark_no_effect, attempt_number=1)
        attempts = await retry(partial(self._lease.ledger.update, transition))
        return attempts.started_count == 1

    # ---- joining another request's call ------------------------------------------------------------------------------

    async def join(self) -> RunOutcome:
        """Wait for a call started by another request, and try to complete it in case that process has died."""
        self._prerequisites.admission.release_slot()
        age_ms = max(self._call_log.now_ms() - self._services.get_opened_ms(self.execution.call_id), 0)
        self._remaining_start_delay_s = max(MAX_START_DELAY_MS - age_ms, 0) / 1000
        query = build_state_query(self.execution.call_id, self._call_log.source, self._call_log.connection.now_ms())
        state = require_known(await self._subscription.submit(query, self._call_log.answer_timeout_ms))
        if isinstance(state, Permit) and state.token != self._open_state.token:
            # The call was dispatched again, or its id was reused. The recorded attempts are those of the old one.
            self._open_state = state
            self._lease = None
        recovery_tasks = self._start_recovery(state) if isinstance(state, Permit) else []
        try:
            return await self.wait(state)
        finally:
            await cancel_and_wait(recovery_tasks)

    def _start_recovery(self, open_state: Permit) -> list[asyncio.Task[None]]:
        if self.execution.call_id in self._services.open_calls.executions:
            return []  # the tool is running in this very process
        tasks = []
        if self.execution.tool.lookup is not None:
            tasks.append(asyncio.create_task(self._complete_by_lookup(open_state)))
        if self._lease is not None and self._request.has_values_of(self._tool_call.arguments):
            tasks.append(asyncio.create_task(self._take_over(self._lease.ledger)))
        return tasks

    async def _complete_by_lookup(self, open_state: Permit) -> None:
        """Complete the call with what `lookup` finds before the deadline. Ignore log errors."""
        call_log, tool = self._call_log, self._request.tool
        with suppress(EpochfenceError):
            tool_call = await call_log.fetch_tool_call(open_state.call_id, open_state.incarnation)
            start = await call_log.ledger(ledgers.tool_start(to_call_ref(open_state))).fetch_newest_entry()
            remaining_ms = tool_call.occurred_at_ms + tool.timeout_ms - call_log.now_ms()
            if remaining_ms <= 0:
                return
            deadline_s = asyncio.get_running_loop().time() + remaining_ms / 1000
            first_attempt = ToolRun(
                tool_call.call_id,
                tool_call.tool,
                tool_call.arguments,
                open_state.token,
                open_state.idempotency_key,
                execution_id="",  # known only to the other process
                deadline_s=deadline_s,
                attempt=1,
            )
            effect = build_lookup_argument(first_attempt, None if start is None else start.before, self._request)
            polling = Polling(deadline_s, may_appear_later=True, should_continue=lambda: True)
            match await poll_lookup(tool, effect, polling):
                case Found(result):
                    await call_log.planner.complete(open_state, await replace_if_oversized(call_log, tool, result))
                case Refused(no_effect):
                    # Failing the call promises that it has no effect, so first forbid a second attempt. If one has
                    # already started, it may yet succeed: leave the call open for it.
                    if await self._try_rule_out_second_attempt():
                        await call_log.planner.fail(open_state, no_effect.payload)

    async def _take_over(self, ledger: AttemptLedger) -> None:
        """Compete for the next attempt whenever a lease expires. The losers wait for the winner's lease."""
        claimed = None
        while claimed is None:
            expired = await self._wait_for_lease_expiry(ledger)
            if expired is None:
                return
            claimed = await self._claim_with_thread(expired)
            if self.is_retry_forbidden:
                return
        self._start_attempt(claimed.attempts.started_count, is_start_delayed=False)
        # This process's background recovery times out calls that no local task follows. The new attempt has a later
        # deadline, so follow the call until `join` cancels this task.
        self._services.open_calls.add_local_task(self.execution.call_id)
        try:
            await asyncio.Future()
        finally:
            self._services.open_calls.remove_local_task(self.execution.call_id)

    async def _wait_for_lease_expiry(self, ledger: AttemptLedger) -> AttemptSnapshot | None:
        """Return the recorded attempts once the lease has expired, or None if this request cannot take over."""
        now_ms, tool = self._call_log.now_ms, self.execution.tool
        while True:
            snapshot = await retry(ledger.read)
            age_ms = now_ms() - self._tool_call.occurred_at_ms
            expires_ms = attempt_state.takeover_allowed_at_ms(snapshot.attempts, age_ms=age_ms)
            if expires_ms is None:
                return None  # an outcome is recorded, or the backend may have forgotten the idempotency key
            if self.execution.call_id in self._services.open_calls.executions:
                return None  # the tool is running in this very process
            deadline_ms = attempt_state.deadline_ms(snapshot.attempts, tool.settle_ms)
            self._takeover_deadline_s = asyncio.get_running_loop().time() + (deadline_ms - now_ms()) / 1000
            if not tool.has_attempt_after(snapshot.attempts.started_count):
                return None  # `max_attempts` is reached
            if now_ms() >= expires_ms:
                return snapshot
            await asyncio.sleep((expires_ms - now_ms() + 1) / 1000)

    async def _claim_with_thread(self, expired: AttemptSnapshot) -> AttemptSnapshot | None:
        """Get the thread first, so that the tool can start as soon as it has its lease."""
        claimed = None
        slot = self._services.request_slot(self._request, is_retry=True)
        self.execution.assign_slot(slot)
        try:
            if slot is not None:
                await slot.wait()
            if self.execution.rejects_nested_calls:  # this call or a parent has ended
                self.is_retry_forbidden = True
            else:
                claimed = await self.claim_next_attempt(expired)
        except ClusterError:
            self.is_retry_forbidden = True
        finally:
            if claimed is None:
                self.execution.release_slot()
        return claimed


def _create_ledger(services: Services, execution: ToolExecution) -> AttemptLedger:
    """Attempt 1 holds a lease from when the call opened."""
    duration_ms = lease_duration_ms(execution.tool.timeout_ms, uses_forward_recovery=False)
    first_attempt = Attempts(lease_until_ms=services.get_opened_ms(execution.call_id) + duration_ms)
    return AttemptLedger(services.call_log, execution.ref, first_attempt, uses_forward_recovery=False)
