"""Gets a result for a failed or overdue call instead of undoing it (`in_doubt="finish"`), while its caller waits.

An idempotent `charge_card` raises ConnectionError, so the card may or may not be charged. The tool's `lookup` finds no
charge. After a backoff, attempt 2 resends the request with the same key, and the caller never sees the error.

1. `calls/lifecycle.py` calls `start_first_attempt` and `wait`, or `join` if another request has opened the call.
2. Once an attempt has failed or is overdue, `_run_loop` asks `rules.next_step` what is safe: `_wait_for_change`,
   `_run_lookup` or `_try_start_attempt`. A result goes to the log, and the log's decision on it ends the loop.
3. If time or options run out, `_fence_if_open` *fences* the call: it times it out in the log, so that its state is no
   longer `Running`. `Reconciler` then keeps, undoes or escalates it. Until it has, a new caller may still retry.

Several processes may run this loop for one call. They share a record of its attempts, the *ledger*, which they update
by compare-and-set. Each attempt holds an expiring *lease* there, which tells the others that it is running.

An attempt is overdue at `run.deadline_s`, and the caller waits for all its attempts until `_caller_deadline_s`. Times
in `_s` use the event loop's clock, and those in `_ms` the log's.
"""

import asyncio
import math
from collections.abc import Coroutine
from typing import Any

from epochfence.calls.call_states import CallState, is_settled, require_known
from epochfence.calls.finishing import attempt_state, rules
from epochfence.calls.finishing.attempt import RecoveryAttempt, fail_without_effect
from epochfence.calls.finishing.attempt_ledger import AttemptLedger, AttemptSnapshot, initial_attempts
from epochfence.calls.finishing.interruptible_wait import InterruptibleWait
from epochfence.calls.finishing.lease import AttemptLease
from epochfence.calls.finishing.opened_call import LookupRunner, OpenedCall
from epochfence.calls.finishing.rerun_rules import can_rerun_without_operator
from epochfence.calls.finishing.retry_rules import FailureAction
from epochfence.calls.finishing.rules import RecoveryAction, RecoveryInputs
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.request import Request, RunOutcome, Services
from epochfence.calls.resources import FreeResource
from epochfence.calls.run_state import (
    ExecutionContext,
    ExecutionEvent,
    ExecutionPhase,
    ToolExecution,
    build_lookup_effect,
)
from epochfence.clients.call_state import CallHistory
from epochfence.clients.function_runner import NoEffect
from epochfence.clients.outcomes import Committed, Compensated, Compensating, Escalated, Failed, Running, UnderWay
from epochfence.clients.planner_call import poll_decision
from epochfence.clients.round_trip import build_state_query, new_id
from epochfence.clients.token import FenceToken
from epochfence.log.committed_decision import CommittedDecision
from epochfence.protocol.conventions.attempts import AttemptOutcome
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import CLAIMS_LABEL
from epochfence.protocol.events import Timeout, ToolCall
from epochfence.protocol.vocabulary import Cause
from epochfence.stories.progress import is_cancellation
from epochfence.system.bulkhead import ThreadSlot

_GIVE_UP_OUTCOMES = {
    RecoveryAction.CLOSE_NO_EFFECT: AttemptOutcome.NO_EFFECT,
    RecoveryAction.UNDO: AttemptOutcome.UNKNOWN,
}
_RECONCILER_ACTIONS = (*_GIVE_UP_OUTCOMES, RecoveryAction.ESCALATE)
_FIRST_EPOCH = 1  # shared by all attempts, and ended by fencing
_NEVER_MS = 2**62


class RetryLoop:
    """One caller's loop. `tool_call` opened the call, `run` tracks our attempts, and `history` receives decisions."""

    def __init__(
        self,
        services: Services,
        request: Request,
        prerequisites: Prerequisites,
        tool_call: ToolCall,
        run: ToolExecution,
        history: CallHistory,
    ) -> None:
        ref = CallRef(run.call_id, run.incarnation)
        timeout_ms, _ = run.tool.timeouts_of(tool_call.timeout_ms)
        initial = initial_attempts(services.get_opened_ms(run.call_id), timeout_ms)
        ledger = AttemptLedger(services.call_log, ref, initial)
        call = OpenedCall(services.call_log, run.tool, ref, ledger, has_resources=CLAIMS_LABEL in tool_call.labels)
        self._services = services
        self._request = request
        self._prerequisites = prerequisites
        self._call = call
        self._tool_call = tool_call
        self.run = run
        self._history = history
        self._loop = asyncio.get_running_loop()
        self._base_deadline_s = self._loop.time() + call.tool.max_duration_ms / 1000
        self._lookups = LookupRunner(call.call_log, call.tool)

        # What is known of the call, from any process.
        self._snapshot = AttemptSnapshot(call.ledger.initial, entry_count=0)
        self._may_have_started = not call.has_resources  # a call that needs locks (resources) logs its start first
        self._before_state: bytes | None = None  # the old state, as read by the tool's `before` callback
        self._has_result = False
        self._is_cancelled = False

        # This caller's attempts.
        self._wants_retries = True
        self._latest_attempt: RecoveryAttempt | None = None
        self._retry_at_ms = 0
        self._overlaps_other_attempt = False
        self._retry_slot: ThreadSlot | None = None  # reserves one of the limited threads for a due retry
        self._waiter = InterruptibleWait(services, run)

    def start_first_attempt(self, resources_to_lock: list[FreeResource], *, is_delayed: bool) -> None:
        """Start the tool of a call that this caller opened. Opening implies a lease, unless the start `is_delayed`."""
        self._may_have_started = True
        slot = self._prerequisites.admission.hand_over_slot()
        self._spawn_attempt(self._run_first_attempt(resources_to_lock, is_delayed=is_delayed), slot)

    async def join(self) -> RunOutcome:
        """Wait for a call that another request opened.

        If the call is just a duplicate of an earlier one, close it here, in case its opener died before doing so.
        """
        self._prerequisites.admission.release_slot()
        self._wants_retries &= self._matches_logged_arguments
        refusal = await self._prerequisites.infer_opener_redirect(self.run.call_id)
        if refusal is not None:
            await fail_without_effect(self._services, self._call, self._build_running_call(attempt_number=1), refusal)
        call_log = self._call.call_log
        query = build_state_query(self.run.call_id, call_log.source, call_log.connection.now_ms())
        return await self.wait(require_known(await self._history.submit(query, call_log.answer_timeout_ms)))

    def stop_retrying(self) -> None:
        """Start no more attempts, because the caller was cancelled. The call itself continues."""
        self._wants_retries = False
        self.run.has_lost_caller = True

    def stop_waiting(self) -> None:
        """Stop waiting now, as if `max_timeout` had expired."""
        self._base_deadline_s = -math.inf
        self._waiter.wake()

    # ---- for a running `RecoveryAttempt` that wants to resend its request -------------------------------------------

    def can_wait_ms(self, delay_ms: int) -> bool:
        """Whether this caller would still start an attempt after this delay."""
        return self._wants_retries and (delay_ms <= 0 or self._loop.time() + delay_ms / 1000 < self._caller_deadline_s)

    async def wait_for_slot(self) -> bool:
        """Wait until the running attempt has a thread again. Return False if the caller times out first."""
        slot = self._services.request_slot(self._request, is_retry=True)
        self.run.assign_slot(slot)
        return slot is None or await slot.wait(max(self._caller_deadline_s - self._loop.time(), 0))

    async def can_retry_now(self) -> bool:
        is_cancelled = self._is_cancelled or self.run.cancel_task is not None
        has_run_or_parent_ended = self.run.rejects_nested_calls
        if not self._wants_retries or is_cancelled or has_run_or_parent_ended:
            return False
        return self._loop.time() < self._caller_deadline_s and await self._prerequisites.prepare_retry(self.run)

    # ---- the loop ----------------------------------------------------------------------------------------------------

    async def wait(self, state: CallState) -> RunOutcome:
        """Return the call's final outcome, or its current state once this caller can do nothing more."""
        try:
            return await self._run_loop(state)
        finally:
            self._release_retry_slot()

    async def _run_loop(self, state: CallState) -> RunOutcome:
        while True:
            state = await self._apply_pending_decisions(state)
            if not isinstance(state, Running) and _is_final(state):
                self._wants_retries = False
                self.run.has_final_outcome = True  # the caller has seen the final outcome
                return state
            if isinstance(state, Running) and self._is_attempt_on_time:
                state = await self._wait_for_change(state, self.run.deadline_s)
                continue
            inputs = await self._load_inputs(state)
            action, until_ms = rules.next_step(self._call.options, inputs)
            if action in _GIVE_UP_OUTCOMES and inputs.attempts.outcome is None:
                await self._forbid_new_attempts(inputs, _GIVE_UP_OUTCOMES[action])
                continue
            if action in _RECONCILER_ACTIONS and not self._will_escalation_clear(state):
                return await self._fence_if_open(state)
            if isinstance(state, Compensated) and action is not RecoveryAction.KEEP:
                return state  # already undone, and there is no late result to keep
            if self._loop.time() >= self._caller_deadline_s:
                return _as_under_way(await self._fence_if_open(state))
            state = await self._act_or_wait(state, action, until_ms)

    async def _forbid_new_attempts(self, inputs: RecoveryInputs, outcome: AttemptOutcome) -> None:
        """Write an outcome to the ledger before giving up, since another process may just be starting an attempt.

        Only one of the two writes succeeds, and the loop's next pass sees which.
        """
        await self._call.ledger.compare_and_set(self._snapshot, attempt_state.set_outcome(inputs.attempts, outcome))

    async def _act_or_wait(self, state: CallState, action: RecoveryAction, until_ms: int | None) -> CallState:
        if action is RecoveryAction.LOOKUP:
            await self._run_lookup()
            return state
        if self._is_waiting_for_thread:  # getting the thread ends this wait
            return await self._wait_for_change(state, self._to_loop_time_s(until_ms))
        # A RETRY follows an attempt that may have had an effect, and a RERUN one that had none.
        if action in (RecoveryAction.RETRY_IDEMPOTENT, RecoveryAction.RETRY_AFTER_NO_EFFECT):
            await self._try_start_attempt(is_retry=action is RecoveryAction.RETRY_IDEMPOTENT)
            return state
        self._release_retry_slot()  # no attempt is due, so leave the thread to other calls
        return await self._wait_for_change(state, self._to_loop_time_s(until_ms))

    # ---- call state --------------------------------------------------------------------------------------------------

    @property
    def _caller_deadline_s(self) -> float:
        return self._base_deadline_s + self.run.paused_s

    @property
    def _matches_logged_arguments(self) -> bool:
        """A caller with the same key but other arguments must not retry: the undo would not cover its effect."""
        target = self.run.tool.target  # maps arguments to a comparison key
        return target(self._request.arguments) == target(self._tool_call.arguments or b"")

    @property
    def _is_attempt_running(self) -> bool:
        return self.run.task is not None and not self.run.task.done()

    @property
    def _is_attempt_on_time(self) -> bool:
        return self._is_attempt_running and not self.run.is_late and self._loop.time() < self._caller_deadline_s

    def _will_escalation_clear(self, state: CallState) -> bool:
        """Whether `Reconciler` will close a call that went to an operator only because all processes were down."""
        outcome = self._snapshot.attempts.outcome
        return isinstance(state, Escalated) and can_rerun_without_operator(self._call.options, outcome)

    def _to_loop_time_s(self, at_ms: int | None) -> float:
        """Convert a log timestamp to event loop time, adding 1 ms so as not to wake early. None means never."""
        if at_ms is None:
            return math.inf
        return self._loop.time() + (at_ms - self._call.call_log.now_ms() + 1) / 1000

    async def _apply_pending_decisions(self, state: CallState) -> CallState:
        while (committed := poll_decision(self._history)) is not None:
            state = await self._apply_decision(state, committed)
        return state

    async def _wait_for_change(self, state: CallState, until_s: float) -> CallState:
        """Wait for a decision, for a local attempt to finish, or until `until_s`. Return the call's state."""
        committed = await self._waiter.wait_for(self._history.next(), min(until_s, self._caller_deadline_s))
        return state if committed is None else await self._apply_decision(state, committed)

    async def _apply_decision(self, state: CallState, committed: CommittedDecision) -> CallState:
        decision = committed.decision
        is_other_call_with_same_id = decision.incarnation != self._call.ref.incarnation
        if is_other_call_with_same_id or decision.is_question:  # a state query changes nothing
            return state
        self._is_cancelled |= is_cancellation(decision)
        # `evidence` is the payload of a result that reported an effect.
        self._has_result |= decision.dispatch is not None and decision.dispatch.evidence is not None
        return require_known(await self._history.resolve_state(committed))

    async def _load_inputs(self, state: CallState) -> RecoveryInputs:
        """Load the inputs for `rules.next_step`. Skip the log while the call is open and our attempt is running."""
        open_calls, call_id = self._services.open_calls, self.run.call_id
        was_running = open_calls.is_tool_running(call_id)
        if not (self._is_attempt_running and isinstance(state, Running)):
            await self._read_ledgers()
        if was_running and not open_calls.is_tool_running(call_id):
            # The attempt finished during the first read, which may therefore be stale.
            await self._read_ledgers()
        inputs = RecoveryInputs(
            self._snapshot.attempts,
            self._call.call_log.now_ms(),
            has_result=self._has_result or self.run.phase is ExecutionPhase.SUCCEEDED,
            is_running_locally=open_calls.is_tool_running(call_id),
            caller_can_retry=self._can_start_another_attempt(state),
            opened_ms=self._tool_call.occurred_at_ms,
            has_attempted=self._latest_attempt is not None,
            backoff_until_ms=_NEVER_MS if self._is_waiting_for_thread else self._retry_at_ms,
            has_started=self._may_have_started,
        )
        return self._lookups.with_lookup_times(inputs)

    def _can_start_another_attempt(self, state: CallState) -> bool:
        attempts = self._snapshot.attempts
        has_time_left = self.can_wait_ms(attempts.retry_after_ms - self._call.call_log.now_ms())
        has_attempts_left = self._call.tool.has_attempt_after(attempts.started_count)
        is_parent_finished = self.run.parent is not None and self.run.parent.rejects_nested_calls
        may_have_lost_locks = isinstance(state, Escalated) and self._call.has_resources
        return has_time_left and has_attempts_left and not is_parent_finished and not may_have_lost_locks

    async def _read_ledgers(self) -> None:
        """Refresh the call's start entry and attempt state. If it was cancelled, record that outcome first."""
        open_call = self._services.open_calls.calls.get(self.run.call_id)
        if self._is_cancelled or (open_call is not None and open_call.is_cancelled):
            await self._call.ledger.set_outcome(AttemptOutcome.ROLLED_BACK)
        if not self._may_have_started:
            start = await self._call.read_start_record()
            self._may_have_started = start is not None
            self._before_state = None if start is None else start.before
        self._snapshot = await self._call.ledger.read()

    # ---- actions -----------------------------------------------------------------------------------------------------

    async def _run_lookup(self) -> None:
        """Run the tool's `lookup` once, and report the result or definite failure that it finds."""
        lookup_delay_s = self.run.deadline_s + self._call.tool.settle_ms / 1000 - self._loop.time()
        # Look up a running attempt only once its backend can no longer act: `settle_ms` after its deadline.
        if self._is_attempt_running and lookup_delay_s > 0:
            self._lookups.schedule_at(self._call.call_log.now_ms() + math.ceil(lookup_delay_s * 1000))
            return
        running = self._build_running_call(self._snapshot.attempts.started_count)
        effect = build_lookup_effect(running, self._before_state, self._request.labels)
        try:
            result = await self._waiter.wait_for(self._lookups.run(effect, running.attempt), self._caller_deadline_s)
        except NoEffect as refusal:
            await fail_without_effect(self._services, self._call, running, refusal)
        except Exception:  # noqa: BLE001 - a failed lookup leaves the call in doubt
            return
        else:
            if result is not None:
                self._has_result = True
                await self._call.send_success(result, FinishedBy.LOOKUP)

    async def _try_start_attempt(self, *, is_retry: bool) -> None:
        """Acquire a thread and the lease, and start, unless a rollback or a conflicting later call prevents it."""
        slot = self._retry_slot = self._retry_slot or self._services.request_slot(self._request, is_retry=True)
        if slot is not None and not slot.is_held:
            slot.granted.add_done_callback(self._waiter.wake)  # the loop then checks whether a retry is still safe
            return
        if not await self._prerequisites.prepare_retry(self.run):
            self._wants_retries = False
            return
        acquired = await AttemptLease(self._call.call_log, self._call.ledger, self.run).acquire_next(self._snapshot)
        if acquired is not None:
            self._overlaps_other_attempt |= self._call.call_log.now_ms() < attempt_state.lease_end_ms(
                self._snapshot.attempts
            )
            self._snapshot = acquired
            self.run.apply(ExecutionEvent.PREPARED)
            self._retry_slot = None
            self._spawn_attempt(self._run_attempt(acquired.attempts.started_count, is_retry=is_retry), slot)

    @property
    def _is_waiting_for_thread(self) -> bool:
        return self._retry_slot is not None and not self._retry_slot.is_held

    def _release_retry_slot(self) -> None:
        if self._retry_slot is not None:
            self._retry_slot.release()
            self._retry_slot = None

    async def _fence_if_open(self, state: CallState) -> RunOutcome:
        """Fence the call, citing the latest attempt's error if there is one, and return its new state."""
        if not isinstance(state, Running):
            return state
        call_log = self._call.call_log
        now_ms = call_log.connection.now_ms()
        is_rolled_back = self._snapshot.attempts.outcome is AttemptOutcome.ROLLED_BACK
        if self._latest_attempt is not None and self._latest_attempt.error_reason and not is_rolled_back:
            # An UNKNOWN result fences the call just as a Timeout does, so only the new state remains to be fetched.
            await self._call.send_unknown(self._latest_attempt.error_reason)
            event = build_state_query(state.call_id, call_log.source, now_ms)
        else:
            cause = Cause.CANCELLED if is_rolled_back else Cause.DEADLINE
            event = Timeout(new_id(), state.call_id, _FIRST_EPOCH, state.incarnation, cause, call_log.source, now_ms)
        state = require_known(await self._history.submit(event, call_log.answer_timeout_ms))
        assert not isinstance(state, Running), "an event of the live epoch has ended it"
        return state

    # ---- attempts ----------------------------------------------------------------------------------------------------

    def _spawn_attempt(self, attempt: Coroutine[Any, Any, None], slot: ThreadSlot | None) -> None:
        async def run_in_slot() -> None:
            try:
                await attempt
            finally:
                self.run.release_slot()

        self.run.assign_slot(slot)
        self.run.task = self._services.spawn(attempt if slot is None else run_in_slot())
        self._services.open_calls.track_attempt(self.run)

    async def _run_first_attempt(self, resources_to_lock: list[FreeResource], *, is_delayed: bool) -> None:
        """Store the prerequisites, such as resource claims, and run the tool for the first time."""
        if is_delayed and not await AttemptLease(self._call.call_log, self._call.ledger, self.run).acquire_first():
            self.run.apply(ExecutionEvent.ABORTED)
            return
        try:
            self._before_state = await self._prerequisites.complete(self.run, resources_to_lock)
        except NoEffect as not_started:
            await fail_without_effect(
                self._services, self._call, self._build_running_call(attempt_number=1), not_started
            )
        else:
            await self._run_attempt(1, is_retry=False)

    async def _run_attempt(self, attempt_number: int, *, is_retry: bool) -> None:
        running = self._build_running_call(attempt_number)
        attempt = RecoveryAttempt(
            self._services,
            self._request,
            self._call,
            running,
            is_retry=is_retry,
            before=self._before_state,
            previous=self._latest_attempt,
        )
        self._latest_attempt = attempt
        action = await attempt.run(self)
        self._lookups.schedule_at(self._call.call_log.now_ms())
        self._retry_at_ms = attempt.backoff_until_ms
        if action is not FailureAction.CONTINUE:
            self._wants_retries = False
        # After our last attempt, one that another process started earlier may still succeed.
        awaits_other_attempt = self._overlaps_other_attempt and not self._call.tool.has_attempt_after(attempt_number)
        if action is FailureAction.STOP_WAITING and not awaits_other_attempt:
            self.stop_waiting()

    def _build_running_call(self, attempt_number: int) -> ExecutionContext:
        """Build the argument for the tool. All attempts share one idempotency key."""
        tool_call, ref = self._tool_call, self._call.ref
        key = tool_call.idempotency_key or str(ref)
        token = FenceToken(ref.incarnation, _FIRST_EPOCH)
        deadline_s = self.run.deadline_s
        return ExecutionContext(
            ref.call_id, tool_call.tool, tool_call.arguments, token, key, new_id(), deadline_s, attempt_number, self.run
        )


def _is_final(state: RunOutcome) -> bool:
    """Whether neither the tool nor its undo has work left, or the log has accepted a success or a failure."""
    return is_settled(state) or isinstance(state, Committed | Failed)


def _as_under_way(state: RunOutcome) -> RunOutcome:
    """Convert Compensating to UnderWay: the call is fenced, but it is being reconciled rather than undone."""
    if isinstance(state, Compensating):
        return UnderWay(state.call_id, state.incarnation, state.epoch, state.reason)
    return state
