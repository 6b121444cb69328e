"""Take one request for a tool to its outcome, so that repeating the request does not repeat the effect.

Two replicas both request a booking with the deduplication key `order-42`. In each, `Call.execute` does this:

1. Try to open the call in the shared log. The log lets only one of the two start the tool.
2. That one starts the tool. The other joins the call.
3. Both wait until the call succeeds (`Committed`), fails without an effect (`Failed`), or is aborted by its timeout.
   An aborted call is undone in the background, unless it uses forward recovery, which retries it instead.
4. The one that joined reuses a success. But if the booking was undone, it goes back to step 1 to book again. The log
   accepts each call_id once, so every such *run* of the call has its own id.
5. Record which outcome the caller received, so that the model can be told if it changes.
"""

from collections.abc import Callable

from epochfence.calls import used_keys
from epochfence.calls.admission import Admission
from epochfence.calls.advice.inputs import load_request_inputs
from epochfence.calls.advice.rules import AbortedState, AdviceInputs
from epochfence.calls.call_states import CallState, OpenedState, parse_call_kind, to_call_ref
from epochfence.calls.finishing.retry_loop import RetryLoop
from epochfence.calls.key_conflicts import KeyConflict, find_conflict, wait_until_key_is_free
from epochfence.calls.nested_calls import wait_for_nested_undo
from epochfence.calls.outcome_recorder import OutcomeRecorder, should_record_outcome
from epochfence.calls.outcome_reuse import OutcomeReuse
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.registration import Registration
from epochfence.calls.repetition_rules import RunOutcome, is_final
from epochfence.calls.request import CallResult, Request, Services
from epochfence.calls.rollback.pointers import record_nested_outcome
from epochfence.calls.run_opener import OpenResponse, RequestWait, RunOpener
from epochfence.calls.run_sequence import RunSequence
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.single_attempt import SingleAttempt
from epochfence.clients.outcomes import Cancelled, Committed, Failed, Running
from epochfence.errors import UsageError
from epochfence.protocol.conventions.finishing import uses_forward_recovery
from epochfence.protocol.conventions.relations import TRANSACTION
from epochfence.protocol.events import ToolCall

_MAX_RUNS = 1_000

_Runner = SingleAttempt | RetryLoop
"""Executes the tool and waits for the outcome. `RetryLoop` is for forward recovery."""


class Call:
    """One caller's side of a tool call. `on_open` is invoked each time `call_id` is set."""

    def __init__(self, services: Services, request: Request, on_open: Callable[["Call"], None]) -> None:
        self.request = request
        self._parent = request.outer
        self._services = services
        self._call_log = services.call_log
        self._on_open = on_open

        self._runs = runs = RunSequence(services.call_log, request.identity)
        self._admission = admission = Admission(services, request)  # waits for conflicting calls and a thread
        self._registration = registration = Registration(services, request, runs)  # lets rollbacks find the call
        self._wait = wait = RequestWait(services, registration)
        self._opener = RunOpener(services, request, runs, admission, registration, wait)
        self._prerequisites = Prerequisites(services, request, runs, admission, registration)
        self._outcome_reuse = OutcomeReuse(services, request, runs, wait)

        self.call_id: str | None = None
        """The open run that the caller is waiting on."""
        self.conflict: KeyConflict | None = None
        """Set if an earlier call has the same key but other arguments."""
        self.should_abort = False
        """Set by the runtime if the caller has left, and the effect is no longer wanted."""
        self.advice_inputs = AdviceInputs()
        """Determines the advice that the model gets about an aborted call, such as whether to retry it."""
        self._retry_loop: RetryLoop | None = None
        self._should_stop_waiting = False

    async def execute(self) -> CallResult:
        """Return the outcome, with the tool's execution unless that was another request's.

        Raises BusyError, OuterCallEndedError, KeyConflictError, errors from the request's callbacks and the planner,
        and ClusterError if the log does not respond.
        """
        if self._parent is not None:
            self._parent.has_nested_requests = True
        for _ in range(_MAX_RUNS):
            try:
                self.conflict = None
                response = await self._opener.open()
                is_key_in_use = self._runs.identity.is_key and not response.may_start_tool
                if is_key_in_use:
                    response = await self._check_key_conflict(response)
                runner = self._start_tool(response) if response.may_start_tool else await self._join(response.state)
                call_result = await self._wait_for_outcome(response, runner)
            finally:
                self._release_run()

            if not await self._outcome_reuse.try_accept_own_outcome(response, call_result):
                reused_outcome = await self._outcome_reuse.reuse_or_advance_to_next_run(call_result.outcome)
                if reused_outcome is None:
                    self._registration.reset()
                    continue
                call_result = CallResult(reused_outcome, None)

            outcome, execution = call_result
            if isinstance(outcome, AbortedState) and parse_call_kind(outcome.call_id) != TRANSACTION:
                self.advice_inputs = await load_request_inputs(self._services, self.request, outcome, execution)
            if should_record_outcome(outcome):
                await self._create_recorder().record(call_result)
            return call_result
        raise UsageError(f"{self.request.tool.name} was run {_MAX_RUNS:,} times for one call, without an effect")

    async def _check_key_conflict(self, response: OpenResponse) -> OpenResponse:
        """Compare the arguments with those of the call that has the key, and return that call's latest known state.

        If they differ, the request still gets that call's outcome, unless its identity `refuses_conflicts`.
        """
        if not response.is_exact_match:
            self.conflict = await find_conflict(self._call_log, self._runs.identity, response.state)
        await self._runs.warn_if_expired_key_is_reused(response.state)
        if not self._runs.identity.refuses_conflicts:
            return response
        if self.conflict is None:
            # Until now, the call might have been another user's, which this conversation must not list.
            await self._registration.register_if_deferred(response.state.call_id)
            return response
        self._opener.release()
        self._wait.raise_if_cancelled()
        state = await wait_until_key_is_free(
            self._call_log,
            self._wait.wait_until_settled_or_escalated,
            self.conflict,
            response.state,
            self.request.tool.name,
        )
        self.conflict = None
        return OpenResponse(state)

    def _start_tool(self, response: OpenResponse) -> _Runner:
        """Start the tool in its own task. Do not await between receiving `response` and calling this."""
        state, event = response.state, response.accepted_event
        assert isinstance(state, Running), "only an open call starts"
        assert event is not None
        runner = self._create_runner(state, event)
        if self._parent is not None:
            self._parent.nested_call_ids.append(state.call_id)
        runner.start_first_attempt(self._admission.resources_to_lock, is_start_delayed=response.is_start_delayed)
        return runner

    async def _join(self, state: CallState) -> _Runner | None:
        """Return a runner that waits on a run started by another request, or None if the outcome is already known.

        The stored labels determine whether it uses forward recovery, since the tool's options may have changed.
        """
        self._opener.unsubscribe()
        self._admission.release()
        if isinstance(state, Cancelled) or (not isinstance(state, Running) and is_final(state)):
            return None
        event = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
        if not isinstance(state, Running) and not uses_forward_recovery(event.labels):
            return None
        self._opener.subscribe(state.call_id, enforce_timeout=uses_forward_recovery(event.labels))
        return self._create_runner(state, event)

    def _create_runner(self, state: OpenedState, event: ToolCall) -> _Runner:
        subscription = self._opener.subscription
        assert subscription is not None, "the run is watched"
        request = self.request
        execution = ToolExecution(request.tool, state.call_id, self._parent, self._services.record_heartbeat)
        execution.mark_opened(state.incarnation, self._runs.resumed_from)
        execution.resources = frozenset(request.resources)
        # A tool that stopped for user input resumes in a new run, which does not count as a rerun.
        started_in_run = execution.lineage
        execution.is_rerun = started_in_run.call_id != self._runs.identity.first_id
        if uses_forward_recovery(event.labels):
            self._retry_loop = RetryLoop(self._services, request, self._prerequisites, event, execution, subscription)
            return self._retry_loop
        assert isinstance(state, Running), "only a finishing call is joined after it was fenced"
        return SingleAttempt(self._services, request, self._prerequisites, event, execution, subscription, state)

    async def _wait_for_outcome(self, response: OpenResponse, runner: _Runner | None) -> CallResult:
        """Wait for the outcome, and record it under the call's key and on its parent, if it has them."""
        state = response.state
        if runner is not None:
            self.call_id = state.call_id
            self._on_open(self)
            if self._should_stop_waiting:
                self.stop_waiting()
            state = await (runner.wait(state) if response.may_start_tool else runner.join())
            self._cache_success(state)
        assert not isinstance(state, Running), "an open run is waited for"
        self._release_run()

        if runner is not None and self._runs.has_business_key and isinstance(state, Failed):
            await used_keys.record_no_effect(self._call_log, to_call_ref(state))
        if not self.is_cancelled:
            state = await wait_for_nested_undo(self._services, self.request, state)
        is_forward_recovery = isinstance(runner, RetryLoop)
        if is_forward_recovery:
            # Time spent on retries does not count against the timeout for waiting on other calls.
            self._wait.restart_timeout()
        may_still_change = is_forward_recovery and not is_final(state)  # by a late result
        if self._parent is not None and not may_still_change:
            await record_nested_outcome(self._call_log, self._parent, self.request.tool.name, state)

        if self._prerequisites.error_for_caller is not None:
            raise self._prerequisites.error_for_caller
        # A request that joined may have taken over from a dead process.
        has_own_execution = response.may_start_tool or (isinstance(runner, SingleAttempt) and runner.has_run_tool)
        return CallResult(state, runner.execution if runner is not None and has_own_execution else None)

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

    def _create_recorder(self) -> OutcomeRecorder:
        return OutcomeRecorder(self._services, self.request, self.advice_inputs, self.is_cancelled)

    # ---- cancellation ------------------------------------------------------------------------------------------------

    @property
    def is_waiting(self) -> bool:
        """Whether the request is queued behind other calls."""
        return self._wait.is_blocked

    @property
    def is_cancelled(self) -> bool:
        return self._wait.is_cancelled

    def mark_cancelled(self) -> None:
        self._wait.is_cancelled = True

    def is_same_call(self, other: "Call") -> bool:
        """Return whether both requests are known to share a call."""
        if other.conflict is not None and other._runs.identity.refuses_conflicts:
            return False
        is_identified_by_position = self._runs.identity.step and not self._runs.identity.is_key
        if is_identified_by_position:  # such as "the second call of this model message", known only once it is open
            return self.call_id is not None and self.call_id == other.call_id
        return self._runs.identity.first_id == other._runs.identity.first_id

    def detach_forward_recovery(self) -> None:
        """Leave forward recovery, if any, to the background, and record that the model is still owed the outcome."""
        if self._retry_loop is not None and self.call_id is not None:
            self._retry_loop.caller.stop_retrying()
            recorder = self._create_recorder()
            self._services.spawn(recorder.append(recorder.build_interim_entry(self.call_id)))

    def stop_waiting(self) -> None:
        """Make `execute` return now, while forward recovery continues in the background."""
        self._should_stop_waiting = True
        if self._retry_loop is not None:
            self._retry_loop.caller.stop_waiting()
