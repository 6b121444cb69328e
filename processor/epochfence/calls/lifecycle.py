"""Take one request for a tool to its outcome, so that repeating the request does not repeat the effect.

Two replicas both request the booking `order-42`, and try to open the same call_id in the log. The log gives one of them
the *start right*, and that one executes the tool. The other joins it, and waits for the same outcome. Suppose the
booking times out and is undone. A later request should book again, but the call_id is used up. So a call is a series of
*runs*, each with its own call_id, and a new run starts only if the earlier ones left no effect.

A run is `Running` until it is `Committed` (succeeded), `Failed` (had no effect) or aborted, e.g. by a timeout. An
aborted run is undone, unless the tool uses *forward recovery*, which tries to complete it instead.

`identity.is_key` means that a key names the call: either a *business key*, like `order-42`, or a transaction's key.
"""

from collections.abc import Callable

from epochfence.calls import repetition_rules, used_keys
from epochfence.calls.admission import Admission
from epochfence.calls.advice.inputs import load_request_inputs
from epochfence.calls.advice.rules import AbortedState, AdviceInputs
from epochfence.calls.call_states import CallState, OpenedState, is_settled, parse_call_kind, to_call_ref
from epochfence.calls.finishing.retry_loop import RetryLoop
from epochfence.calls.key_conflict_check import KeyConflictCheck
from epochfence.calls.key_conflicts import KeyConflict
from epochfence.calls.nested_calls import wait_for_nested_undo
from epochfence.calls.outcome_recorder import OutcomeRecorder
from epochfence.calls.outcome_reuse import OutcomeReuse
from epochfence.calls.prerequisites import Prerequisites
from epochfence.calls.registration import Registration
from epochfence.calls.repetition_rules import TAKEN_BACK, RunAction, RunOutcome
from epochfence.calls.request import CallResult, Request, Services
from epochfence.calls.request_wait import RequestWait
from epochfence.calls.rollback.pointers import record_nested_outcome
from epochfence.calls.run_opener import OpenResponse, RunOpener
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
        self._services = services
        self._call_log = services.call_log
        self._on_open = on_open

        self._runs = runs = RunSequence(services.call_log, request.identity)  # tracks the current run
        self._admission = admission = Admission(services, request)  # waits for conflicting calls and a thread
        self._registration = registration = Registration(services, request, runs)  # lets rollbacks find the call
        self._wait = wait = RequestWait(services, registration)  # the timeout and cancellation of waits
        self._opener = RunOpener(services, request, runs, admission, registration, wait)
        self._key_check = KeyConflictCheck(services.call_log, request, runs, self._opener, registration, wait)
        self._prerequisites = Prerequisites(services, request, runs, admission, registration)  # writes before a start
        self._reuse = OutcomeReuse(services, request, runs, wait)

        self.call_id: str | None = None
        """The open run that the caller is waiting on."""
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

    @property
    def conflict(self) -> KeyConflict | None:
        """Set if an earlier call has the same key but other arguments."""
        return self._key_check.conflict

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
                self._key_check.conflict = None
                response = await self._opener.open()
                if self._runs.identity.is_key and not response.has_start_right:
                    response = await self._key_check.check(response)

                # 2. Start the tool if this request has the start right. Otherwise join the run.
                runner = self._start_tool(response) if response.has_start_right else await self._join(response.state)

                # 3. Wait until the run commits or is aborted. Any undo happens in the background.
                call_result = await self._wait_for_outcome(response, runner)
            finally:
                self._release_run()

            # 4. If this request did not produce the outcome, either reuse it or move on to another run.
            if not await self._reuse.try_accept_own_outcome(response, call_result):
                completed = await self._reuse.load_completed_run(call_result.outcome)
                action = repetition_rules.choose_action(completed)
                if action is not RunAction.RETURN_OUTCOME and not self.is_cancelled:
                    await self._runs.advance(action, completed)
                    self._registration.reset()
                    continue
                call_result = CallResult(await self._reuse.load_caller_outcome(completed), None)
                self._reuse.record_permanent_failure(completed)

            # 5. Record what the caller receives, so that later changes can be reported to its conversation.
            outcome, execution = call_result
            if isinstance(outcome, AbortedState) and parse_call_kind(outcome.call_id) != TRANSACTION:
                self.advice_inputs = await load_request_inputs(self._services, self.request, outcome, execution)
            if _should_record(outcome):
                await self._create_recorder().record(call_result)
            return call_result
        raise UsageError(f"{self.request.tool.name} was run {_MAX_RUNS:,} times for one call, without an effect")

    def _start_tool(self, response: OpenResponse) -> _Runner:
        """Start the first attempt in its own task. Do not await between getting the start right and this call."""
        state, event = response.state, response.accepted_event
        assert isinstance(state, Running), "only an open call starts"
        assert event is not None
        runner = self._create_runner(state, event)
        if self.request.outer is not None:
            self.request.outer.nested_call_ids.append(state.call_id)
        runner.start_first_attempt(self._admission.conflicts.resources_to_lock, is_delayed=response.is_delayed)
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
        recovers_forward = isinstance(runner, RetryLoop)
        if recovers_forward:
            # Time spent on retries does not count against the timeout for waiting on other calls.
            self._wait.restart_timeout()
        may_still_change = recovers_forward and not repetition_rules.is_final(state)  # by a late result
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

    def _create_recorder(self) -> OutcomeRecorder:
        return OutcomeRecorder(self._services, self.request, self.advice_inputs, self.is_cancelled)


def _should_record(outcome: RunOutcome) -> bool:
    if isinstance(outcome, Cancelled) or parse_call_kind(outcome.call_id) == TRANSACTION:
        return False
    is_rolled_back = not isinstance(outcome, Committed | Failed) and outcome.reason == TAKEN_BACK
    return not is_rolled_back  # a rollback writes its own conversation entry
