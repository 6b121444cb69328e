"""Execute a tool once. If the log has no result by the deadline, the call is aborted and later undone.

Process A starts a booking with an 8 s timeout and dies. Process B gets the same request and finds the call open. B must
not simply book again, because A's request may have reached the backend. Each has a `SingleAttempt`:

1. A calls `start_first_attempt`, and then `wait` for the outcome.
2. B calls `join`, which waits for the same outcome. Meanwhile it tries steps 3 and 4 concurrently.
3. If the tool has a `lookup`, a user function that searches the backend for the result, B polls it.
4. If the tool is `idempotent`, B takes over and executes it again, once A stops renewing its lease in the log.
"""

import asyncio
from contextlib import nullcontext
from functools import partial

from epochfence.calls.attempts.attempt_ledger import AttemptLedger
from epochfence.calls.attempts.lease import AttemptLease
from epochfence.calls.attempts.lost_results import complete_by_lookup, execute_with_lookup
from epochfence.calls.attempts.takeover import Takeover, create_attempt_ledger, try_rule_out_second_attempt
from epochfence.calls.call_states import CallState, require_known, to_call_ref
from epochfence.calls.large_results import replace_if_oversized
from epochfence.calls.locks.resources import FreeResource
from epochfence.calls.nested_calls import roll_back_nested_calls
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, Services
from epochfence.calls.reruns.repetition_rules import RunOutcome
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent, ExecutionPhase, ToolExecution
from epochfence.calls.start_limit import MAX_START_DELAY_MS
from epochfence.clients import tracing
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.function_runner import NoEffect, ToolRun
from epochfence.clients.outcomes import Committed, Failed, Permit
from epochfence.clients.round_trip import build_state_query, cancel_and_wait
from epochfence.errors import EpochfenceError
from epochfence.protocol.conventions.relations import LOCK_COUNT_LABEL
from epochfence.protocol.events import ToolCall


class OtherTryInDoubtError(EpochfenceError):
    """This attempt had no effect, but another attempt of the call may have, so the call is undone."""


class SingleAttempt:
    """Makes at most one attempt. `tool_call` is the event that opened the call, and `execution` is its local state."""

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
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._prerequisites = prerequisites
        self._tool_call = tool_call
        self.execution = execution
        self._subscription = subscription
        self._open_state = open_state

        self._has_own_attempt = False
        self._remaining_start_delay_s = 0.0  # when this request joined
        self._takeover: Takeover | None = None
        self._attempt_ledger: AttemptLedger | None = None
        """The attempt count and the lease, which all processes share through the log. None rules out a takeover."""
        locks_resources = LOCK_COUNT_LABEL in tool_call.labels  # only attempt 1 takes locks and reads the old value
        if execution.tool.idempotent and not locks_resources:
            self._attempt_ledger = create_attempt_ledger(services, execution.tool.timeout_ms, to_call_ref(open_state))
        self._driver = services.create_driver(subscription)  # reports the result or the timeout to the log

    def start_first_attempt(self, resources_to_lock: list[FreeResource], *, is_start_delayed: bool) -> None:
        """Start the tool in the background, after locking `resources_to_lock` for it.

        Other processes assume that the first lease began when the call opened, which saves a write. Pass
        `is_start_delayed` if the tool starts later than that, so that the lease is written to the log.
        """
        self.execution.assign_slot(self._prerequisites.admission.hand_over_slot())
        self._start_attempt(attempt_number=1, resources_to_lock=resources_to_lock, is_start_delayed=is_start_delayed)

    async def wait(self, state: CallState) -> RunOutcome:
        """Wait until the log accepts a result or aborts the call, and return that outcome."""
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
            self._attempt_ledger = None
        recovery_tasks = self._start_recovery(state) if isinstance(state, Permit) else []
        try:
            return await self.wait(state)
        finally:
            await cancel_and_wait(recovery_tasks)

    @property
    def has_run_tool(self) -> bool:
        return self.execution.phase not in (ExecutionPhase.PREPARING, ExecutionPhase.NOT_STARTED)

    def _start_recovery(self, open_state: Permit) -> list[asyncio.Task[None]]:
        if self.execution.call_id in self._services.open_calls.executions:
            return []  # the tool is running in this very process
        tasks = []
        if self.execution.tool.lookup is not None:
            lookup = complete_by_lookup(self._call_log, self._request, open_state, self._attempt_ledger)
            tasks.append(asyncio.create_task(lookup))
        if self._attempt_ledger is not None and self._request.has_values_of(self._tool_call.arguments):
            tasks.append(asyncio.create_task(self._take_over(self._attempt_ledger)))
        return tasks

    def _get_deadline_s(self) -> float:
        """Return when to abort the call."""
        if self._has_own_attempt:
            return self.execution.deadline_s
        # Another request's attempt has extra time if its timeout was paused, or if it took over and so began later.
        local_execution = self._services.open_calls.executions.get(self.execution.call_id, self.execution)
        takeover_deadline_s = 0.0 if self._takeover is None else self._takeover.deadline_s
        first_deadline_s = self._open_state.deadline_s + self._remaining_start_delay_s
        return max(first_deadline_s + local_execution.deadline.paused_s, takeover_deadline_s)

    async def _take_over(self, ledger: AttemptLedger) -> None:
        self._takeover = Takeover(
            self._services, self._request, self._prerequisites, self._tool_call, self.execution, ledger
        )
        acquired = await self._takeover.acquire_lease()
        if acquired is None:
            return
        self._start_attempt(acquired.attempts.started_count, resources_to_lock=[], is_start_delayed=False)
        # This process's background recovery times out calls that no local task follows. The new attempt has a later
        # deadline, so follow the call until `join` cancels this task.
        self._services.open_calls.add_local_task(self.execution.call_id)
        try:
            await asyncio.Future()
        finally:
            self._services.open_calls.remove_local_task(self.execution.call_id)

    def _start_attempt(
        self, attempt_number: int, resources_to_lock: list[FreeResource], *, is_start_delayed: bool
    ) -> None:
        self._has_own_attempt = True
        self._services.open_calls.executions[self.execution.call_id] = self.execution
        run_attempt = partial(self._run_attempt, resources_to_lock, is_start_delayed)
        self._driver.start(self._tool_call, run_attempt, self._open_state, attempt_number)

    async def _run_attempt(
        self, resources_to_lock: list[FreeResource], is_start_delayed: bool, attempt_info: ToolRun
    ) -> bytes:
        """Run `_execute` while renewing the lease. Whatever this returns or raises is reported to the log."""
        execution = self.execution
        open_calls = self._services.open_calls
        execution.task = asyncio.current_task()
        assert execution.task is not None
        execution.task.add_done_callback(
            lambda _: open_calls.evict_if_finished(execution.call_id) if execution.is_aborted else None
        )
        lease = None if self._attempt_ledger is None else AttemptLease(self._call_log, self._attempt_ledger, execution)
        try:
            if lease is not None and is_start_delayed and not await lease.acquire_first():
                # Another process has taken over. A refused execution never starts its tool: `_execute` gets NoEffect.
                execution.apply(ExecutionEvent.REFUSED)
            async with lease or nullcontext():
                result = await self._execute(attempt_info, resources_to_lock)
            if execution.is_late:  # the empty span marks in the trace when the late result arrived
                with tracing.span("late answer", execution.tool.name, call_id=execution.call_id):
                    return result
            # The result is in time, so the Timeout must not overtake it on the way to the log.
            execution.waits_for_log_until_s = execution.deadline.at_s + self._call_log.answer_timeout_ms / 1000
            return result
        finally:
            execution.release_slot()
            if execution.cancel_task is not None:
                # The caller has cancelled. The first event in the log wins, so the result must not overtake that.
                await asyncio.shield(execution.cancel_task)

    async def _execute(self, attempt_info: ToolRun, resources_to_lock: list[FreeResource]) -> bytes:
        """Store what an undo would need, run the tool, and return its result.

        NoEffect means that this attempt certainly did nothing. Passing it on closes the call without an undo,
        which is safe only if there was no other attempt. Otherwise it becomes OtherTryInDoubtError.
        """
        try:
            # A takeover passes here too, with nothing to lock.
            build_context = partial(ExecutionContext.of, attempt_info, self.execution)
            old_value = await self._prerequisites.prepare_first_attempt(
                self.execution, resources_to_lock, build_context
            )
            result = await execute_with_lookup(self._request, build_context(), old_value)
        except NoEffect as no_effect:
            is_only_attempt = attempt_info.attempt <= 1 and await try_rule_out_second_attempt(self._attempt_ledger)
            if not is_only_attempt:
                self.execution.apply(ExecutionEvent.RAISED)
                raise OtherTryInDoubtError from no_effect
            await roll_back_nested_calls(self._services, self.execution, no_effect)
            self.execution.apply(ExecutionEvent.REFUSED)
            raise
        except BaseException:
            self.execution.apply(ExecutionEvent.RAISED)
            raise
        self.execution.apply(ExecutionEvent.RETURNED)
        return await replace_if_oversized(self._call_log, self.execution.tool, result)
