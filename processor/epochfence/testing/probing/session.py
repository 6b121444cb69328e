"""The steps that probe scenarios are built from: send a call, undo it, look it up, and observe the backend.

Each step runs user code under a timeout, and a failed check reports the steps that led to it. The *state* is whatever
the user's `observe` function returns. The tool's *settle* time is how long after its timeout a request can still land.
"""

import asyncio
import inspect
import time
import traceback
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from epochfence.agents.scope.call_sites import CURRENT_SCOPE
from epochfence.agents.state_reader import BeforeFailedError, UnsuitableBeforeError
from epochfence.calls.ledgers import StateChange
from epochfence.calls.tools import StateChangedError
from epochfence.clients.tool_errors.returned_errors import ToolReportedError
from epochfence.testing.probing import advice
from epochfence.testing.probing.calls import ProbedCall
from epochfence.testing.probing.exchanges import Traffic
from epochfence.testing.probing.invoking import Arguments, ToolInvoker, invoke_and_intercept
from epochfence.testing.probing.recorder import CheckFailedError, CheckSkippedError, ProbeRecorder, ProbeStoppedError
from epochfence.testing.probing.report import ProbeResults
from epochfence.testing.probing.shared_scenarios import undo_leftovers
from epochfence.testing.probing.sockets import patch_sockets
from epochfence.testing.probing.states import format_difference, snapshot, truncate
from epochfence.testing.probing.target import Mismatch, ProbeTarget
from epochfence.testing.probing.workers import call_without_blocking
from epochfence.text.secret_masking import mask_credentials

Value = TypeVar("Value")

_MAX_LAG_PAST_SETTLE_S = 3.0
_RECONNECT_ALLOWANCE_S = 20.0  # extra time for an attempt with a network fault, for its client's backoff


class CannotRepeatError(Exception):
    """The backend accepted the call once, but the probe cannot repeat it."""


class NotStartedError(CheckSkippedError):
    """The tool's `before` failed, so the fence would not start the tool, and the call has no effect."""


class ProbeSession(ProbeTarget[ProbedCall]):
    def __init__(
        self,
        invoker: ToolInvoker,
        arguments: Arguments,
        *,
        observe: Callable[[], Any],
        reset: Callable[[], Any] | None,
        refused_overrides: Arguments | None,
        other_overrides: Arguments | None,
        hang_timeout_s: float,
        tenant: str | None = None,
        other_tenant: str | None = None,
    ) -> None:
        self.tenant = tenant
        self.other_tenant = other_tenant
        self.tool = invoker.tool
        results = ProbeResults(self.tool.name, self.tool.settle_ms / 1000)
        super().__init__(ProbeRecorder(results, advice.get_default_fixes(has_before=self.tool.before is not None)))
        self.max_lag_s = self.settle_s + min(self.tool.timeout_ms / 1000, _MAX_LAG_PAST_SETTLE_S)
        self.refused_overrides = refused_overrides  # arguments that make the backend refuse the call
        self.other_overrides = other_overrides  # arguments for another key or resource
        self.sibling_overrides = None if self.tool.key is None else other_overrides
        self.can_make_sibling = self.tool.key is None or other_overrides is not None
        """Whether a sibling (an independent second call) is possible. With `key=`, equal calls are deduplicated."""
        self.sibling_description = "equal arguments" if self.sibling_overrides is None else "another key"
        self.has_reset = reset is not None
        self.has_seen_exchange = False  # a network request with a response
        self.fault_count = 0  # of injected network faults
        self._sent_calls: list[ProbedCall] = []  # the scenario's calls whose tool has run
        self._invoker = invoker
        self._arguments = arguments
        self._observe = observe
        self._reset = reset
        self._hang_timeout_s = hang_timeout_s
        self._arguments_by_call: dict[ProbedCall, Arguments] = {}
        self._keyed_calls: dict[str, ProbedCall] = {}
        self._state_changes: list[StateChange] = []
        self._seen_states: list[Any] = []
        self._masks: list[Callable[[str], str]] = [mask_credentials]
        self._user_code_lock = asyncio.Lock()
        self._hang_error: ProbeStoppedError | None = None

    # ---- Reporting ---------------------------------------------------------------------------------------------------

    def get_call_label(self, call: ProbedCall) -> str:
        """Return `call A`, `call B` and so on, in order of creation."""
        return f"call {chr(ord('A') + list(self._arguments_by_call).index(call))}"

    def describe_outcome(self, call: ProbedCall) -> str:
        if isinstance(call.error, ToolReportedError):
            return f"returns the error {self._redact(str(call.error))}"
        if call.error is not None:
            return f"raises {self._describe_error(call.error)}"
        return f"returns {self._redact(repr(call.return_value))}"

    def _describe_error(self, error: BaseException) -> str:
        """Format an error with the file and line of its outermost frame in user code."""
        text = self._redact(f"{type(error).__name__}: {error}")
        for frame, line in traceback.walk_tb(error.__traceback__):
            if not frame.f_globals.get("__name__", "").startswith(("epochfence.", "asyncio.", "contextlib")):
                return f"{text} ({Path(frame.f_code.co_filename).name}:{line})"
        return text

    def _redact(self, text: str) -> str:
        for mask in reversed(self._masks):
            text = mask(text)
        return truncate(text)

    # ---- Timeouts ----------------------------------------------------------------------------------------------------

    async def _run_user_code(self, label: str, function: Callable[[], Awaitable[Value]], extra_s: float = 0) -> Value:
        """Run user code outside any enclosing `fence.step`. An exception fails the check; a hang stops the probe."""

        async def run_isolated() -> Value:
            CURRENT_SCOPE.set(None)
            try:
                return await function()
            except (Exception, SystemExit, asyncio.CancelledError) as error:
                # Only a real cancellation propagates. A stray CancelledError from user code fails the check.
                if task.cancelling():
                    raise asyncio.CancelledError from None
                raise CheckFailedError(f"{label} raised {self._describe_error(error)}") from error

        # A scenario may poll `lookup` and `observe` from two tasks, but user functions must not overlap.
        async with self._user_code_lock:
            if self._hang_error is None:
                task = asyncio.create_task(run_isolated())
                try:
                    await asyncio.wait([task], timeout=self._hang_timeout_s + extra_s)
                finally:
                    task.cancel()
                if task.done():
                    return task.result()
                problem = f"{label} hangs: it has not returned within {self._hang_timeout_s + extra_s:g} s"
                self._hang_error = ProbeStoppedError(problem, advice.HANG_FIX)
            raise self._hang_error

    # ---- Backend state -----------------------------------------------------------------------------------------------

    async def _run_test_callback(self, label: str, function: Callable[[], Awaitable[Value]]) -> Value:
        """Run `observe` or `reset`. An exception stops the whole probe."""
        try:
            return await self._run_user_code(label, function)
        except CheckFailedError as failure:
            raise ProbeStoppedError(failure.problem, advice.BROKEN_CALLBACK_FIX) from failure

    async def _read_state(self) -> Any:
        def observe_and_copy() -> Any:
            state = self._observe()
            return state if inspect.isawaitable(state) else snapshot(state)

        async def read() -> Any:
            state = await call_without_blocking(observe_and_copy)
            state_copy = snapshot(state)
            bool(state_copy == state)  # raises for an array or a data frame, which cannot be compared
            return state_copy

        return await self._run_test_callback("observe", read)

    async def reset_and_observe(self) -> None:
        """Clear the previous scenario, call `reset` if there is one, and record the start state."""
        for collection in (self.recorder.steps, self._arguments_by_call, self._keyed_calls, self._sent_calls):
            collection.clear()
        self._state_changes.clear()
        if self._reset is not None:
            await self._run_test_callback("reset", partial(call_without_blocking, self._reset))
        self.start_state = await self.observe()
        self._seen_states = [self.start_state]

    async def clean_up(self) -> bool:
        """Undo the scenario's remaining effects, unless `reset` will. Return False if the undos fail to do so."""
        if self.tool.undo is None or self.has_reset:
            return True
        await undo_leftovers(self, dict.fromkeys(self._sent_calls))
        return bool(await self.observe() == self.start_state)

    async def wait_for_effect(self, fix: str = "") -> Any:
        """Poll until the state differs from the start state, and return it. Fail the check on timeout."""
        async for elapsed_s in self.poll(self.max_lag_s):
            if await self._read_state() != self.start_state:
                self.record_lag("observe", elapsed_s)
                self._seen_states.append(await self.observe())
                return self._seen_states[-1]
        problem = f"the call succeeded, and observe showed no change within {self.max_lag_s:g} s"
        hint = advice.NO_STATE_HINT if self.start_state is None else ""
        raise CheckFailedError(problem, "any other state", truncate(repr(self.start_state)), fix, hint)

    def build_failure(self, mismatch: Mismatch, states: tuple[Any, Any] | None = None) -> CheckFailedError:
        expected, observed = ("", "") if states is None else format_difference(*states)
        return CheckFailedError(mismatch.problem, expected, observed, mismatch.fix)

    def _get_restore_hint(self, observed: Any) -> str:
        """A state seen neither before nor after the call suggests that the undo left a record, such as a refund."""
        is_new_state = len(self._seen_states) > 1 and observed not in self._seen_states
        return advice.UNDO_RECORDS_HINT if is_new_state else ""

    # ---- Calls -------------------------------------------------------------------------------------------------------

    async def open_call(self, overrides: Arguments | None = None, *, tenant: str | None = None) -> ProbedCall:
        """Create a call and capture its arguments and `before` state, without running the tool.

        `tenant` replaces the probe's own. Raises NotStartedError if `before` fails.
        """
        arguments = self._arguments | (overrides or {})

        async def prepare() -> ProbedCall:
            call_arguments = await invoke_and_intercept(self._invoker, arguments, call=None)
            self._masks.append(call_arguments.redact)
            call = ProbedCall(call_arguments, self._keyed_calls, self._state_changes, tenant=tenant or self.tenant)
            await call.prepare()
            return call

        label = "preparing the call (its arguments, key, resource, labels and before)"
        try:
            call = await self._run_user_code(label, prepare)
        except CheckFailedError as failure:
            if isinstance(failure.__cause__, BeforeFailedError) and (error := failure.__cause__.__cause__):
                if isinstance(error, UnsuitableBeforeError):
                    raise CheckFailedError(str(error), fix=advice.UNSUITABLE_BEFORE_FIX) from error
                problem = f"before raised {self._describe_error(error)}, so the tool has not started"
                raise NotStartedError(problem) from error
            if isinstance(failure.__cause__, TypeError):
                parameters = ", ".join(self.tool.signature.parameters) or "none"
                failure.fix = advice.PREPARATION_FIX.format(tool=self.tool.name, parameters=parameters)
            raise
        self._arguments_by_call[call] = arguments
        return call

    async def open_repeated_call(self) -> ProbedCall:
        """Create a call like the first one, for a backend that should be in its start state again."""
        try:
            return await self.open_call()
        except NotStartedError as error:
            raise CannotRepeatError(f"for an equal call, {error}") from error

    async def send_repeated_call(self) -> ProbedCall:
        call = await self.open_repeated_call()
        await self.send(call)
        if not call.has_succeeded:
            raise CannotRepeatError(f"after the first call was undone, an equal one {self.describe_outcome(call)}")
        return call

    async def send(self, call: ProbedCall, description: str = "is sent", *, traffic: Traffic | None = None) -> None:
        """Run one attempt of the tool. Store its outcome in `call` and its network exchanges in `traffic`."""
        self.results.calls += 1
        self._sent_calls.append(call)
        step_index = len(self.recorder.steps)
        self.recorder.steps.append(f"{self.get_call_label(call)} {description}")
        started_s = time.monotonic()
        call.traffic = traffic
        has_fault = traffic is not None and traffic.fault is not None
        attempt = partial(invoke_and_intercept, self._invoker, self._arguments_by_call[call], call)
        await self._run_with_traffic("the tool", attempt, traffic)
        if traffic is not None and traffic.injected_fault:
            self.recorder.record_step(f"the tool {self.describe_outcome(call)}")
        else:
            self.recorder.steps[step_index] += f", and {self.describe_outcome(call)}"
        timeout_s = (self.tool.max_timeout_ms or self.tool.timeout_ms) / 1000
        if not has_fault and time.monotonic() - started_s > timeout_s:
            self.results.add_note("a call took longer than the tool's timeout, so the fence would have found it late")
        if self.tool.rechecks:
            await self._run_user_code("before", call.read_after)
        if call.declares_no_effect and call.stored_result is None:  # no earlier attempt has succeeded
            await self._run_user_code("the undo of an inner call", partial(call.undo_nested_calls, with_result=True))

    async def _run_with_traffic(
        self, label: str, function: Callable[[], Awaitable[Value]], traffic: Traffic | None
    ) -> Value:
        """Run user code and watch its sockets. Record any injected fault as a step, even if the code then hangs."""
        if traffic is None:
            return await self._run_user_code(label, function)
        try:
            with patch_sockets(traffic):
                return await self._run_user_code(label, function, _RECONNECT_ALLOWANCE_S if traffic.fault else 0)
        finally:
            self.has_seen_exchange |= any(exchange.has_response for exchange in traffic.exchanges)
            if traffic.injected_fault:
                self.fault_count += 1
                traffic.injected_fault = self._redact(traffic.injected_fault)
                self.recorder.record_step(traffic.injected_fault)

    async def undo_once(
        self, call: ProbedCall, traffic: Traffic | None = None, *, with_result: bool, when: str = ""
    ) -> None:
        """Run the undo. `when` only describes the step in the report."""
        result_text = "with the answer" if with_result else "without an answer"
        step = f"the undo of {self.get_call_label(call)} runs {result_text}"
        self.recorder.record_step(f"{step}, {when}" if when else step)
        self.results.undos += 1
        undo = partial(call.undo, with_result=with_result, traffic=traffic)
        try:
            await self._run_with_traffic("the undo", undo, traffic)
        except CheckFailedError as failure:
            if isinstance(failure.__cause__, StateChangedError):
                failure.problem = (
                    "the fence would escalate this undo: before does not return what it did after the call"
                )
                failure.fix = advice.RECHECK_FIX
            raise

    async def undo(
        self, call: ProbedCall, traffic: Traffic | None = None, *, with_result: bool, when: str = ""
    ) -> None:
        """Run the undo, with up to two retries if it raises."""
        failures: list[CheckFailedError] = []
        for delay_s in (0, self.wait_timeout_s / 4, self.wait_timeout_s * 3 / 4):
            await asyncio.sleep(delay_s)
            try:
                await self.undo_once(call, traffic, with_result=with_result, when=when)
            except CheckFailedError as failure:
                failures.append(failure)
                continue
            if failures:
                self.results.add_note(f"{failures[0].problem}, and succeeded when it was retried")
            return
        raise failures[0]

    async def undo_again_if_deferred(self, call: ProbedCall, expected: Any) -> None:
        """Run the second undo of a deferred tool's result, if the first has missed the effect.

        The fence runs it when the settle time has passed, so it cannot help an effect that lags longer.
        """
        is_covered = self.tool.deferred and 0 < self.observe_lag_s <= self.settle_s
        if is_covered and call.has_succeeded and await self.observe() != expected:
            await self.undo(call, with_result=True, when="after settle")
            self.results.add_note(advice.DELAYED_EFFECT_NOTE)

    async def look_up(self, call: ProbedCall, when: str, traffic: Traffic | None = None) -> bytes | None:
        """Run the tool's lookup. Return the serialized result, or None if it finds no effect."""
        step = f"lookup is asked for {self.get_call_label(call)}, {when}"
        if step not in self.recorder.steps:
            self.recorder.record_step(step)
        return await self._run_with_traffic("lookup", partial(call.look_up, traffic), traffic)
