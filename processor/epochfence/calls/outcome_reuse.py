"""Decide whether a request returns the outcome that it found in the log, or runs the tool again.

A booking with the deduplication key `order-42` is requested a second time. What happens depends on the first run:

    it succeeded         return its result
    it is being undone   wait for the undo, and decide again
    it left no effect    advance to the next run, which has a new call_id
    it was escalated     return that outcome, since only an operator can tell whether the booking exists

`choose_action` has the exact rules. This module loads their inputs from the log.

Requests with the same key share one success, and one caller's rollback must not undo what another relies on. So each
acquires a *hold* on the success before returning it, as in reference counting.
"""

from dataclasses import replace

from epochfence.calls import repetition_rules, undo_refusals
from epochfence.calls.call_states import CallState, to_call_ref
from epochfence.calls.finishing.attempt_ledger import read_attempt_outcome
from epochfence.calls.finishing.opened_call import to_recovery_options
from epochfence.calls.finishing.rules import can_rerun
from epochfence.calls.repetition_rules import CompletedRun, RunAction, RunOutcome
from epochfence.calls.request import CallResult, Request, Services
from epochfence.calls.rollback import TakenBackInPartError
from epochfence.calls.run_opener import OpenResponse, RequestWait
from epochfence.calls.run_sequence import RunSequence
from epochfence.calls.run_state import ExecutionPhase
from epochfence.calls.step_progress import has_later_effect
from epochfence.clients.outcomes import Cancelled, Committed, Compensated, Failed, Running
from epochfence.protocol.conventions.relations import to_undo_id


class OutcomeReuse:
    def __init__(self, services: Services, request: Request, runs: RunSequence, wait: RequestWait) -> None:
        self._services = services
        self._call_log = services.call_log
        self._request = request
        self._parent = request.outer
        self._uses_forward_recovery = request.tool.finishes
        self._runs = runs
        self._wait = wait

    async def try_accept_own_outcome(self, response: OpenResponse, call_result: CallResult) -> bool:
        """Return whether this request produced the outcome and can return it unchanged."""
        outcome, execution = call_result
        has_started = execution is not None and execution.phase is not ExecutionPhase.NOT_STARTED
        if execution is None or not repetition_rules.is_own_outcome(outcome, has_started=has_started):
            return False
        if not isinstance(outcome, Committed):
            may_rerun = self._runs.identity.is_key or self._uses_forward_recovery
            self._record_permanent_failure(CompletedRun(outcome, may_rerun=may_rerun))
            return True
        # The request that opened the run has a hold already. A delayed start can mean that another request opened it,
        # but never started the tool.
        is_known_opener = response.may_start_tool and not response.is_start_delayed
        if is_known_opener or not self._runs.identity.is_key:
            return True
        return await self._try_acquire_hold(outcome)

    async def reuse_or_advance_to_next_run(self, outcome: RunOutcome) -> RunOutcome | None:
        """Return what the caller gets for another request's outcome, or None if a run must be opened instead."""
        completed = await self._load_completed_run(outcome)
        action = repetition_rules.choose_action(completed)
        if action is not RunAction.RETURN_OUTCOME and not self._wait.is_cancelled:
            await self._runs.advance(action, completed)
            return None
        caller_outcome = await self._load_caller_outcome(completed)
        self._record_permanent_failure(completed)
        return caller_outcome

    async def _load_completed_run(self, outcome: RunOutcome) -> CompletedRun:
        """Load the inputs that `repetition_rules.choose_action` asks for, until it can decide."""
        completed = await self._inspect_outcome(outcome)
        while True:
            action = repetition_rules.choose_action(completed)
            if action is RunAction.WAIT_FOR_UNDO:
                completed = await self._wait_for_undo(completed)
            elif action is RunAction.CHECK_STEP:
                completed = replace(completed, has_step_advanced=await self._has_agent_moved_on(completed.outcome))
            else:
                return completed

    async def _inspect_outcome(self, outcome: RunOutcome) -> CompletedRun:
        """Return the initial rule inputs: the run's undo, if any, and whether the call may run again after one."""
        has_key = self._runs.identity.is_key
        if isinstance(outcome, Committed):
            if has_key:
                await self._hold_or_wait_for_undo_call(outcome)
            current_state, undo = await self._call_log.fetch_with_undo(outcome)
            return CompletedRun(outcome, undo, is_expired=current_state is None, may_rerun=has_key)
        if has_key or isinstance(outcome, Failed | Cancelled) or not self._uses_forward_recovery:
            return CompletedRun(outcome, may_rerun=has_key)
        # Forward recovery retries a timed-out call. How those attempts ended decides whether it may run again.
        attempt_outcome = await read_attempt_outcome(self._call_log, to_call_ref(outcome))
        return CompletedRun(outcome, may_rerun=can_rerun(to_recovery_options(self._request.tool), attempt_outcome))

    async def _hold_or_wait_for_undo_call(self, success: Committed) -> None:
        """Acquire a hold, or else wait for the rollback's undo call to open.

        If none opens, raise: the call is partly rolled back, so its result can be neither reused nor produced again.
        """
        if await self._try_acquire_hold(success):
            return
        if await self._call_log.fetch_with_undo(success) != (success, None):
            return  # the undo call exists already, or the call has expired
        if self._request.tool.undo is None:
            raise TakenBackInPartError(success.call_id, has_undo=False)
        undo = await self._wait.wait_for_state(to_undo_id(success.call_id), _is_opened)
        if not _is_opened(undo):
            raise TakenBackInPartError(success.call_id, has_undo=True)

    async def _wait_for_undo(self, completed: CompletedRun) -> CompletedRun:
        state = await self._wait.wait_until_settled_or_escalated(completed.effective_state.call_id)
        # With forward recovery, a late result turns a timed-out call into a success.
        if isinstance(state, Committed):
            return await self._inspect_outcome(state)
        if completed.undo is not None and not isinstance(state, Cancelled):
            return replace(completed, undo=state or completed.undo, has_waited_for_undo=True)
        assert not isinstance(state, Running), "an aborted call cannot be open"
        return replace(completed, outcome=state or completed.outcome, has_waited_for_undo=True)

    async def _has_agent_moved_on(self, outcome: RunOutcome) -> bool:
        """Return whether the agent reacted to this failure with a different call that had an effect.

        If hotel A failed and the agent booked hotel B, a replay after a crash must not book A too.
        """
        if isinstance(outcome, Cancelled):
            return False
        if not await has_later_effect(self._call_log, outcome, self._runs.identity, self._request.conversation):
            return False
        # If the call was already made again, this failure is not its last outcome, so the replay must go on.
        next_run_id = self._runs.identity.run_id(self._runs.number + 1)
        return await self._call_log.fetch_state(next_run_id) is None

    async def _load_caller_outcome(self, completed: CompletedRun) -> RunOutcome:
        state = completed.effective_state
        is_undo_refused = False
        if isinstance(state, Compensated) and state.unsettled:  # a result arrived after the undo
            is_undo_refused = await undo_refusals.fetch_reason(self._call_log, state) is not None
        return repetition_rules.to_caller_outcome(completed, is_undo_refused=is_undo_refused)

    async def _try_acquire_hold(self, success: Committed) -> bool:
        """Return False if the rollback of the success has already started."""
        return await self._services.rollback.acquire_hold(success, self._request.conversation, self._parent)

    def _record_permanent_failure(self, completed: CompletedRun) -> None:
        """Flag this call on its parent if every retry of the parent's tool would get the same failure."""
        if self._parent is not None and repetition_rules.is_permanent_failure(completed):
            self._parent.failed_nested_ids.add(completed.outcome.call_id)


def _is_opened(state: CallState | None) -> bool:
    return state is not None and not isinstance(state, Cancelled)
