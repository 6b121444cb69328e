"""Take one request for a tool to its outcome, so that repeating the request does not repeat the effect.

Two replicas both request the booking `order-42`, and try to open the same call_id in the log. The log gives one of them
the *start right*, and that one executes the tool. The other joins it, and waits for the same outcome. Suppose the
booking times out and is undone. A later request should book again, but the call_id is used up. So a call is a series of
*runs*, each with its own call_id, and a new run starts only if the earlier ones left no effect.

Each request has a `Call`. The five steps of `Call.execute` are the sections of this file. A tool that `finishes` uses
*forward recovery*: it takes the same steps, but after a timeout it is completed instead of undone.

The states of a run in the log:

    Running -> Committed (succeeded), Failed (had no effect), or aborted, e.g. by a timeout
    aborted:   Compensating (being undone), Compensated (undone), Escalated (left to an operator),
               or Kept (its effect was accepted after all)
    Cancelled: stopped before it opened

`identity.is_key` means that a key names the call: either a *business key*, like `order-42`, or a transaction's key.
A key asks for the effect to exist once. All requests with it share one success, and one caller's rollback must not undo
what another relies on. Each therefore acquires a *hold* on the success, as in reference counting.
"""

from collections.abc import Callable
from dataclasses import replace

from epochfence.calls import repetition_rules, undo_refusals, used_keys
from epochfence.calls.admission import Admission
from epochfence.calls.advice.inputs import load_request_inputs
from epochfence.calls.advice.rules import AbortedState, AdviceInputs
from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, is_settled, parse_call_kind, to_call_ref
from epochfence.calls.finishing.attempt_ledger import read_attempt_outcome
from epochfence.calls.finishing.opened_call import to_recovery_options
from epochfence.calls.finishing.retry_loop import RetryLoop
from epochfence.calls.finishing.rules import can_rerun
from epochfence.calls.key_conflicts import KeyConflict, KeyConflictError, find_conflict
from epochfence.calls.nested_calls import wait_for_nested_undo
from epochfence.calls.outcome_recorder import OutcomeRecorder
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.registration import Registration
from epochfence.calls.repetition_rules import TAKEN_BACK, CompletedRun, RunAction, RunOutcome
from epochfence.calls.request import CallResult, Request, Services
from epochfence.calls.rollback import TakenBackInPartError
from epochfence.calls.rollback.pointers import record_nested_outcome
from epochfence.calls.run_opener import OpenResponse, RequestWait, RunOpener, is_settled_or_escalated
from epochfence.calls.run_sequence import RunSequence
from epochfence.calls.run_state import ExecutionPhase, ToolExecution
from epochfence.calls.single_attempt import SingleAttempt
from epochfence.calls.step_progress import has_later_effect
from epochfence.clients.outcomes import Cancelled, Committed, Compensated, Failed, Running
from epochfence.errors import UsageError
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.relations import TRANSACTION, to_undo_id
from epochfence.protocol.events import ToolCall

_MAX_RUNS = 1_000

_Runner = SingleAttempt | RetryLoop
"""Executes the tool and waits for the outcome. `RetryLoop` is for forward recovery."""


class Call:
    """One caller's side of a tool call. `on_open` is invoked each time `call_id` is set."""

    def __init__(self, services: Services, request: Request, on_open: Callable[["Call"], None]) -> None:
        self.request = request
        self._services = services
        self._call_log = services.call_log
        self._on_open = on_open

        self._runs = runs = RunSequence(services.call_log, request.identity)  # tracks the current run
        self._admission = admission = Admission(services, request)  # waits for conflicting calls and a thread
        self._registration = registration = Registration(services, request, runs)  # lets rollbacks find the call
        self._wait = wait = RequestWait(services, registration)  # the timeout and cancellation of waits
        self._opener = RunOpener(services, request, runs, admission, registration, wait)
        self._prerequisites = Prerequisites(services, request, runs, admission, registration)  # writes before a start

        self.call_id: str | None = None
        """The open run that the caller is waiting on."""
        self.conflict: KeyConflict | None = None
        """Set if an earlier call has the same key but other arguments."""
        self.should_abort = False
        """Set by the runtime if the caller has left, and the effect is no longer wanted."""
        self.advice_inputs = AdviceInputs()
        """Details for the message that explains an aborted call to the model."""
        self._retry_loop: RetryLoop | None = None
        self._should_stop_waiting = False

    @property
    def is_waiting(self) -> bool:
        """Whether the request is queued behind other calls."""
        return self._wait.is_blocked

    @property
    def is_cancelled(self) -> bool:
        return self._wait.is_cancelled

    def mark_cancelled(self) -> None:
        self._wait.is_cancelled = True

    async def execute(self) -> CallResult:
        """Return the outcome, with the tool's execution unless that was another request's.

        Raises BusyError, OuterCallEndedError, KeyConflictError, errors from the request's callbacks and the planner,
        and ClusterError if the log does not respond.
        """
        if (parent := self.request.outer) is not None:  # the tool or transaction that makes this call
            parent.has_nested_requests = True
        for _ in range(_MAX_RUNS):
            try:
                # 1. Wait for blocking calls, then open the run or find it in the log.
                self.conflict = None
                response = await self._opener.open()
                if self._runs.identity.is_key and not response.has_start_right:
                    response = await self._check_key(response)

                # 2. Start the tool if this request has the start right. Otherwise join the run.
                runner = self._start_tool(response) if response.has_start_right else await self._join(response.state)

                # 3. Wait until the run commits or is aborted. Any undo happens in the background.
                call_result = await self._wait_for_outcome(response, runner)
            finally:
                self._release_run()

            # 4. If this request did not produce the outcome, either reuse it or move on to another run.
            if not await self._try_accept_own_outcome(response, call_result):
                completed = await self._load_completed_run(call_result.outcome)
                action = repetition_rules.choose_action(completed)
                if action is not RunAction.RETURN_OUTCOME and not self.is_cancelled:
                    await self._runs.advance(action, completed)
                    self._registration.reset()
                    continue
                call_result = CallResult(await self._load_caller_outcome(completed), None)
                self._record_permanent_failure(completed)

            # 5. Record what the caller receives, so that later changes can be reported to its conversation.
            outcome, execution = call_result
            if isinstance(outcome, AbortedState) and parse_call_kind(outcome.call_id) != TRANSACTION:
                self.advice_inputs = await load_request_inputs(self._services, self.request, outcome, execution)
            if _should_record(outcome):
                await self._create_recorder().record(call_result)
            return call_result
        raise UsageError(f"{self.request.tool.name} was run {_MAX_RUNS:,} times for one call, without an effect")

    def is_same_call(self, other: "Call") -> bool:
        """Return whether both requests are known to share a call."""
        if other.conflict is not None and other._runs.identity.refuses_conflicts:
            return False
        if self._runs.identity.step and not self._runs.identity.is_key:
            # The id depends on the position in an agent's step, which is known only once the call is open.
            return self.call_id is not None and self.call_id == other.call_id
        return self._runs.identity.first_id == other._runs.identity.first_id

    def detach_forward_recovery(self) -> None:
        """Leave forward recovery, if any, to the background, and record that the model is still owed the outcome."""
        if self._retry_loop is not None and self.call_id is not None:
            self._retry_loop.caller.stop_retrying()
            recorder = self._create_recorder()
            self._services.spawn(recorder.append(recorder.build_unreported_entry(self.call_id)))

    def stop_waiting(self) -> None:
        """Make `execute` return now, while forward recovery continues in the background."""
        self._should_stop_waiting = True
        if self._retry_loop is not None:
            self._retry_loop.caller.stop_waiting()

    # ---- 1. open the run (see `RunOpener`), and check its key --------------------------------------------------------

    async def _check_key(self, response: OpenResponse) -> OpenResponse:
        """Set `conflict`, and return `response` with the existing call's latest known state.

        A request with other arguments gets that call's outcome, unless its identity `refuses_conflicts`.
        """
        if response.may_be_other_call:
            self.conflict = await find_conflict(self._call_log, self._runs.identity, response.state)
        may_have_effect = not has_no_effect(response.state)
        if self._runs.has_business_key and may_have_effect and not isinstance(response.state, Cancelled):
            await used_keys.warn_if_reused(self._call_log, to_call_ref(response.state))
        if not self._runs.identity.refuses_conflicts:
            return response
        if self.conflict is None:
            # The call is now known to be the requested one, so it may be listed in this conversation.
            await self._registration.register_if_deferred(response.state.call_id)
            return response
        return await self._wait_until_key_is_free(response, self.conflict)

    async def _wait_until_key_is_free(self, response: OpenResponse, conflict: KeyConflict) -> OpenResponse:
        """Wait for the conflicting call and any undo to end. Raise KeyConflictError if an effect may be left."""
        self._opener.release()
        self._wait.raise_if_cancelled()
        state = await self._wait.wait_for_state(response.state.call_id, is_settled_or_escalated)
        _, undo = await self._call_log.fetch_with_undo(state)  # a success is rolled back by a separate undo call
        final_state = state if undo is None else await self._wait.wait_for_state(undo.call_id, is_settled_or_escalated)
        if state is None or not has_no_effect(final_state):
            conflict.log_warning(self.request.tool.name)
            raise KeyConflictError(conflict, state or response.state, is_rolled_back=undo is not None)
        self.conflict = None
        return OpenResponse(state)

    # ---- 2. start the tool, or join the run --------------------------------------------------------------------------

    def _start_tool(self, response: OpenResponse) -> _Runner:
        """Start the first attempt in its own task. Do not await between getting the start right and this call."""
        state, event = response.state, response.accepted_event
        assert isinstance(state, Running), "only an open call starts"
        assert event is not None
        runner = self._create_runner(state, event)
        if self.request.outer is not None:
            self.request.outer.nested_call_ids.append(state.call_id)
        runner.start_first_attempt(self._admission.resources_to_lock, is_delayed=response.is_delayed)
        return runner

    async def _join(self, state: CallState) -> _Runner | None:
        """Return a runner that waits on a run started by another request, or None if the outcome is already known.

        The stored labels determine whether it uses forward recovery, since the tool's options may have changed.
        """
        self._opener.unsubscribe()
        self._admission.release()
        if isinstance(state, Cancelled | Committed | Failed) or is_settled(state):
            return None
        event = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
        if not isinstance(state, Running) and not uses_forward_recovery(event.labels):
            return None
        self._opener.subscribe(state.call_id, supervise=uses_forward_recovery(event.labels))
        return self._create_runner(state, event)

    def _create_runner(self, state: OpenedState, event: ToolCall) -> _Runner:
        subscription = self._opener.subscription
        assert subscription is not None, "the run is watched"
        request = self.request
        execution = ToolExecution(request.tool, state.call_id, request.outer, self._services.record_heartbeat)
        # A tool that stopped for user input resumes in a new run. Its `lineage` is the run in which it began.
        execution.mark_opened(state.incarnation, self._runs.inherits_from)
        execution.resources = frozenset(request.resources)
        execution.is_rerun = execution.lineage.call_id != self._runs.identity.first_id
        if uses_forward_recovery(event.labels):
            self._retry_loop = RetryLoop(self._services, request, self._prerequisites, event, execution, subscription)
            return self._retry_loop
        assert isinstance(state, Running), "only a finishing call is joined after it was fenced"
        return SingleAttempt(self._services, request, self._prerequisites, event, execution, subscription, state)

    # ---- 3. wait for the outcome -------------------------------------------------------------------------------------

    async def _wait_for_outcome(self, response: OpenResponse, runner: _Runner | None) -> CallResult:
        """Wait for the outcome, then record it under the call's key and on its parent."""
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

        if runner is not None and self._runs.has_business_key and isinstance(state, Failed):
            await used_keys.record_no_effect(self._call_log, to_call_ref(state))
        if not self.is_cancelled:
            state = await wait_for_nested_undo(self._services, self.request, state)
        finishes = isinstance(runner, RetryLoop)
        if finishes:
            # Time spent on retries does not count against the timeout for waiting on other calls.
            self._wait.restart_timeout()
        may_still_change = finishes and not repetition_rules.is_final(state)  # by a late result
        if self.request.outer is not None and not may_still_change:
            await record_nested_outcome(self._call_log, self.request.outer, self.request.tool.name, state)

        if self._prerequisites.error is not None:  # it kept the tool from starting, in the runner's task
            raise self._prerequisites.error
        # A request that joined may have taken over from a dead process.
        has_own_attempt = response.has_start_right or (isinstance(runner, SingleAttempt) and runner.has_run_tool)
        return CallResult(state, runner.execution if runner is not None and has_own_attempt else None)

    def _cache_success(self, outcome: RunOutcome) -> None:
        """Spare the next identical call, or the next call on the same resource, a query to the log."""
        if not isinstance(outcome, Committed):
            return
        if self.request.resources:
            self._services.resources.record_success(outcome)
        if self._retry_loop is not None and self.request.conversation is not None:
            self._services.duplicate_calls.record_success(self.request.conversation, outcome)

    def _release_run(self) -> None:
        self._opener.release()
        self._retry_loop = None
        self.call_id = None

    # ---- 4. reuse the outcome, or move to another run ----------------------------------------------------------------

    async def _try_accept_own_outcome(self, response: OpenResponse, call_result: CallResult) -> bool:
        """Return whether this request produced the outcome and can return it unchanged."""
        outcome, execution = call_result
        has_started = execution is not None and execution.phase is not ExecutionPhase.NOT_STARTED
        if execution is None or not repetition_rules.is_own_outcome(outcome, has_started=has_started):
            return False
        if not isinstance(outcome, Committed):
            may_rerun = self._runs.identity.is_key or self.request.tool.finishes
            self._record_permanent_failure(CompletedRun(outcome, may_rerun=may_rerun))
            return True
        # The request that opened the run has a hold already. Usually it also starts the tool. But if the permission
        # to start came late, another request may have opened the run and left that permission unused.
        is_known_opener = response.has_start_right and not response.is_delayed
        if is_known_opener or not self._runs.identity.is_key:
            return True
        return await self._try_acquire_hold(outcome)

    async def _try_acquire_hold(self, success: Committed) -> bool:
        """Return False if the rollback of the success has already started."""
        return await self._services.rollback.acquire_hold(success, self.request.conversation, self.request.outer)

    def _record_permanent_failure(self, completed: CompletedRun) -> None:
        """Flag this call on its parent if every retry of the parent's tool would get the same failure."""
        if self.request.outer is not None and repetition_rules.is_permanent_failure(completed):
            self.request.outer.failed_nested_ids.add(completed.outcome.call_id)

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
        is_key = self._runs.identity.is_key
        if isinstance(outcome, Committed):
            if is_key:
                await self._hold_or_wait_for_undo_call(outcome)
            current_state, undo = await self._call_log.fetch_with_undo(outcome)
            return CompletedRun(outcome, undo, is_expired=current_state is None, may_rerun=is_key)
        if is_key or isinstance(outcome, Failed | Cancelled) or not self.request.tool.finishes:
            return CompletedRun(outcome, may_rerun=is_key)
        # Forward recovery retries a timed-out call. How those attempts ended decides whether it may run again.
        attempt_outcome = await read_attempt_outcome(self._call_log, to_call_ref(outcome))
        return CompletedRun(outcome, may_rerun=can_rerun(to_recovery_options(self.request.tool), attempt_outcome))

    async def _hold_or_wait_for_undo_call(self, success: Committed) -> None:
        """Acquire a hold, or else wait for the rollback's undo call to open.

        If none opens, raise: the call is partly rolled back, so its result can be neither reused nor produced again.
        """
        if await self._try_acquire_hold(success):
            return
        if await self._call_log.fetch_with_undo(success) != (success, None):
            return  # the undo call exists already, or the call has expired
        if self.request.tool.undo is None:
            raise TakenBackInPartError(success.call_id, has_undo=False)
        undo = await self._wait.wait_for_state(to_undo_id(success.call_id), _is_opened)
        if not _is_opened(undo):
            raise TakenBackInPartError(success.call_id, has_undo=True)

    async def _wait_for_undo(self, completed: CompletedRun) -> CompletedRun:
        state = await self._wait.wait_for_state(completed.effective_state.call_id, is_settled_or_escalated)
        # With forward recovery, a late result turns a timed-out call into a success.
        if isinstance(state, Committed):
            return await self._inspect_outcome(state)
        if completed.undo is not None and not isinstance(state, Cancelled):
            return replace(completed, undo=state or completed.undo, has_waited_for_undo=True)
        assert not isinstance(state, Running), "an aborted call cannot be open"
        return replace(completed, outcome=state or completed.outcome, has_waited_for_undo=True)

    async def _has_step_advanced(self, outcome: RunOutcome) -> bool:
        """Return whether the agent reacted to this failure with a different call that had an effect.

        If hotel A failed and the agent booked hotel B, a replay of that step after a crash must not book A too.
        """
        if isinstance(outcome, Cancelled):
            return False
        if not await has_later_effect(self._call_log, outcome, self._runs.identity, self.request.conversation):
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

    # ---- 5. record what the caller receives --------------------------------------------------------------------------

    def _create_recorder(self) -> OutcomeRecorder:
        return OutcomeRecorder(self._services, self.request, self.advice_inputs, self.is_cancelled)


def _should_record(outcome: RunOutcome) -> bool:
    if isinstance(outcome, Cancelled) or parse_call_kind(outcome.call_id) == TRANSACTION:
        return False
    is_rolled_back = not isinstance(outcome, Committed | Failed) and outcome.reason == TAKEN_BACK
    return not is_rolled_back  # a rollback writes its own conversation entry


def _is_opened(state: CallState | None) -> bool:
    return state is not None and not isinstance(state, Cancelled)
