"""Gets a result for a failed or overdue call instead of undoing it (`in_doubt="finish"`), while its caller waits.

An idempotent `charge_card` raises ConnectionError, so the card may or may not be charged. The tool's `lookup` finds no
charge. After a backoff, attempt 2 resends the request with the same key, and the caller never sees the error.

The caller that opened the call in the event log uses `start_first_attempt` and `wait`. Any other, perhaps in another
process, uses `join`. Once an attempt has failed or is overdue, the loop does what `rules.next_step` says: wait, look
the result up, retry, or give up. To give up, it aborts the call, and a background task does the rest.

The log reports the call as `Permit`, and then as `Committed` (succeeded) or `Failed`. An aborted call is instead
`Compensating`, and then `Compensated` or `Escalated` to an operator. An abort is not the end: if a result turns up
late, the background task can still *keep* it instead of running the undo.

Times in `_s` use the event loop's clock, and those in `_ms` the log's.
"""

import asyncio
import math
from collections.abc import Coroutine
from functools import partial
from typing import Any

from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.attempts.finish_policy import FinishPolicy, fail_without_effect
from epochfence.calls.attempts.lookup import Found, RecoveryLookups, Refused, build_lookup_argument
from epochfence.calls.attempts.retry_rules import FailureAction
from epochfence.calls.call_states import CallState, require_known
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.call_observer import CallStateCache
from epochfence.calls.finishing.opened_call import FIRST_EPOCH, OpenedCall
from epochfence.calls.finishing.rules import RecoveryAction, RecoveryInputs, can_rerun_without_operator
from epochfence.calls.finishing.waiting_caller import WaitingCaller
from epochfence.calls.ledgers.attempts import AttemptOutcome, Attempts
from epochfence.calls.locks.resources import FreeResource
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.recovery.restored_calls import add_restore
from epochfence.calls.request import Request, Services
from epochfence.calls.reruns.repetition_rules import RunOutcome, is_final
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent, ExecutionPhase, ToolExecution
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Compensated, Compensating, Escalated, Permit, UnderWay
from epochfence.clients.round_trip import build_state_query, new_id
from epochfence.clients.token import FenceToken
from epochfence.conventions.relations import LOCK_COUNT_LABEL
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause
from epochfence.system.threads import ThreadSlot
from epochfence.wire.call_names import CallRef
from epochfence.wire.event_ids import ResultSource

_GIVE_UP_ACTIONS = (RecoveryAction.CLOSE_NO_EFFECT, RecoveryAction.UNDO, RecoveryAction.ESCALATE)
_NEVER_MS = 2**62


class RetryLoop:
    """`caller` has the deadline for the whole wait, and `execution` has that of the current attempt."""

    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        opening_event: ToolCall,
        execution: ToolExecution,
        subscription: CallSubscription,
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
        self.execution = execution
        self._subscription = subscription
        self._loop = asyncio.get_running_loop()
        self._lookups = RecoveryLookups(call.call_log, call.tool)
        self._state_cache = CallStateCache(call, subscription, services.open_calls)
        self.caller = WaitingCaller(services, request, prerequisites, execution, self._state_cache)
        self._latest_attempt: FinishPolicy | None = None
        self._backoff_until_ms = 0
        self._retry_slot: ThreadSlot | None = None  # requested for a retry that has not started yet
        self._overlaps_other_attempt = False
        self._wants_resend = False
        self.offers_resend = False
        """Whether the caller is to be told that a check is now conclusive, and that its next equal call will run."""

    def start_first_attempt(self, resources_to_lock: list[FreeResource], *, is_start_delayed: bool) -> None:
        """Start the tool. `is_start_delayed` means that the call may have opened well before now."""
        self._state_cache.may_have_started = True  # so the call can no longer be closed as "never started"
        slot = self.caller.prerequisites.admission.hand_over_slot()
        self._spawn(self._run_first_attempt(resources_to_lock, is_start_delayed=is_start_delayed), slot)

    async def join(self) -> RunOutcome:
        """Wait for a call that another caller opened."""
        prerequisites = self.caller.prerequisites
        prerequisites.admission.release_slot()
        self.caller.wants_retries &= self._has_logged_arguments()
        # Fail the call if it duplicates an earlier one. The process that opened it would do so, but may have died.
        error = await prerequisites.registration.check_for_abandoned_duplicate(self.execution.call_id)
        if error is not None:
            await fail_without_effect(self._services, self._call, self._build_context(attempt_number=1), error)
        self._wants_resend = await self._may_get_resend_offer()
        call_log = self._call.call_log
        query = build_state_query(self.execution.call_id, call_log.source, call_log.connection.now_ms())
        return await self.wait(require_known(await self._subscription.submit(query, call_log.answer_timeout_ms)))

    def _has_logged_arguments(self) -> bool:
        """If the call was opened for seat 12 and our caller asks for seat 14, the undo would miss a retry's effect."""
        request, logged_arguments = self.caller.request, self._opening_event.arguments or b""
        if request.comparable is None:
            return request.tool.target(request.arguments) == request.tool.target(logged_arguments)
        return request.has_values_of(logged_arguments)

    async def _may_get_resend_offer(self) -> bool:
        request = self.caller.request
        if request.reply_id is None or request.conversation is None:
            return False
        offers = await self._services.duplicate_calls.fetch_resend_offers(request.conversation)
        return offers.may_offer(request.reply_id, self.execution.call_id)

    async def wait(self, state: CallState) -> RunOutcome:
        """Return the call's final state, or its current one once this caller can do nothing more."""
        try:
            return await self._run_loop(state)
        finally:
            self._release_retry_slot()

    async def _run_loop(self, state: CallState) -> RunOutcome:
        while True:
            state = await self._state_cache.apply_queued_decisions(state)
            if not isinstance(state, Permit) and is_final(state):
                self.caller.mark_call_ended()
                return state
            if isinstance(state, Permit) and self._is_attempt_on_time:
                state = await self._wait_for_change(state, self.execution.deadline_s)
                continue
            inputs = await self._load_inputs(state)
            action, until_ms = rules.next_step(self._call.options, inputs)
            can_attempts_start = inputs.attempts.outcome is None
            if action in (RecoveryAction.CLOSE_NO_EFFECT, RecoveryAction.UNDO) and can_attempts_start:
                await self._try_to_forbid_attempts(inputs.attempts, action)
                continue
            should_give_up = self._should_give_up(state, action)
            is_out_of_time = self._loop.time() >= self.caller.deadline_s
            if (should_give_up or is_out_of_time) and self._needs_resend(state, inputs):
                self.offers_resend = isinstance(state, Escalated) and rules.is_ready_for_resend(
                    self._call.options, inputs
                )
                if not self.offers_resend and not is_out_of_time:
                    state = await self._wait_for_resend(state, inputs)
                    continue
            if should_give_up:
                return await self._abort_if_running(state)
            if is_out_of_time:
                return _as_under_way(await self._abort_if_running(state))
            state = await self._act_or_wait(state, action, until_ms)

    def _needs_resend(self, state: CallState, inputs: RecoveryInputs) -> bool:
        if not self._wants_resend or self.execution.has_lost_caller or isinstance(state, Compensated):
            return False
        has_attempts_left = self._call.tool.has_attempt_after(inputs.attempts.started_count)
        return rules.needs_resend(self._call.options, inputs.attempts.outcome, has_attempts_left=has_attempts_left)

    async def _wait_for_resend(self, state: CallState, inputs: RecoveryInputs) -> CallState:
        """Wait until no request can land, and then for the escalation. A late result ends the wait."""
        if isinstance(state, Permit):
            return await self._abort_if_running(state)
        ready_at_ms = rules.resend_at_ms(self._call.options, inputs.attempts)
        until_ms = ready_at_ms if inputs.now_ms < ready_at_ms else None
        return await self._wait_for_change(state, self._to_loop_time_s(until_ms))

    async def _try_to_forbid_attempts(self, attempts: Attempts, action: RecoveryAction) -> None:
        """Store the action as `attempts.outcome`, after which every process takes it and none starts an attempt.

        One may just be starting: the next pass sees who won. ESCALATE is not stored, so that a late result can still
        be kept. The background task stores outcomes too, such as ROLLED_BACK for a cancelled call.
        """
        updated = attempt_state.set_outcome(attempts, rules.OUTCOME_BY_ACTION[action])
        await self._call.ledger.compare_and_set(self._state_cache.snapshot, updated)

    async def _act_or_wait(self, state: CallState, action: RecoveryAction, until_ms: int | None) -> CallState:
        if action is RecoveryAction.LOOKUP:
            await self._run_lookup()
            return state
        if self._is_waiting_for_thread:
            # An earlier pass tried to retry, but all slots in the tool's thread pool were taken. Getting one wakes us.
            return await self._wait_for_change(state, self._to_loop_time_s(until_ms))
        if action in (RecoveryAction.RETRY_IDEMPOTENT, RecoveryAction.RETRY_AFTER_NO_EFFECT):
            await self._try_start_retry(is_earlier_attempt_in_doubt=action is RecoveryAction.RETRY_IDEMPOTENT)
            return state
        self._release_retry_slot()  # no attempt is due, so leave the thread to other calls
        return await self._wait_for_change(state, self._to_loop_time_s(until_ms))

    @property
    def _is_attempt_on_time(self) -> bool:
        return self._is_attempt_running and not self.execution.is_late and self._loop.time() < self.caller.deadline_s

    def _should_give_up(self, state: CallState, action: RecoveryAction) -> bool:
        if isinstance(state, Compensated):
            # Undone, but not final: an attempt has reported since. If it brought a result, wait for the log's decision.
            return action is not RecoveryAction.KEEP
        outcome = self._state_cache.snapshot.attempts.outcome
        if isinstance(state, Escalated) and can_rerun_without_operator(self._call.options, outcome):
            # Say a lookup has since proved that the card was not charged. The call will then close by itself.
            # So will an idempotent call that is due for its undo. Wait for that, so that the tool can be called again.
            return False
        return action in _GIVE_UP_ACTIONS

    def _to_loop_time_s(self, at_ms: int | None) -> float:
        """Convert a log timestamp to event loop time, adding 1 ms so as not to wake early. None means never."""
        if at_ms is None:
            return math.inf
        return self._loop.time() + (at_ms - self._call.call_log.now_ms() + 1) / 1000

    async def _wait_for_change(self, state: CallState, until_s: float) -> CallState:
        """Wait for a change in the log, for a local attempt to end, or until `until_s`. Return the call's state."""
        decision = await self.caller.waiter.wait_for(self._subscription.next(), min(until_s, self.caller.deadline_s))
        return state if decision is None else await self._state_cache.apply_decision(state, decision)

    async def _load_inputs(self, state: CallState) -> RecoveryInputs:
        """Load the inputs for `rules.next_step`. Skip the log while the call is open and our attempt is running."""
        open_calls, call_id = self._services.open_calls, self.execution.call_id
        was_running = open_calls.is_tool_running(call_id)  # for any caller in this process
        if not (self._is_attempt_running and isinstance(state, Permit)):
            await self._state_cache.refresh()
        if was_running and not open_calls.is_tool_running(call_id):
            await self._state_cache.refresh()  # the attempt finished during the first read, which may thus be stale
        inputs = RecoveryInputs(
            self._state_cache.snapshot.attempts,
            self._call.call_log.now_ms(),
            has_result=self._state_cache.has_late_result or self.execution.phase is ExecutionPhase.SUCCEEDED,
            is_running_locally=open_calls.is_tool_running(call_id),
            caller_can_retry=self._can_start_another_attempt(state),
            opened_ms=self._opening_event.occurred_at_ms,
            has_attempted=self._latest_attempt is not None,  # by this caller
            backoff_until_ms=_NEVER_MS if self._is_waiting_for_thread else self._backoff_until_ms,
            has_started=self._state_cache.may_have_started,  # in any process
            next_lookup_ms=self._lookups.next_ms,
            last_lookup_ms=self._lookups.last_ms,
            last_empty_lookup_ms=self._lookups.last_empty_ms,
        )
        return add_restore(inputs, open_calls.calls.get(call_id))

    def _can_start_another_attempt(self, state: CallState) -> bool:
        attempts = self._state_cache.snapshot.attempts
        # Also False if the caller was cancelled, or if an error has ruled out retries.
        can_caller_wait = self.caller.can_wait_ms(attempts.retry_after_ms - self._call.call_log.now_ms())
        has_attempts_left = self._call.tool.has_attempt_after(attempts.started_count)
        is_parent_finished = self.execution.parent is not None and self.execution.parent.rejects_nested_calls
        may_have_lost_locks = isinstance(state, Escalated) and self._call.locks_resources
        return can_caller_wait and has_attempts_left and not is_parent_finished and not may_have_lost_locks

    async def _run_lookup(self) -> None:
        """Run the tool's `lookup` once, and report the result or definite failure that it finds."""
        lookup_delay_s = self.execution.deadline_s + self._call.tool.settle_ms / 1000 - self._loop.time()
        # Look up a running attempt only once its backend can no longer act: `settle_ms` after its deadline.
        if self._is_attempt_running and lookup_delay_s > 0:
            self._lookups.schedule_at(self._call.call_log.now_ms() + math.ceil(lookup_delay_s * 1000))
            return
        context = self._build_context(self._state_cache.snapshot.attempts.started_count)
        lookup_argument = build_lookup_argument(context, self._state_cache.before_state, self.caller.request)
        lookup = self._lookups.run(lookup_argument, context.attempt)
        match await self.caller.waiter.wait_for(lookup, self.caller.deadline_s):  # all else leaves the call in doubt
            case Found(result):
                self._state_cache.has_late_result = True
                await self._call.send_success(result, ResultSource.LOOKUP)
            case Refused(no_effect):
                await fail_without_effect(self._services, self._call, context, no_effect)

    async def _abort_if_running(self, state: CallState) -> RunOutcome:
        """Abort the call in the log, citing the latest attempt's error if there is one, and return its new state."""
        if not isinstance(state, Permit):
            return state
        call_log = self._call.call_log
        now_ms = call_log.connection.now_ms()
        is_rolled_back = self._state_cache.snapshot.attempts.outcome is AttemptOutcome.ROLLED_BACK
        attempt = self._latest_attempt
        if attempt is not None and attempt.error_reason and not is_rolled_back:
            # An UNKNOWN result aborts the call just as a Timeout does, so only the new state remains to be fetched.
            await self._call.send_unknown(attempt.error_reason)
            event = build_state_query(state.call_id, call_log.source, now_ms)
        else:
            cause = Cause.CANCELLED if is_rolled_back else Cause.DEADLINE
            # A call stays in its first epoch until it is aborted, so this cannot abort it twice.
            event = Timeout(new_id(), state.call_id, FIRST_EPOCH, state.incarnation, cause, call_log.source, now_ms)
        state = require_known(await self._subscription.submit(event, call_log.answer_timeout_ms))
        assert not isinstance(state, Permit), "an event of the live epoch has ended it"
        return state

    # ---- starting attempts -------------------------------------------------------------------------------------------

    @property
    def _is_attempt_running(self) -> bool:
        return self.execution.task is not None and not self.execution.task.done()

    @property
    def _is_waiting_for_thread(self) -> bool:
        return self._retry_slot is not None and not self._retry_slot.is_held

    async def _run_first_attempt(self, resources_to_lock: list[FreeResource], *, is_start_delayed: bool) -> None:
        attempt = FinishPolicy(self._services, self.caller, self._call, is_earlier_attempt_in_doubt=False)
        if not await attempt.confirm_first_attempt(is_start_delayed=is_start_delayed):
            self.execution.apply(ExecutionEvent.ABORTED)  # marks the tool as never started, so it needs no undo
            self.execution.waits_for_log_until_s = 0.0
            return
        build_context = partial(self._build_context, attempt_number=1)
        try:
            # This takes the locks, and returns the backend's old value, which a lookup or an undo may need.
            self._state_cache.before_state = await self.caller.prerequisites.prepare_first_attempt(
                self.execution, resources_to_lock, build_context
            )
        except NoEffect as not_started:
            await fail_without_effect(self._services, self._call, build_context(), not_started)
            return
        await self._run_attempt(attempt, attempt_number=1)

    async def _try_start_retry(self, *, is_earlier_attempt_in_doubt: bool) -> None:
        """Get a thread, claim the next attempt and start it, or return at the first step that cannot be taken now.

        After an early return the thread's slot is kept, until the next pass uses it or finds that no retry is due.
        """
        slot = self._retry_slot = self._retry_slot or self._services.request_slot(self.caller.request, is_retry=True)
        if slot is not None and not slot.is_held:
            slot.granted.add_done_callback(self.caller.waiter.wake)  # the next pass checks that a retry is still safe
            return
        attempt = FinishPolicy(
            self._services, self.caller, self._call, is_earlier_attempt_in_doubt=is_earlier_attempt_in_doubt
        )
        claimed = await attempt.claim_next_attempt(self._state_cache.snapshot)
        if attempt.is_retry_forbidden:
            self.caller.wants_retries = False
        if claimed is None:
            return
        previous_lease_end_ms = attempt_state.lease_end_ms(self._state_cache.snapshot.attempts)
        self._overlaps_other_attempt |= self._call.call_log.now_ms() < previous_lease_end_ms
        self._state_cache.snapshot = claimed  # which saves reading it back
        self.execution.apply(ExecutionEvent.PREPARED)  # marks the tool as running, if this is our first attempt
        self._retry_slot = None  # the attempt owns it from here on
        self._spawn(self._run_attempt(attempt, claimed.attempts.started_count), slot)

    def _release_retry_slot(self) -> None:
        if self._retry_slot is not None:
            self._retry_slot.release()
            self._retry_slot = None

    def _spawn(self, attempt: Coroutine[Any, Any, None], slot: ThreadSlot | None) -> None:
        """Give the attempt its own task, so that it can outlive the caller."""

        async def run_in_slot() -> None:
            try:
                await attempt
            finally:
                self.execution.release_slot()

        self.execution.assign_slot(slot)
        self.execution.task = self._services.spawn(attempt if slot is None else run_in_slot())
        self._services.open_calls.track_attempt(self.execution)

    async def _run_attempt(self, attempt: FinishPolicy, attempt_number: int) -> None:
        previous, self._latest_attempt = self._latest_attempt, attempt
        action = await attempt.run_after(previous, self._build_context(attempt_number), self._state_cache.before_state)
        self._lookups.schedule_at(self._call.call_log.now_ms())  # a search for a lost result is due at once
        self._backoff_until_ms = attempt.schedule.backoff_until_ms or 0
        # CONTINUE follows a success, or an error that a retry may overcome. All other actions rule out a retry.
        if action is not FailureAction.CONTINUE:
            self.caller.wants_retries = False
        # STOP_WAITING: the call is in doubt, and attempts have run out, or a retry was refused and there is no lookup.
        # But after our last attempt, one that another process started earlier may still succeed.
        awaits_other_attempt = self._overlaps_other_attempt and not self._call.tool.has_attempt_after(attempt_number)
        if action is FailureAction.STOP_WAITING and not awaits_other_attempt:
            self.caller.stop_waiting()

    def _build_context(self, attempt_number: int) -> ExecutionContext:
        """Build the argument for the tool. All attempts share one idempotency key."""
        event, ref = self._opening_event, self._call.ref
        return ExecutionContext(
            call_id=ref.call_id,
            tool=event.tool,
            arguments=event.arguments,
            token=FenceToken(ref.incarnation, FIRST_EPOCH),  # retries too: later epochs belong to the undo
            idempotency_key=event.idempotency_key or str(ref),
            execution_id=new_id(),
            deadline_s=self.execution.deadline_s,
            attempt=attempt_number,
            run=self.execution,
            tenant=self.execution.tenant,
        )


def _as_under_way(state: RunOutcome) -> RunOutcome:
    """The log shows an aborted call as being undone. Report it as in progress, since it may still be kept."""
    if isinstance(state, Compensating):
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)
    return state
