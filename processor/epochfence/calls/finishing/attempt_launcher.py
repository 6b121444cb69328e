"""Starts the attempts of a call that is retried instead of undone. `RetryLoop` decides when one is due.

Attempt 1 of `charge_card` has raised ConnectionError. To start attempt 2, `try_start_retry`:

1. gets a *slot*, one of the limited threads for tools (None if the tool needs none);
2. checks that no rollback or conflicting call forbids the retry;
3. takes the call's *lease* in the shared log, so that two processes cannot start the same attempt;
4. runs the attempt in its own task, so that it can outlive the caller.

Before any retry, `RetryLoop` calls either `start_first_attempt` or `join_existing_call`. The first attempt is simpler:
its slot was reserved before the call opened, and other processes assume that its lease began at the opening.
"""

from collections.abc import Coroutine
from functools import partial
from typing import Any

from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.finish_policy import ToolAttempt
from epochfence.calls.attempts.lease import AttemptLease
from epochfence.calls.attempts.retry_rules import FailureAction
from epochfence.calls.finishing.attempt_report import fail_without_effect
from epochfence.calls.finishing.call_observer import CallStateCache
from epochfence.calls.finishing.lookup_runner import LookupRunner
from epochfence.calls.finishing.opened_call import FIRST_EPOCH, OpenedCall
from epochfence.calls.finishing.waiting_caller import WaitingCaller
from epochfence.calls.locks.resources import FreeResource
from epochfence.calls.request import Services
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.round_trip import new_id
from epochfence.clients.token import FenceToken
from epochfence.protocol.events import ToolCall
from epochfence.system.bulkhead import ThreadSlot


class AttemptLauncher:
    """Serves one `caller`. Each write to the log also updates `state_cache`, so `RetryLoop` need not read it back."""

    def __init__(
        self,
        services: Services,
        caller: WaitingCaller,
        call: OpenedCall,
        opening_event: ToolCall,
        state_cache: CallStateCache,
        lookups: LookupRunner,
    ) -> None:
        self._services = services
        self._caller = caller
        self._execution = caller.execution  # the running attempt's task, deadline and slot
        self._prerequisites = caller.prerequisites
        self._call = call
        self._opening_event = opening_event
        self._state_cache = state_cache
        self._lookups = lookups
        self._overlaps_other_attempt = False
        self._retry_slot: ThreadSlot | None = None  # requested for a retry that has not started yet
        self.latest_attempt: ToolAttempt | None = None
        self.backoff_until_ms = 0

    @property
    def is_attempt_running(self) -> bool:
        return self._execution.task is not None and not self._execution.task.done()

    @property
    def is_waiting_for_thread(self) -> bool:
        return self._retry_slot is not None and not self._retry_slot.is_held

    def start_first_attempt(self, resources_to_lock: list[FreeResource], *, is_start_delayed: bool) -> None:
        """`is_start_delayed` is true if opening the call was slow, or if an earlier request opened it."""
        self._state_cache.may_have_started = True  # so the call can no longer be closed as "never started"
        slot = self._prerequisites.admission.hand_over_slot()
        self._spawn(self._run_first_attempt(resources_to_lock, is_start_delayed=is_start_delayed), slot)

    async def _run_first_attempt(self, resources_to_lock: list[FreeResource], *, is_start_delayed: bool) -> None:
        # After a delay, the assumed lease would expire too early, so write a real one.
        if is_start_delayed and not await self._new_lease().acquire_first():
            self._execution.apply(ExecutionEvent.ABORTED)  # marks the tool as never started, so it needs no undo
            self._execution.waits_for_log_until_s = 0.0
            return
        build_context = partial(self.build_context, attempt_number=1)
        try:
            # This takes the locks, and returns the backend's old value, which a lookup or an undo may need.
            before_state = await self._prerequisites.prepare_first_attempt(
                self._execution, resources_to_lock, build_context
            )
        except NoEffect as not_started:
            await fail_without_effect(self._services, self._call, build_context(), not_started)
            return
        self._state_cache.before_state = before_state
        await self._run_attempt(1, is_earlier_attempt_in_doubt=False)

    async def join_existing_call(self) -> None:
        """Use instead of `start_first_attempt` if another caller has opened the call under the same call_id."""
        self._prerequisites.admission.release_slot()
        # If the call was opened for seat 12 and our caller asks for seat 14, the undo would miss a retry's effect.
        request, logged_arguments = self._caller.request, self._opening_event.arguments or b""
        if request.comparable is None:
            self._caller.wants_retries &= request.tool.target(request.arguments) == request.tool.target(
                logged_arguments
            )
        else:
            self._caller.wants_retries &= request.has_values_of(logged_arguments)
        # Fail the call if it duplicates an earlier one. The process that opened it would do so, but may have died.
        error = await self._prerequisites.registration.check_for_abandoned_duplicate(self._execution.call_id)
        if error is not None:
            await fail_without_effect(self._services, self._call, self.build_context(attempt_number=1), error)

    async def try_start_retry(self, *, is_earlier_attempt_in_doubt: bool) -> None:
        """Start the next attempt, or return at the first step that cannot be taken now.

        After an early return the slot is kept. `RetryLoop` either calls again, or calls `release_retry_slot` once no
        retry is due. With `is_earlier_attempt_in_doubt`, the card may already be charged, so the call does not fail
        just because this attempt is declined.
        """
        slot = self._retry_slot = self._retry_slot or self._services.request_slot(self._caller.request, is_retry=True)
        if slot is not None and not slot.is_held:
            slot.granted.add_done_callback(self._caller.waiter.wake)  # `RetryLoop` calls again if a retry is still safe
            return
        if not await self._prerequisites.prepare_retry(self._execution):
            self._caller.wants_retries = False
            return
        acquired = await self._new_lease().acquire_next(self._state_cache.snapshot)
        if acquired is None:
            return
        previous_lease_end_ms = attempt_state.lease_end_ms(self._state_cache.snapshot.attempts)
        self._overlaps_other_attempt |= self._call.call_log.now_ms() < previous_lease_end_ms
        self._state_cache.snapshot = acquired
        self._execution.apply(ExecutionEvent.PREPARED)  # marks the tool as running, if this is our first attempt
        self._retry_slot = None  # the attempt owns it from here on
        attempt_number = acquired.attempts.started_count
        self._spawn(self._run_attempt(attempt_number, is_earlier_attempt_in_doubt=is_earlier_attempt_in_doubt), slot)

    def _new_lease(self) -> AttemptLease:
        return AttemptLease(self._call.call_log, self._call.ledger, self._execution)

    def release_retry_slot(self) -> None:
        if self._retry_slot is not None:
            self._retry_slot.release()
            self._retry_slot = None

    def _spawn(self, attempt: Coroutine[Any, Any, None], slot: ThreadSlot | None) -> None:
        async def run_in_slot() -> None:
            try:
                await attempt
            finally:
                self._execution.release_slot()

        self._execution.assign_slot(slot)
        self._execution.task = self._services.spawn(attempt if slot is None else run_in_slot())
        self._services.open_calls.track_attempt(self._execution)

    async def _run_attempt(self, attempt_number: int, *, is_earlier_attempt_in_doubt: bool) -> None:
        context = self.build_context(attempt_number)
        attempt = ToolAttempt(
            self._services,
            self._caller,
            self._call,
            context,
            is_earlier_attempt_in_doubt=is_earlier_attempt_in_doubt,
            before_state=self._state_cache.before_state,
            previous=self.latest_attempt,
        )
        self.latest_attempt = attempt
        action = await attempt.run()
        self._lookups.schedule_at(self._call.call_log.now_ms())  # a search for a lost result is due at once
        self.backoff_until_ms = attempt.schedule.backoff_until_ms or 0
        # CONTINUE follows a success, or an error that a retry may overcome. All other actions rule out a retry.
        if action is not FailureAction.CONTINUE:
            self._caller.wants_retries = False
        # STOP_WAITING: the call is in doubt, and attempts have run out, or a retry was refused and there is no lookup.
        # But after our last attempt, one that another process started earlier may still succeed.
        awaits_other_attempt = self._overlaps_other_attempt and not self._call.tool.has_attempt_after(attempt_number)
        if action is FailureAction.STOP_WAITING and not awaits_other_attempt:
            self._caller.stop_waiting()

    def build_context(self, attempt_number: int) -> ExecutionContext:
        """Build the argument for the tool. All attempts share one idempotency key."""
        event, ref = self._opening_event, self._call.ref
        return ExecutionContext(
            call_id=ref.call_id,
            tool=event.tool,
            arguments=event.arguments,
            token=FenceToken(ref.incarnation, FIRST_EPOCH),  # retries too: later epochs belong to the undo
            idempotency_key=event.idempotency_key or str(ref),
            execution_id=new_id(),
            deadline_s=self._execution.deadline_s,
            attempt=attempt_number,
            run=self._execution,
            tenant=self._execution.tenant,
        )
