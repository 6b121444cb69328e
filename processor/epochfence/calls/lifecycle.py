"""Take one request for a tool to its outcome, so that repeating the request does not repeat the effect.

Two replicas both request the booking `order-42`, and try to open the same call_id in the log. The log gives one of them
the *start right*, and that one runs the tool. The other *joins*: it waits for the same outcome. Suppose the booking
times out and is undone. A later request should book again, but the call_id is used up. So a call is a series of *runs*,
each with its own call_id, and a new run starts only if the earlier ones left no effect.

`runtime.py` creates a `Call` per request and awaits `Call.run`, whose first four steps are the sections of this file.
A *finishing* call (`in_doubt="finish"`) takes the same steps, but after a timeout it is completed instead of undone.

The states of a run in the log:

    Running -> Committed (succeeded), Failed (had no effect), or aborted, e.g. by a timeout
    aborted:         Compensating (being undone), Compensated (undone), Escalated (left to an operator),
                     or Kept (its effect was accepted after all)
    Cancelled:       stopped before it opened
"""

import asyncio
from collections.abc import Callable
from contextlib import aclosing, nullcontext
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from epochfence.calls import repetition_rules, undo_refusals, used_keys
from epochfence.calls.admission import EarlierCallWait
from epochfence.calls.advice.inputs import load_request_inputs
from epochfence.calls.advice.rules import AbortedState, AdviceInputs
from epochfence.calls.call_states import (
    CallState,
    OpenedState,
    has_no_effect,
    is_settled,
    parse_call_kind,
    require_known,
    to_call_ref,
)
from epochfence.calls.finishing.attempt_ledger import MAX_START_DELAY_MS, read_attempt_outcome
from epochfence.calls.finishing.opened_call import to_recovery_options
from epochfence.calls.finishing.rerun_rules import can_rerun
from epochfence.calls.finishing.retry_loop import RetryLoop
from epochfence.calls.identity import Identity
from epochfence.calls.key_conflicts import KeyConflict, KeyConflictError, find_conflict
from epochfence.calls.nested_calls import pause_deadlines
from epochfence.calls.opening_event import build_opening_event
from epochfence.calls.outcome_recorder import OutcomeRecorder
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.repetition_rules import TAKEN_BACK, CompletedRun, RunAction, RunOutcome
from epochfence.calls.request import CallResult, OuterCallEndedError, Request, Services
from epochfence.calls.resources import FreeResource
from epochfence.calls.rollback import TakenBackInPartError
from epochfence.calls.run_numbers import advance_newest_run, fetch_newest_run
from epochfence.calls.run_state import ExecutionPhase, Lineage, ToolExecution
from epochfence.calls.single_attempt import SingleAttempt
from epochfence.calls.step_progress import has_later_effect
from epochfence.clients.call_state import CallHistory
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Kept,
    Running,
)
from epochfence.clients.planner_call import CallDriver
from epochfence.clients.round_trip import CallConflictError
from epochfence.errors import UsageError
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.relations import TRANSACTION, to_undo_id
from epochfence.protocol.events import ToolCall

_MAX_RUNS = 1_000


class _OpenResponse(NamedTuple):
    state: CallState
    accepted_event: ToolCall | None = None
    """The event that this request sent to open the run. None if it sent none, or the id has a different one."""
    resources_to_lock: list[FreeResource] | None = None
    """The data to lock (possibly []) if this request has the start right. None if it does not."""
    is_delayed: bool = False
    """Whether the start right came so late that other replicas cannot infer the start time from the open time."""

    @property
    def has_start_right(self) -> bool:
        return self.resources_to_lock is not None

    @property
    def may_be_other_call(self) -> bool:
        return self.accepted_event is None


class Call:
    """The state of one request in progress. `on_open` is called each time `call_id` is set to an open call."""

    def __init__(self, services: Services, request: Request, on_open: Callable[["Call"], None]) -> None:
        self.request = request
        self._services = services
        self._call_log = services.call_log
        self._on_open = on_open
        self._admission = EarlierCallWait(services, request)
        self._prerequisites = Prerequisites(services, request, self._admission)
        """Lists the call under its conversation and parent before the tool starts, so that a rollback finds it."""
        self._wait_deadline_s = self._new_wait_deadline_s()

        # Set by the runtime or through `stop_waiting`, at any await, when the caller stops waiting.
        self.is_cancelled = False
        self.should_abort = False
        self._should_stop_waiting = False

        # Read from outside.
        self.call_id: str | None = None
        """The open run that this request is waiting on."""
        self.is_waiting = False
        """Whether the request is blocked on other calls. It has no open run then, so it is safe to cancel."""
        self.conflict: KeyConflict | None = None
        self.advice_inputs = AdviceInputs()
        """Details for the message that explains an aborted call."""

        # Which run is current. `_select_next_run` advances these.
        self._identity = request.identity
        """Supplies the call_ids: from a key, from the position in an agent's step, or at random. A key is either a
        *business key*, which names a tool's effect (`order-42`), or a transaction's key."""
        self._run_number = 0
        self._inherits_from: Lineage | None = None

        # Held until `_release_run`.
        self._subscription: CallHistory | None = None
        self._supervised_call_id: str | None = None
        self._retry_loop: RetryLoop | None = None
        """Set only for a finishing call."""

    def _new_wait_deadline_s(self) -> float:
        return asyncio.get_running_loop().time() + self._services.wait_timeout_ms / 1000

    async def run(self) -> CallResult:
        """Run or join the call. In the result, `run` is None if the outcome is another request's work.

        Raises BusyError, OuterCallEndedError, KeyConflictError, errors from `request.before` and the planner, and
        ClusterError if the log does not respond.
        """
        if (parent := self.request.parent) is not None:  # the tool or transaction that makes this call
            parent.has_nested_requests = True
        for _ in range(_MAX_RUNS):
            try:
                # 1. Wait for blocking calls, then open the run or find it in the log.
                response = await self._open_run()
                if self._identity.is_key and not response.has_start_right:
                    response = await self._check_key_conflict(response)

                # 2. Start the tool if this request has the start right. Otherwise join the run.
                runner = self._start_tool(response) if response.has_start_right else await self._join(response.state)

                # 3. Wait until the run commits or is aborted. Any undo happens in the background.
                call_result = await self._wait_for_outcome(response, runner)
            finally:
                self._release_run()

            # 4. If this request did not produce the outcome, either reuse it or move on to another run.
            if not await self._claim_own_outcome(response, call_result):
                completed = await self._load_completed_run(call_result.outcome)
                action = repetition_rules.choose_action(completed)
                if action is not RunAction.RETURN_OUTCOME and not self.is_cancelled:
                    await self._select_next_run(action, completed)
                    continue
                call_result = CallResult(await self._load_caller_outcome(completed), run=None)
                self._record_permanent_failure(completed)

            # 5. Record what the caller receives, so that later changes can be reported to its conversation.
            outcome, run = call_result
            if isinstance(outcome, AbortedState) and parse_call_kind(outcome.call_id) != TRANSACTION:
                self.advice_inputs = await load_request_inputs(self._services, self.request, outcome, run)
            if _should_record(outcome):
                await self._create_recorder().record(call_result)
            return call_result
        raise UsageError(f"{self.request.tool.name} was run {_MAX_RUNS:,} times for one call, without an effect")

    def is_same_call(self, other: "Call") -> bool:
        """Return whether both requests are known to share a call. An unkeyed step call has no id until it opens."""
        if other.conflict is not None and other._identity.refuses_conflicts:
            return False
        if self._identity.step and not self._identity.is_key:
            return self.call_id is not None and self.call_id == other.call_id
        return self._identity.base_id == other._identity.base_id

    def detach_finishing_call(self) -> None:
        """Let a finishing call continue without its cancelled caller. A later duplicate request gets its result."""
        if self._retry_loop is not None and self.call_id is not None:
            self._retry_loop.caller.stop_retrying()
            recorder = self._create_recorder()
            self._services.spawn(recorder.append(recorder.build_unreported_entry(self.call_id)))

    def _create_recorder(self) -> OutcomeRecorder:
        return OutcomeRecorder(self._services, self.request, self.advice_inputs, self.is_cancelled)

    def stop_waiting(self) -> None:
        """Make the request return now and leave its finishing call in progress, as at `max_timeout`."""
        self._should_stop_waiting = True
        if self._retry_loop is not None:
            self._retry_loop.caller.stop_waiting()

    # ---- 1. open the run ---------------------------------------------------------------------------------------------

    async def _open_run(self) -> _OpenResponse:
        """Find the current run in the log, or open it.

        A request may not open a run while earlier calls on the same data block it, or after its parent has ended. It
        may still reuse an existing run, so it looks for one before it waits or fails.

        Only run 0 chooses its id, trying candidates until one is unused or this call's. Later ids derive from it.
        """
        identity = self._identity
        is_first_run = self._run_number == 0
        self.conflict = None
        resources_to_lock = None  # stays None while earlier calls block this one
        while True:
            async with identity.choosing() if is_first_run else nullcontext():
                if is_first_run:
                    await identity.choose(self._call_log)
                call_id = identity.run_id(self._run_number)
                if resources_to_lock is None:
                    resources_to_lock = await self._admission.try_admit(call_id)
                has_parent_ended = self.request.parent is not None and self.request.parent.rejects_nested_calls
                self._stop_watching()
                if resources_to_lock is None or has_parent_ended:
                    response = await self._find_run(call_id)
                else:
                    response = await self._send_tool_call(call_id, resources_to_lock)
                if response is not None:
                    if is_first_run and not await self._try_adopt_id(response):
                        continue
                    return response
            # The run does not exist, and this request may not open it now.
            if has_parent_ended:
                raise OuterCallEndedError
            resources_to_lock = await self._wait_for_admission(call_id)

    async def _try_adopt_id(self, response: _OpenResponse) -> bool:
        """Keep the candidate call_id for good, unless a different call already has it."""
        if response.may_be_other_call and not await self._matches_request(response.state):
            return False
        self._identity.opened(self.request.tool.name, is_new=response.has_start_right)
        return True

    async def _find_run(self, call_id: str) -> _OpenResponse | None:
        state = await self._call_log.fetch_state(call_id, with_reason=True)
        return None if state is None else _OpenResponse(state)

    async def _send_tool_call(self, call_id: str, resources_to_lock: list[FreeResource]) -> _OpenResponse:
        if self.request.refresh_arguments is not None:  # recomputes them, now that nothing blocks the call
            self.request.arguments = await self.request.refresh_arguments()
        idempotency_key = None
        if self._run_number and self._prerequisites.has_business_key:
            idempotency_key = await used_keys.fetch_inherited_key(self._call_log, call_id)
        driver = self._services.create_driver(self._watch(call_id))
        # If `_check_key_conflict` may yet reject the request, this could list someone else's call in its conversation.
        if not self._identity.refuses_conflicts:
            self._prerequisites.start_registration(call_id)
        build_event = partial(build_opening_event, self._call_log, self.request, self._identity, self._run_number)
        event = build_event(self._inherits_from, idempotency_key)
        response = await self._compete_to_start(driver, event, resources_to_lock)
        if response.may_be_other_call and isinstance(response.state, Running) and not self._identity.is_key:
            # An identical request may have opened the run but never used the start right. Its event differs in the
            # random idempotency key, and only a matching event can win the start right. So resend with that key.
            stored_event = await self._call_log.fetch_tool_call(call_id, response.state.incarnation)
            if (stored_event.tool, stored_event.arguments) == (event.tool, event.arguments):
                event = build_event(self._inherits_from, stored_event.idempotency_key)
                return await self._compete_to_start(driver, event, resources_to_lock)
        return response

    async def _compete_to_start(
        self, driver: CallDriver, event: ToolCall, resources: list[FreeResource]
    ) -> _OpenResponse:
        loop = asyncio.get_running_loop()
        sent_s = loop.time()
        try:
            state = require_known(await driver.open(event, function=None, idempotent=False))
        except CallConflictError as error:
            if (existing_state := error.standing) is None:
                raise
            return _OpenResponse(require_known(existing_state))
        if not isinstance(state, Running) or not driver.has_started:
            return _OpenResponse(state, event)  # the run has ended, or this request did not win the start right
        is_delayed = not state.opened_here or (loop.time() - sent_s) * 1000 > MAX_START_DELAY_MS
        return _OpenResponse(state, event, resources, is_delayed)

    async def _check_key_conflict(self, response: _OpenResponse) -> _OpenResponse:
        """Set `conflict` if the key's existing run has other arguments: `order-42` booked seat 12, not seat 14."""
        if response.may_be_other_call:
            self.conflict = await find_conflict(self._call_log, self._identity, response.state)
        may_have_effect = not has_no_effect(response.state)
        if self._prerequisites.has_business_key and may_have_effect and not isinstance(response.state, Cancelled):
            await used_keys.warn_if_reused(self._call_log, to_call_ref(response.state))
        if not self._identity.refuses_conflicts:
            return response
        if self.conflict is None:
            await self._prerequisites.register_if_deferred(response.state.call_id)
            return response
        return await self._wait_until_key_is_free(response, self.conflict)

    async def _wait_until_key_is_free(self, response: _OpenResponse, conflict: KeyConflict) -> _OpenResponse:
        """Wait for the conflicting run and any undo to end. Raise KeyConflictError if an effect may be left."""
        self._release_run()
        if self.is_cancelled:
            raise asyncio.CancelledError
        state = await self._wait_for_state(response.state.call_id, _is_settled_or_escalated)
        _, undo = await self._call_log.fetch_with_undo(state)  # a success is rolled back by a separate undo call
        final_state = state if undo is None else await self._wait_for_state(undo.call_id, _is_settled_or_escalated)
        if state is None or not has_no_effect(final_state):
            conflict.log_warning(self.request.tool.name)
            raise KeyConflictError(conflict, state or response.state, is_rolled_back=undo is not None)
        self.conflict = None
        return _OpenResponse(state)

    async def _matches_request(self, state: CallState) -> bool:
        if not isinstance(state, Cancelled) and not self._identity.is_key:
            call = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
            if (call.tool, call.arguments) == (self.request.tool.name, self.request.arguments):
                return True
        return await self._identity.is_ours(self._call_log, state)

    async def _wait_for_admission(self, call_id: str) -> list[FreeResource] | None:
        """Wait for blocking calls and return the free resources, or None if admission must be checked again.

        A model may repeat a finishing call under a new id. Such a duplicate will get the original's result and start no
        tool, so it does not wait.
        """
        await self._prerequisites.check_for_duplicate(call_id)
        if self._prerequisites.duplicate_id is not None:
            self._admission.release()
            return []
        await self._prerequisites.record_waiting()
        if self.is_cancelled:
            raise asyncio.CancelledError
        self.is_waiting = True
        try:
            return await self._admission.wait_to_admit(call_id, self._wait_deadline_s)
        finally:
            self.is_waiting = False

    # ---- 2. start the tool, or join the run --------------------------------------------------------------------------

    def _start_tool(self, response: _OpenResponse) -> SingleAttempt | RetryLoop:
        """Start the first attempt in its own task. Do not await between getting the start right and this call."""
        permit, event, resources_to_lock, is_delayed = response
        assert isinstance(permit, Running), "only an open call starts"
        assert event is not None
        assert resources_to_lock is not None
        runner = self._create_runner(permit, event)
        if self.request.parent is not None:
            self.request.parent.nested_call_ids.append(permit.call_id)
        runner.start_first_attempt(resources_to_lock, is_delayed=is_delayed)
        return runner

    async def _join(self, state: CallState) -> SingleAttempt | RetryLoop | None:
        """Return a runner that waits on a run started by another request, or None if the outcome is already known.

        The stored labels determine whether it is a finishing call, since the tool's options may have changed.
        """
        self._stop_watching()
        self._admission.release()
        if isinstance(state, Cancelled | Committed | Failed) or is_settled(state):
            return None
        event = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
        if not isinstance(state, Running) and not uses_forward_recovery(event.labels):
            return None
        self._watch(state.call_id, supervise=uses_forward_recovery(event.labels))
        return self._create_runner(state, event)

    def _create_runner(self, state: OpenedState, event: ToolCall) -> SingleAttempt | RetryLoop:
        assert self._subscription is not None, "the run is watched"
        request = self.request
        run = ToolExecution(request.tool, state.call_id, request.parent, self._services.record_heartbeat)
        run.mark_opened(state.incarnation, self._inherits_from)
        run.resources = frozenset(request.resources)
        run.is_rerun = run.lineage.call_id != self._identity.base_id
        if uses_forward_recovery(event.labels):
            self._retry_loop = RetryLoop(self._services, request, self._prerequisites, event, run, self._subscription)
            return self._retry_loop
        assert isinstance(state, Running), "only a finishing call is joined after it was fenced"
        return SingleAttempt(self._services, request, self._prerequisites, event, run, self._subscription, state)

    # ---- 3. wait for the outcome -------------------------------------------------------------------------------------

    async def _wait_for_outcome(self, response: _OpenResponse, runner: SingleAttempt | RetryLoop | None) -> CallResult:
        """Wait for the outcome and record it on the parent call, unless a late result could still change it."""
        state = response.state
        if runner is not None:
            self.call_id = state.call_id
            self._on_open(self)
            if self._should_stop_waiting:
                self.stop_waiting()
            state = await (runner.wait(state) if response.has_start_right else runner.join())
            self._cache_success(state)
        assert not isinstance(state, Running), "an open run is waited for"
        self._release_run()
        if runner is not None and self._prerequisites.has_business_key and isinstance(state, Failed):
            await used_keys.record_no_effect(self._call_log, to_call_ref(state))
        state = await self._block_parent_until_undone(state)
        recovers_forward = isinstance(runner, RetryLoop)
        if recovers_forward:
            # Time spent finishing the call does not count against the timeout for waiting on other calls.
            self._wait_deadline_s = self._new_wait_deadline_s()
        if self.request.parent is not None and (not recovers_forward or repetition_rules.is_final(state)):
            await self._services.rollback.record_nested_outcome(self.request.parent, self.request.tool.name, state)
        if self._prerequisites.error is not None:  # it kept the tool from starting, in the runner's task
            raise self._prerequisites.error
        has_own_attempt = response.has_start_right or (isinstance(runner, SingleAttempt) and runner.has_run_tool)
        return CallResult(state, runner.execution if runner is not None and has_own_attempt else None)

    async def _block_parent_until_undone(self, outcome: RunOutcome) -> RunOutcome:
        """If this aborted call shares a resource with a parent, wait for its final undo. Return the latest outcome.

        Otherwise the parent's tool could resume and make a write that the undo then erases.
        """
        request = self.request
        if request.parent is None or request.tool.undo is None or not isinstance(outcome, Compensating):
            return outcome
        conflicting_parents = [run for run in request.parent.chain if not run.resources.isdisjoint(request.resources)]
        if not conflicting_parents or self.is_cancelled:
            return outcome
        states = self._call_log.watch_states(outcome.call_id, self._new_wait_deadline_s(), with_reason=True)
        with pause_deadlines(request.parent):
            async with aclosing(states):
                async for state in states:
                    if state is not None and not isinstance(state, Running) and _is_settled_or_escalated(state):
                        return state
        return outcome

    def _cache_success(self, outcome: RunOutcome) -> None:
        """Save a state query for the next duplicate call, or the next call on the resource."""
        if not isinstance(outcome, Committed):
            return
        if self.request.resources:
            self._services.resources.record_success(outcome)
        if self._retry_loop is not None and self.request.conversation is not None:
            self._services.duplicate_calls.record_success(self.request.conversation, outcome)

    def _watch(self, call_id: str, *, supervise: bool = True) -> CallHistory:
        """Subscribe to a run's changes. With `supervise`, this process's crash recovery leaves it to this request."""
        if supervise:
            self._services.open_calls.follow(call_id)
            self._supervised_call_id = call_id
        self._subscription = CallHistory(self._call_log.connection, call_id)
        return self._subscription

    def _stop_watching(self) -> None:
        if self._subscription is not None:
            self._subscription.close()
        if self._supervised_call_id is not None:
            self._services.open_calls.unfollow(self._supervised_call_id)
        self._subscription = None
        self._supervised_call_id = None

    def _release_run(self) -> None:
        self._admission.release()
        self._stop_watching()
        self._retry_loop = None
        self.call_id = None

    # ---- 4. reuse the outcome, or move to another run ----------------------------------------------------------------

    async def _claim_own_outcome(self, response: _OpenResponse, call_result: CallResult) -> bool:
        """Return whether this request produced the outcome and can return it unchanged."""
        outcome, run = call_result
        has_started = run is not None and run.phase is not ExecutionPhase.NOT_STARTED
        if run is None or not repetition_rules.is_own_outcome(outcome, has_started=has_started):
            return False
        if not isinstance(outcome, Committed):
            may_rerun = self._identity.is_key or self.request.tool.recovers_forward
            self._record_permanent_failure(CompletedRun(outcome, may_rerun=may_rerun))
            return True
        is_opener = response.has_start_right and not response.is_delayed  # a late start may be of another's run
        if is_opener or not self._identity.is_key:
            return True
        return await self._try_acquire_hold(outcome)

    async def _try_acquire_hold(self, success: Committed) -> bool:
        """Register as a user of a keyed success. Return False if its rollback has already started.

        All requests with a key share its success, so one caller's rollback must not undo what another relies on. Each
        therefore has a *hold*, as in reference counting. The request that opened the run has one from the start.
        """
        return await self._services.rollback.acquire_hold(success, self.request.conversation, self.request.parent)

    def _record_permanent_failure(self, completed: CompletedRun) -> None:
        """Flag this call on its parent if every retry of the parent's tool would get the same failure."""
        if self.request.parent is not None and repetition_rules.is_permanent_failure(completed):
            self.request.parent.failed_nested_ids.add(completed.outcome.call_id)

    async def _load_completed_run(self, outcome: RunOutcome) -> CompletedRun:
        """Load the inputs that `repetition_rules.choose_action` asks for, until it can decide."""
        completed = await self._inspect_outcome(outcome)
        while True:
            action = repetition_rules.choose_action(completed)
            if action is RunAction.WAIT_FOR_UNDO:
                completed = await self._wait_for_undo(completed)
            elif action is RunAction.CHECK_STEP:
                completed = replace(completed, has_step_advanced=await self._has_step_advanced(completed.outcome))
            else:
                return completed

    async def _inspect_outcome(self, outcome: RunOutcome) -> CompletedRun:
        """Return the initial rule inputs: the run's undo, if any, and whether the call may run again after one."""
        is_key = self._identity.is_key
        if isinstance(outcome, Committed):
            if is_key:
                await self._hold_or_wait_for_undo_call(outcome)
            current_state, undo = await self._call_log.fetch_with_undo(outcome)
            return CompletedRun(outcome, undo, is_expired=current_state is None, may_rerun=is_key)
        if is_key or isinstance(outcome, Failed | Cancelled) or not self.request.tool.recovers_forward:
            return CompletedRun(outcome, may_rerun=is_key)
        attempt_outcome = await read_attempt_outcome(self._call_log, to_call_ref(outcome))
        return CompletedRun(outcome, may_rerun=can_rerun(to_recovery_options(self.request.tool), attempt_outcome))

    async def _hold_or_wait_for_undo_call(self, success: Committed) -> None:
        """Acquire a hold, or else wait for the rollback's undo call to open.

        Raise TakenBackInPartError if none opens, because the result can then be neither reused nor produced again.
        """
        if await self._try_acquire_hold(success):
            return
        if await self._call_log.fetch_with_undo(success) != (success, None):
            return  # the undo call exists already, or the call has expired
        if self.request.tool.undo is None:
            raise TakenBackInPartError(success.call_id, has_undo=False)
        undo = await self._wait_for_state(to_undo_id(success.call_id), _is_opened)
        if not _is_opened(undo):
            raise TakenBackInPartError(success.call_id, has_undo=True)

    async def _wait_for_undo(self, completed: CompletedRun) -> CompletedRun:
        state = await self._wait_for_state(completed.effective_state.call_id, _is_settled_or_escalated)
        # A finishing call can still succeed through a late result.
        if isinstance(state, Committed):
            return await self._inspect_outcome(state)
        if completed.undo is not None and not isinstance(state, Cancelled):
            return replace(completed, undo=state or completed.undo, has_waited_for_undo=True)
        assert not isinstance(state, Running), "an aborted call cannot be open"
        return replace(completed, outcome=state or completed.outcome, has_waited_for_undo=True)

    async def _wait_for_state(self, call_id: str, predicate: Callable[[CallState | None], bool]) -> CallState | None:
        """Return the first state that satisfies `predicate`, or the last state seen before the wait deadline."""
        await self._prerequisites.record_waiting()
        state = None
        self.is_waiting = True
        try:
            states = self._call_log.watch_states(call_id, self._wait_deadline_s, with_reason=True)
            async with aclosing(states):
                async for state in states:
                    if predicate(state):
                        break
        finally:
            self.is_waiting = False
        return state

    async def _has_step_advanced(self, outcome: RunOutcome) -> bool:
        """Return whether the agent's step reacted to this failure with another effect, instead of another run.

        If hotel A failed and the step booked hotel B, a replay of the step must not book A too.
        """
        if isinstance(outcome, Cancelled):
            return False
        if not await has_later_effect(self._call_log, outcome, self._identity, self.request.conversation):
            return False
        return await self._call_log.fetch_state(self._identity.run_id(self._run_number + 1)) is None

    async def _load_caller_outcome(self, completed: CompletedRun) -> RunOutcome:
        state = completed.effective_state
        is_undo_refused = False
        if isinstance(state, Compensated) and state.unsettled:  # a result arrived after the undo
            is_undo_refused = await undo_refusals.fetch_reason(self._call_log, state) is not None
        return repetition_rules.to_caller_outcome(completed, is_undo_refused=is_undo_refused)

    async def _select_next_run(self, action: RunAction, completed: CompletedRun) -> None:
        """Move to the call that this one duplicates, or to the next run. REOPEN_RUN reuses an expired run's id."""
        outcome = completed.outcome
        reason = parse_no_effect_reason(outcome.payload) if isinstance(outcome, Failed) else None
        if action is RunAction.FOLLOW_DUPLICATE and reason is not None:
            original_call_id = reason.text
            self._identity = Identity(original_call_id, is_same=lambda _: True)
            self._run_number = 0
        elif action is RunAction.NEXT_RUN:
            await self._forward_idempotency_key(outcome)
            self._run_number += 1
        # An expired run looks unused, so a key's newest run number is stored separately. Skip ahead to it.
        self._run_number = max(self._run_number, self._prerequisites.newest_run)
        if self._identity.is_key and self._run_number:
            self._run_number = await advance_newest_run(self._call_log, self._identity.base_id, self._run_number)
        self._pass_on_nested_calls(action, outcome, None if reason is None else reason.kind)
        is_undone = reason is None and has_no_effect(completed.effective_state)
        self._prerequisites.reset_for_run(self._identity, self._run_number, outcome.call_id if is_undone else None)

    def _pass_on_nested_calls(self, action: RunAction, outcome: RunOutcome, failure_kind: NoEffectKind | None) -> None:
        """If a tool stopped to ask for input, the next run to start it inherits its calls instead of repeating them."""
        if failure_kind is NoEffectKind.INPUT_REQUIRED and isinstance(outcome, Failed):
            self._inherits_from = self._inherits_from or Lineage(outcome.call_id, outcome.incarnation)
        elif action is not RunAction.REOPEN_RUN and failure_kind is not NoEffectKind.NOT_STARTED:
            self._inherits_from = None

    async def _forward_idempotency_key(self, outcome: RunOutcome) -> None:
        """Let the next run reuse a failed run's idempotency key, if an expired call may have an effect under it.

        The backend can then still deduplicate. Only the newest run does this: older ones were undone or have done it.
        """
        if not isinstance(outcome, Failed) or not self._prerequisites.has_business_key:
            return
        if await fetch_newest_run(self._call_log, self._identity.base_id) <= self._run_number:
            next_id = self._identity.run_id(self._run_number + 1)
            await used_keys.forward_idempotency_key(self._call_log, to_call_ref(outcome), next_id)


def _should_record(outcome: RunOutcome) -> bool:
    if isinstance(outcome, Cancelled) or parse_call_kind(outcome.call_id) == TRANSACTION:
        return False
    is_rolled_back = not isinstance(outcome, Committed | Failed) and outcome.reason == TAKEN_BACK
    return not is_rolled_back  # a rollback writes its own conversation entry


def _is_opened(state: CallState | None) -> bool:
    return state is not None and not isinstance(state, Cancelled)


def _is_settled_or_escalated(state: CallState | None) -> bool:
    """Settled means that neither the tool nor its undo has work left."""
    return is_settled(state) or isinstance(state, Escalated | Kept)
