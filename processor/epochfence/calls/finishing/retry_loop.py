"""Gets a result for a failed or overdue call instead of undoing it (`in_doubt="finish"`), while its caller waits.

An idempotent `charge_card` raises ConnectionError, so the card may or may not be charged. The tool's `lookup` finds no
charge. After a backoff, attempt 2 resends the request with the same key, and the caller never sees the error.

The caller that opened the call in the event log uses `start_first_attempt` and `wait`. Any other, perhaps in another
process, uses `join`. Once an attempt has failed or is overdue, the loop does what `rules.next_step` says:

    WAIT                              wait for the call's state to change
    KEEP                              a result exists: wait until the log has accepted it
    LOOKUP                            search the backend for the result
    RETRY_*                           start another attempt
    CLOSE_NO_EFFECT, UNDO, ESCALATE   give up: abort the call, and leave that action to a background task

The log reports the call as `Running`, and then as `Committed` (succeeded) or `Failed`. An aborted call is instead
`Compensating`, and then `Compensated` or `Escalated` to an operator. An abort is not the end: if a result turns up
late, the background task can still *keep* it instead of running the undo.

Processes share their attempts through the call's `ledger`. Storing an `outcome` there forbids further attempts.
Times in `_s` use the event loop's clock, and those in `_ms` the log's.
"""

import asyncio
import math
from collections.abc import Coroutine
from typing import Any

from epochfence.calls.call_states import CallState, is_settled, require_known
from epochfence.calls.finishing import attempt_state, rules
from epochfence.calls.finishing.attempt import RecoveryAttempt, fail_without_effect
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.finishing.lease import AttemptLease
from epochfence.calls.finishing.opened_call import LookupRunner, OpenedCall
from epochfence.calls.finishing.retry_rules import FailureAction
from epochfence.calls.finishing.rules import RecoveryAction, RecoveryInputs, can_rerun_without_operator
from epochfence.calls.finishing.waiting_caller import CallObserver, WaitingCaller
from epochfence.calls.lookup_polling import build_lookup_effect
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, RunOutcome, Services
from epochfence.calls.resources import FreeResource
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent, ExecutionPhase, ToolExecution
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Failed, Running, UnderWay
from epochfence.clients.round_trip import build_state_query, new_id
from epochfence.clients.token import FenceToken
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.protocol.conventions.finishing import ResultSource
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import LOCK_COUNT_LABEL
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause
from epochfence.system.bulkhead import ThreadSlot

_GIVE_UP_ACTIONS = (RecoveryAction.CLOSE_NO_EFFECT, RecoveryAction.UNDO, RecoveryAction.ESCALATE)
_NEVER_MS = 2**62

_FIRST_EPOCH = 1
"""The fencing epoch of all attempts. Aborting the call starts the next one."""


class RetryLoop:
    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        opening_event: ToolCall,
        execution: ToolExecution,
        history: CallSubscription,
    ) -> None:
        ref = CallRef(execution.call_id, execution.incarnation)
        timeout_ms, _ = execution.tool.timeouts_of(opening_event.timeout_ms)
        initial = initial_attempts(services.get_opened_ms(execution.call_id), timeout_ms)
        ledger = AttemptLedger(services.call_log, ref, initial)
        locks_resources = LOCK_COUNT_LABEL in opening_event.labels
        call = OpenedCall(services.call_log, execution.tool, ref, ledger, locks_resources)
        self._services = services
        self._call = call
        self._opening_event = opening_event
        self.execution = execution  # this process's state of the tool: its task and its current deadline
        self._history = history  # a subscription to the call's state changes in the log
        self._loop = asyncio.get_running_loop()
        self._lookups = LookupRunner(call.call_log, call.tool)
        self._observer = CallObserver(call, history, services.open_calls)
        self.caller = WaitingCaller(services, request, prerequisites, execution, self._observer)
        self._launcher = _AttemptLauncher(services, self.caller, call, opening_event, self._observer, self._lookups)

    def start_first_attempt(self, resources_to_lock: list[FreeResource], *, is_delayed: bool) -> None:
        """Start the tool. `is_delayed` means that the call may have opened well before now."""
        self._observer.may_have_started = True
        slot = self.caller.prerequisites.admission.hand_over_slot()
        self._launcher.spawn(self._launcher.run_first_attempt(resources_to_lock, is_delayed=is_delayed), slot)

    async def join(self) -> RunOutcome:
        """Wait for a call that another caller opened."""
        self.caller.prerequisites.admission.release_slot()
        self.caller.wants_retries &= self._matches_logged_arguments
        # A call that duplicates an earlier one must fail unstarted. Its opener may have died before reporting that.
        duplicate_error = await self.caller.find_duplicate_error()
        if duplicate_error is not None:
            context = self._launcher.build_context(attempt_number=1)
            await fail_without_effect(self._services, self._call, context, duplicate_error)
        call_log = self._call.call_log
        query = build_state_query(self.execution.call_id, call_log.source, call_log.connection.now_ms())
        return await self.wait(require_known(await self._history.submit(query, call_log.answer_timeout_ms)))

    async def wait(self, state: CallState) -> RunOutcome:
        """Return the call's final outcome, or its current state once this caller can do nothing more."""
        try:
            return await self._run_loop(state)
        finally:
            self._launcher.release_retry_slot()

    async def _run_loop(self, state: CallState) -> RunOutcome:
        while True:
            state = await self._observer.apply_queued_decisions(state)
            if not isinstance(state, Running) and _is_final(state):
                self.caller.wants_retries = False
                self.execution.has_final_outcome = True
                return state
            if isinstance(state, Running) and self._is_attempt_on_time:
                state = await self._wait_for_change(state, self.execution.deadline_s)
                continue
            inputs = await self._load_inputs(state)
            action, until_ms = rules.next_step(self._call.options, inputs)
            if action in (RecoveryAction.CLOSE_NO_EFFECT, RecoveryAction.UNDO) and inputs.attempts.outcome is None:
                # Another process may just be starting an attempt. The next pass sees whose write won.
                updated = attempt_state.set_outcome(inputs.attempts, rules.OUTCOME_BY_ACTION[action])
                await self._call.ledger.compare_and_set(self._observer.snapshot, updated)
                continue
            if self._should_give_up(state, action):
                return await self._abort_if_running(state)
            if self._loop.time() >= self.caller.deadline_s:
                return _as_under_way(await self._abort_if_running(state))
            state = await self._act_or_wait(state, action, until_ms)

    async def _act_or_wait(self, state: CallState, action: RecoveryAction, until_ms: int | None) -> CallState:
        if action is RecoveryAction.LOOKUP:
            await self._run_lookup()
            return state
        if self._launcher.is_waiting_for_thread:  # getting the thread ends this wait
            return await self._wait_for_change(state, self._to_loop_time_s(until_ms))
        if action in (RecoveryAction.RETRY_IDEMPOTENT, RecoveryAction.RETRY_AFTER_NO_EFFECT):
            await self._launcher.try_start_retry(is_earlier_attempt_in_doubt=action is RecoveryAction.RETRY_IDEMPOTENT)
            return state
        self._launcher.release_retry_slot()  # no attempt is due, so leave the thread to other calls
        return await self._wait_for_change(state, self._to_loop_time_s(until_ms))

    @property
    def _matches_logged_arguments(self) -> bool:
        """A caller with the same key but other arguments must not retry: the undo would not cover its effect."""
        target = self.execution.tool.target  # maps arguments to a comparison key
        return target(self.caller.request.arguments) == target(self._opening_event.arguments or b"")

    @property
    def _is_attempt_on_time(self) -> bool:
        is_running = self._launcher.is_attempt_running
        return is_running and not self.execution.is_late and self._loop.time() < self.caller.deadline_s

    def _should_give_up(self, state: CallState, action: RecoveryAction) -> bool:
        if isinstance(state, Compensated):  # already undone, so only a late result is worth waiting for
            return action is not RecoveryAction.KEEP
        outcome = self._observer.snapshot.attempts.outcome
        if isinstance(state, Escalated) and can_rerun_without_operator(self._call.options, outcome):
            return False  # it needs no operator after all: wait for it to close, so that the tool can be called again
        return action in _GIVE_UP_ACTIONS

    def _to_loop_time_s(self, at_ms: int | None) -> float:
        """Convert a log timestamp to event loop time, adding 1 ms so as not to wake early. None means never."""
        if at_ms is None:
            return math.inf
        return self._loop.time() + (at_ms - self._call.call_log.now_ms() + 1) / 1000

    async def _wait_for_change(self, state: CallState, until_s: float) -> CallState:
        """Wait for a change in the log, for a local attempt to end, or until `until_s`. Return the call's state."""
        decision = await self.caller.waiter.wait_for(self._history.next(), min(until_s, self.caller.deadline_s))
        return state if decision is None else await self._observer.apply_decision(state, decision)

    async def _load_inputs(self, state: CallState) -> RecoveryInputs:
        """Load the inputs for `rules.next_step`. Skip the log while the call is open and our attempt is running."""
        open_calls, call_id = self._services.open_calls, self.execution.call_id
        was_running = open_calls.is_tool_running(call_id)
        if not (self._launcher.is_attempt_running and isinstance(state, Running)):
            await self._observer.refresh()
        if was_running and not open_calls.is_tool_running(call_id):
            # The attempt finished during the first read, which may therefore be stale.
            await self._observer.refresh()
        inputs = RecoveryInputs(
            self._observer.snapshot.attempts,
            self._call.call_log.now_ms(),
            has_result=self._observer.has_result or self.execution.phase is ExecutionPhase.SUCCEEDED,
            is_running_locally=open_calls.is_tool_running(call_id),
            caller_can_retry=self._can_start_another_attempt(state),
            opened_ms=self._opening_event.occurred_at_ms,
            has_attempted=self._launcher.latest_attempt is not None,
            backoff_until_ms=_NEVER_MS if self._launcher.is_waiting_for_thread else self._launcher.backoff_until_ms,
            has_started=self._observer.may_have_started,
        )
        return self._lookups.with_lookup_times(inputs)

    def _can_start_another_attempt(self, state: CallState) -> bool:
        attempts = self._observer.snapshot.attempts
        # `can_wait_ms` is also False once `caller.wants_retries` has been cleared.
        can_caller_wait = self.caller.can_wait_ms(attempts.retry_after_ms - self._call.call_log.now_ms())
        has_attempts_left = self._call.tool.has_attempt_after(attempts.started_count)
        is_parent_finished = self.execution.parent is not None and self.execution.parent.rejects_nested_calls
        may_have_lost_locks = isinstance(state, Escalated) and self._call.locks_resources
        return can_caller_wait and has_attempts_left and not is_parent_finished and not may_have_lost_locks

    async def _run_lookup(self) -> None:
        """Run the tool's `lookup` once, and report the result or definite failure that it finds."""
        lookup_delay_s = self.execution.deadline_s + self._call.tool.settle_ms / 1000 - self._loop.time()
        # Look up a running attempt only once its backend can no longer act: `settle_ms` after its deadline.
        if self._launcher.is_attempt_running and lookup_delay_s > 0:
            self._lookups.schedule_at(self._call.call_log.now_ms() + math.ceil(lookup_delay_s * 1000))
            return
        context = self._launcher.build_context(self._observer.snapshot.attempts.started_count)
        effect = build_lookup_effect(context, self._observer.before_state, self.caller.request.labels)
        try:
            result = await self.caller.waiter.wait_for(
                self._lookups.run(effect, context.attempt), self.caller.deadline_s
            )
        except NoEffect as no_effect:
            await fail_without_effect(self._services, self._call, context, no_effect)
        except Exception:  # noqa: BLE001 - a failed lookup leaves the call in doubt
            return
        else:
            if result is not None:
                self._observer.has_result = True
                await self._call.send_success(result, ResultSource.LOOKUP)

    async def _abort_if_running(self, state: CallState) -> RunOutcome:
        """Abort the call in the log, citing the latest attempt's error if there is one, and return its new state."""
        if not isinstance(state, Running):
            return state
        call_log = self._call.call_log
        now_ms = call_log.connection.now_ms()
        is_rolled_back = self._observer.snapshot.attempts.outcome is AttemptOutcome.ROLLED_BACK
        attempt = self._launcher.latest_attempt
        if attempt is not None and attempt.error_reason and not is_rolled_back:
            # An UNKNOWN result aborts the call just as a Timeout does, so only the new state remains to be fetched.
            await self._call.send_unknown(attempt.error_reason)
            event = build_state_query(state.call_id, call_log.source, now_ms)
        else:
            cause = Cause.CANCELLED if is_rolled_back else Cause.DEADLINE
            event = Timeout(new_id(), state.call_id, _FIRST_EPOCH, state.incarnation, cause, call_log.source, now_ms)
        state = require_known(await self._history.submit(event, call_log.answer_timeout_ms))
        assert not isinstance(state, Running), "an event of the live epoch has ended it"
        return state


def _is_final(state: RunOutcome) -> bool:
    """Whether neither the tool nor its undo has work left, or the log has accepted a success or a failure."""
    return is_settled(state) or isinstance(state, Committed | Failed)


def _as_under_way(state: RunOutcome) -> RunOutcome:
    """The log shows an aborted call as being undone. Report it as in progress, since it may still be kept."""
    if isinstance(state, Compensating):
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)
    return state


class _AttemptLauncher:
    """Starts each attempt in its own task, so that it can outlive the caller.

    An attempt needs a *slot*, one of the limited threads for tools (None if the tool needs none), and the call's lease,
    so that two processes cannot start the same attempt.
    """

    def __init__(
        self,
        services: Services,
        caller: WaitingCaller,
        call: OpenedCall,
        opening_event: ToolCall,
        observer: CallObserver,
        lookups: LookupRunner,
    ) -> None:
        self._services = services
        self._caller = caller  # the code that awaits the result
        self._execution = caller.execution  # the call in this process: its task, thread and deadline
        self._call = call  # the call in the log, whose `ledger` records the attempts of all processes
        self._opening_event = opening_event
        self._observer = observer  # caches the call's state in the log. Our own writes update it too
        self._lookups = lookups  # searches the backend for the result of a failed attempt
        self._overlaps_other_attempt = False
        self._retry_slot: ThreadSlot | None = None  # requested for a retry that has not started yet
        self.latest_attempt: RecoveryAttempt | None = None
        self.backoff_until_ms = 0

    @property
    def is_attempt_running(self) -> bool:
        return self._execution.task is not None and not self._execution.task.done()

    @property
    def is_waiting_for_thread(self) -> bool:
        return self._retry_slot is not None and not self._retry_slot.is_held

    async def try_start_retry(self, *, is_earlier_attempt_in_doubt: bool) -> None:
        """Acquire a thread and the lease, and start, unless a rollback or a conflicting later call prevents it."""
        slot = self._retry_slot = self._retry_slot or self._services.request_slot(self._caller.request, is_retry=True)
        if slot is not None and not slot.is_held:
            slot.granted.add_done_callback(self._caller.waiter.wake)  # `RetryLoop` calls again if a retry is still safe
            return
        if not await self._caller.prerequisites.prepare_retry(self._execution):
            self._caller.wants_retries = False
            return
        acquired = await self._new_lease().acquire_next(self._observer.snapshot)
        if acquired is None:
            return
        previous_lease_end_ms = attempt_state.lease_end_ms(self._observer.snapshot.attempts)
        self._overlaps_other_attempt |= self._call.call_log.now_ms() < previous_lease_end_ms
        self._observer.snapshot = acquired
        self._execution.apply(ExecutionEvent.PREPARED)
        self._retry_slot = None  # the attempt owns it from here on
        attempt_number = acquired.attempts.started_count
        self.spawn(self._run_attempt(attempt_number, is_earlier_attempt_in_doubt=is_earlier_attempt_in_doubt), slot)

    def _new_lease(self) -> AttemptLease:
        return AttemptLease(self._call.call_log, self._call.ledger, self._execution)

    def release_retry_slot(self) -> None:
        if self._retry_slot is not None:
            self._retry_slot.release()
            self._retry_slot = None

    def spawn(self, attempt: Coroutine[Any, Any, None], slot: ThreadSlot | None) -> None:
        async def run_in_slot() -> None:
            try:
                await attempt
            finally:
                self._execution.release_slot()

        self._execution.assign_slot(slot)
        self._execution.task = self._services.spawn(attempt if slot is None else run_in_slot())
        self._services.open_calls.track_attempt(self._execution)

    async def run_first_attempt(self, resources_to_lock: list[FreeResource], *, is_delayed: bool) -> None:
        # Other processes assume a lease that began when the call opened. A delayed start must write its own.
        if is_delayed and not await self._new_lease().acquire_first():
            self._execution.apply(ExecutionEvent.ABORTED)
            return
        try:
            # This takes the locks, and returns the backend's old value, which a lookup or an undo may need.
            self._observer.before_state = await self._caller.prerequisites.complete(self._execution, resources_to_lock)
        except NoEffect as not_started:
            await fail_without_effect(self._services, self._call, self.build_context(attempt_number=1), not_started)
        else:
            await self._run_attempt(1, is_earlier_attempt_in_doubt=False)

    async def _run_attempt(self, attempt_number: int, *, is_earlier_attempt_in_doubt: bool) -> None:
        context = self.build_context(attempt_number)
        attempt = RecoveryAttempt(
            self._services,
            self._caller,
            self._call,
            context,
            is_earlier_attempt_in_doubt=is_earlier_attempt_in_doubt,
            before_state=self._observer.before_state,
            previous=self.latest_attempt,
        )
        self.latest_attempt = attempt
        action = await attempt.run()
        self._lookups.schedule_at(self._call.call_log.now_ms())
        self.backoff_until_ms = attempt.schedule.backoff_until_ms
        if action is not FailureAction.CONTINUE:
            self._caller.wants_retries = False
        # After our last attempt, one that another process started earlier may still succeed.
        awaits_other_attempt = self._overlaps_other_attempt and not self._call.tool.has_attempt_after(attempt_number)
        if action is FailureAction.STOP_WAITING and not awaits_other_attempt:
            self._caller.stop_waiting()

    def build_context(self, attempt_number: int) -> ExecutionContext:
        """Build the argument for the tool. All attempts share one idempotency key."""
        event, ref = self._opening_event, self._call.ref
        key = event.idempotency_key or str(ref)
        token = FenceToken(ref.incarnation, _FIRST_EPOCH)
        deadline_s = self._execution.deadline_s
        return ExecutionContext(
            ref.call_id, event.tool, event.arguments, token, key, new_id(), deadline_s, attempt_number, self._execution
        )
