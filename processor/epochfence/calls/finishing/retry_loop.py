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

from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.attempts.lookup import build_lookup_argument
from epochfence.calls.call_states import CallState, require_known
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.attempt_launcher import AttemptLauncher
from epochfence.calls.finishing.attempt_report import fail_without_effect
from epochfence.calls.finishing.call_observer import CallStateCache
from epochfence.calls.finishing.lookup_runner import LookupRunner
from epochfence.calls.finishing.opened_call import FIRST_EPOCH, OpenedCall
from epochfence.calls.finishing.rules import RecoveryAction, RecoveryInputs, can_rerun_without_operator
from epochfence.calls.finishing.waiting_caller import WaitingCaller
from epochfence.calls.locks.resources import FreeResource
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.recovery.restored_calls import add_restore
from epochfence.calls.request import Request, Services
from epochfence.calls.reruns.repetition_rules import RunOutcome, is_final
from epochfence.calls.run_state import ExecutionPhase, ToolExecution
from epochfence.clients.call_state import CallSubscription
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Compensated, Compensating, Escalated, Permit, UnderWay
from epochfence.clients.round_trip import build_state_query, new_id
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts
from epochfence.protocol.conventions.finishing import ResultSource
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import LOCK_COUNT_LABEL
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause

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
        self._lookups = LookupRunner(call.call_log, call.tool)
        self._state_cache = CallStateCache(call, subscription, services.open_calls)
        self.caller = WaitingCaller(services, request, prerequisites, execution, self._state_cache)
        self._launcher = AttemptLauncher(services, self.caller, call, opening_event, self._state_cache, self._lookups)
        self._wants_resend = False
        self.offers_resend = False
        """Whether the caller is to be told that a check is now conclusive, and that its next equal call will run."""

    def start_first_attempt(self, resources_to_lock: list[FreeResource], *, is_start_delayed: bool) -> None:
        """Start the tool. `is_start_delayed` means that the call may have opened well before now."""
        self._launcher.start_first_attempt(resources_to_lock, is_start_delayed=is_start_delayed)

    async def join(self) -> RunOutcome:
        """Wait for a call that another caller opened."""
        await self._launcher.join_existing_call()
        self._wants_resend = await self._may_get_resend_offer()
        call_log = self._call.call_log
        query = build_state_query(self.execution.call_id, call_log.source, call_log.connection.now_ms())
        return await self.wait(require_known(await self._subscription.submit(query, call_log.answer_timeout_ms)))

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
            self._launcher.release_retry_slot()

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
        if self._launcher.is_waiting_for_thread:
            # An earlier pass tried to retry, but all slots in the tool's thread pool were taken. Getting one wakes us.
            return await self._wait_for_change(state, self._to_loop_time_s(until_ms))
        if action in (RecoveryAction.RETRY_IDEMPOTENT, RecoveryAction.RETRY_AFTER_NO_EFFECT):
            await self._launcher.try_start_retry(is_earlier_attempt_in_doubt=action is RecoveryAction.RETRY_IDEMPOTENT)
            return state
        self._launcher.release_retry_slot()  # no attempt is due, so leave the thread to other calls
        return await self._wait_for_change(state, self._to_loop_time_s(until_ms))

    @property
    def _is_attempt_on_time(self) -> bool:
        is_running = self._launcher.is_attempt_running
        return is_running and not self.execution.is_late and self._loop.time() < self.caller.deadline_s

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
        if not (self._launcher.is_attempt_running and isinstance(state, Permit)):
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
            has_attempted=self._launcher.latest_attempt is not None,  # by this caller
            backoff_until_ms=_NEVER_MS if self._launcher.is_waiting_for_thread else self._launcher.backoff_until_ms,
            has_started=self._state_cache.may_have_started,  # in any process
        )
        return self._lookups.with_lookup_times(add_restore(inputs, open_calls.calls.get(call_id)))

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
        if self._launcher.is_attempt_running and lookup_delay_s > 0:
            self._lookups.schedule_at(self._call.call_log.now_ms() + math.ceil(lookup_delay_s * 1000))
            return
        context = self._launcher.build_context(self._state_cache.snapshot.attempts.started_count)
        lookup_argument = build_lookup_argument(context, self._state_cache.before_state, self.caller.request)
        try:
            result = await self.caller.waiter.wait_for(
                self._lookups.run(lookup_argument, context.attempt), self.caller.deadline_s
            )
        except NoEffect as no_effect:
            await fail_without_effect(self._services, self._call, context, no_effect)
        except Exception:  # noqa: BLE001 - a failed lookup leaves the call in doubt
            return
        else:
            if result is not None:
                self._state_cache.has_late_result = True
                await self._call.send_success(result, ResultSource.LOOKUP)

    async def _abort_if_running(self, state: CallState) -> RunOutcome:
        """Abort the call in the log, citing the latest attempt's error if there is one, and return its new state."""
        if not isinstance(state, Permit):
            return state
        call_log = self._call.call_log
        now_ms = call_log.connection.now_ms()
        is_rolled_back = self._state_cache.snapshot.attempts.outcome is AttemptOutcome.ROLLED_BACK
        attempt = self._launcher.latest_attempt
        if attempt is not None and attempt.reporter.error_reason and not is_rolled_back:
            # An UNKNOWN result aborts the call just as a Timeout does, so only the new state remains to be fetched.
            await self._call.send_unknown(attempt.reporter.error_reason)
            event = build_state_query(state.call_id, call_log.source, now_ms)
        else:
            cause = Cause.CANCELLED if is_rolled_back else Cause.DEADLINE
            # A call stays in its first epoch until it is aborted, so this cannot abort it twice.
            event = Timeout(new_id(), state.call_id, FIRST_EPOCH, state.incarnation, cause, call_log.source, now_ms)
        state = require_known(await self._subscription.submit(event, call_log.answer_timeout_ms))
        assert not isinstance(state, Permit), "an event of the live epoch has ended it"
        return state


def _as_under_way(state: RunOutcome) -> RunOutcome:
    """The log shows an aborted call as being undone. Report it as in progress, since it may still be kept."""
    if isinstance(state, Compensating):
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)
    return state
