"""The probe's `network-faults` check: inject each fault at each of a tool's request/response exchanges.

After a fault it recovers as the fence would (lookup, retry or undo), and checks that the backend agrees with the
outcome reported to the caller: exactly one effect after a success, and none after a refusal or an undo. Fault-free
*baseline* calls show what one effect looks like. A call that the fence would escalate to an operator (`PersonNeeded`)
passes, because no wrong outcome is reported. `callback_faults` then breaks the connections of the undo and the lookup.

Example: the response to `POST /bookings` is dropped, and the tool's SDK silently resends the request. The tool succeeds
with two bookings where each baseline made one, so the check fails.
"""

import asyncio
import time
from contextlib import suppress
from typing import Any
from weakref import WeakSet

from epochfence.calls.tools import PersonNeeded
from epochfence.clients.tool_errors.returned_errors import is_error_result
from epochfence.testing.probing import advice
from epochfence.testing.probing.callback_faults import CallbackFaultRunner
from epochfence.testing.probing.calls import ProbedCall
from epochfence.testing.probing.exchanges import NetworkFault, Traffic
from epochfence.testing.probing.recorder import CheckFailedError
from epochfence.testing.probing.report import ProbeCheck
from epochfence.testing.probing.scenarios import undo_until_settled
from epochfence.testing.probing.session import CannotRepeatError, ProbeSession
from epochfence.testing.probing.shared_scenarios import check_reported_outcome
from epochfence.testing.probing.state_changes import StateChange, has_stable_sum_delta
from epochfence.testing.probing.states import format_difference
from epochfence.testing.probing.target import Mismatch

_EXTRA_BASELINES = 3  # before a mismatch is reported, because two baselines can share a timestamp by chance
_MAX_RETRIES = 2
_FALSE_REFUSAL = Mismatch("the call is declared to have no effect, and it changed the state", advice.FALSE_REFUSAL_FIX)


async def check_network_faults(session: ProbeSession) -> None:
    """Run the check until its first failure, and record the result in the session."""
    check = ProbeCheck.NETWORK_FAULTS
    if not session.has_seen_exchange:
        session.results.add_skip(check, f"the tool made no exchange that the probe can break. {advice.COVERAGE_NOTE}")
        return
    if session.results.findings:  # an earlier check has failed
        return
    runner = _NetworkFaultRunner(session)
    callbacks = CallbackFaultRunner(session, runner.reset_and_open_call)
    try:
        with session.recorder.run_check(check, record_pass=False):
            await runner.run_all()
            await callbacks.run_all()
    except CannotRepeatError as error:
        session.results.add_skip(check, f"{error}: give a reset= that lets the tool repeat its call")
        session.results.add_note("not every network fault was injected, so a retry by the tool's SDK may go unnoticed")
    else:
        if session.fault_count:
            session.results.add_pass(check)
        else:
            session.results.add_skip(check, "the tool has no connection that the probe may break")
    session.results.network = f"faults played: {session.fault_count}. {advice.COVERAGE_NOTE}"
    with session.recorder.run_check(check, record_pass=False):
        await session.clean_up()
        await session.reset_and_observe()


class _NetworkFaultRunner:
    def __init__(self, session: ProbeSession) -> None:
        self._session = session
        self._tool = session.tool
        self._can_restore = session.has_reset or session.tool.undo is not None  # the backend's start state
        self._exempt: WeakSet[object] = WeakSet()  # connections that are never broken
        self._baselines: list[StateChange] = []
        self._baseline_durations_s: list[float] = []
        self._last_baseline_states: tuple[Any, Any] = (None, None)  # (before, after), reported as the expected change
        self._success_looks_like_error = False
        self._last_fault = ""
        self._call_started_s = 0.0  # of the latest call with a fault

    async def run_all(self) -> None:
        # Two baselines reveal which connections the tool reuses.
        first_baseline = await self._run_baseline()
        baseline = await self._run_baseline()
        # Do not break reused connections of stateful protocols: their clients may never reconnect.
        reused_connections = first_baseline.connections & baseline.connections
        for connection, peer in baseline.find_persistent_connections(first_baseline).items():
            self._exempt.add(connection)
            self._session.results.add_note(advice.PERSISTENT_CONNECTION_NOTE.format(peer))
        if self._exempt:
            baseline = await self._run_baseline()  # record the exchanges again, without those connections
        uses_keep_alive = bool(reused_connections - self._exempt)

        for fault in NetworkFault:
            # Only a new connection can be refused.
            disable_keep_alive = fault in (NetworkFault.OUTAGE_AFTER_RESPONSE, NetworkFault.OUTAGE)
            for number in baseline.list_targets(fault):
                # The previous fault closed the keep-alive connection. Reopen it with a baseline call, so that the
                # exchange numbers match those in `baseline`.
                if uses_keep_alive and self._last_fault:
                    await self._run_baseline(disable_keep_alive=disable_keep_alive)
                traffic = Traffic(fault, number, exempt=self._exempt, disable_keep_alive=disable_keep_alive)
                await self._run_with_fault(traffic)
        if uses_keep_alive:
            await self._run_baseline()  # check that the tool reconnects after the last fault too
        if not self._can_restore and not has_stable_sum_delta(self._baselines):
            self._session.results.add_note(advice.VARYING_NUMBERS_NOTE)  # serial ids could mask a double increment

    async def reset_and_open_call(self) -> ProbedCall:
        session = self._session
        if not await session.clean_up():
            raise CannotRepeatError("the undo could not restore the backend")
        await session.reset_and_observe()
        call = await session.open_repeated_call()
        if self._tool.key is None or self._tool.lookup is None:
            return call
        await session.wait_out_lag()  # until earlier writes are visible
        if await session.look_up(call, "before its request is sent") is not None:
            raise CannotRepeatError("lookup finds an earlier call with this key")
        return call

    async def _run_baseline(self, *, disable_keep_alive: bool = False, observe_after_s: float = 0) -> Traffic:
        session = self._session
        call = await self.reset_and_open_call()
        traffic = Traffic(exempt=self._exempt, disable_keep_alive=disable_keep_alive)
        started_s = time.monotonic()
        await session.send(call, traffic=traffic)
        self._baseline_durations_s.append(time.monotonic() - started_s)
        if not call.has_succeeded:
            outcome = session.describe_outcome(call)
            if self._last_fault and not any(exchange.has_response for exchange in traffic.exchanges):
                problem = f"after {self._last_fault}, the next call does not reach the server: it {outcome}"
                raise CheckFailedError(problem, fix=advice.NO_RECONNECT_FIX)
            raise CannotRepeatError(f"an equal call {outcome}")
        self._success_looks_like_error |= is_error_result(call.return_value)
        await asyncio.sleep(observe_after_s)
        state = await session.wait_for_change() if self._can_restore else await session.observe()
        if state == session.start_state:
            raise CannotRepeatError("an equal call changes nothing")
        self._baselines.append(StateChange.between(session.start_state, state))
        self._last_baseline_states = (session.start_state, state)
        return traffic

    async def _run_with_fault(self, traffic: Traffic) -> None:
        call = await self.reset_and_open_call()
        self._call_started_s = time.monotonic()
        await self._session.send(call, traffic=traffic)
        if not traffic.injected_fault:  # the call ended before the targeted exchange
            await self._run_baseline()  # check that the tool still works
            return
        self._last_fault = traffic.injected_fault
        # The backend may still be processing the interrupted request. Allow it 1.5 times a normal call's duration.
        await asyncio.sleep(self._call_started_s + 1.5 * min(self._baseline_durations_s) - time.monotonic())
        try:
            await self._verify_outcome(call, traffic)
        except CheckFailedError as failure:
            if isinstance(failure.__cause__, PersonNeeded):
                return
            failure.problem = f"{traffic.injected_fault}: {failure.problem}"
            raise

    async def _verify_outcome(self, call: ProbedCall, traffic: Traffic) -> None:
        is_error = call.has_succeeded and is_error_result(call.return_value) and not self._success_looks_like_error
        false_success = Mismatch(
            "the tool's result would be committed as a success, and its effect is missing",
            advice.RETURNED_ERROR_FIX if is_error else advice.SWALLOWED_ERROR_FIX,
        )
        await check_reported_outcome(self._session, call, false_refusal=_FALSE_REFUSAL, false_success=false_success)
        if call.has_succeeded:
            await self._verify_success(traffic, is_error=is_error)
        elif not call.declares_no_effect:
            await self._recover(call)

    async def _verify_success(self, traffic: Traffic, *, is_error: bool) -> None:
        """Check a result that the fence would commit: it must have one effect, and must not deny it."""
        # The author's `failed=` may accept an error in an optional step after the write, such as a notification.
        is_accepted = self._tool.failed is not None and traffic.has_answered_write
        if is_error and not is_accepted:
            problem = "the tool returns an error that hides its effect, so the caller may repeat the call"
            raise CheckFailedError(problem, fix=advice.RETURNED_ERROR_FIX)
        await self._expect_one_effect("the tool succeeds", advice.SDK_RETRY_FIX)

    async def _recover(self, call: ProbedCall) -> None:
        """Recover a call whose outcome is unknown, as the fence would: look it up, retry if safe, otherwise undo."""
        is_found = await self._look_up(call)
        for _ in range(_MAX_RETRIES):
            is_retry_safe = self._tool.idempotent or is_found is False  # None means unknown
            if is_found or not is_retry_safe or not call.is_retryable:
                break
            await self._session.send(call, "is retried by the fence")
            if call.has_succeeded:
                await self._expect_one_effect("the fence's retry succeeds", advice.FENCE_RETRY_FIX)
                return
            is_found = await self._look_up(call)

        if is_found:
            await self._expect_one_effect("lookup finishes the call", advice.PARTIAL_EFFECT_FIX)
        elif self._tool.undo is not None:
            await undo_until_settled(self._session, call)
        elif is_found is False and not call.has_nested_calls:
            problem = "lookup finds nothing, so the call counts as absent, and it changed the state"
            await self._session.expect_restored(self._session.start_state, problem, advice.PARTIAL_EFFECT_FIX)

    async def _look_up(self, call: ProbedCall) -> bool | None:
        """Return whether the tool's lookup finds the call, or None if there is no lookup or it raises."""
        if self._tool.lookup is None:
            return None
        session = self._session
        await session.wait_out_lag()
        async for _ in session.poll(session.wait_timeout_s):
            try:
                if await session.look_up(call, "when the network is back") is not None:
                    return True
            except CheckFailedError:
                return None
            before = session.start_state
            state = await session.observe()
            if state == before or not StateChange.between(before, state).matches(self._baselines):
                break  # only a complete effect is worth waiting for
        return False

    async def _expect_one_effect(self, outcome: str, fix: str) -> None:
        session = self._session
        before = session.start_state
        state = await session.wait_for_change()
        change = StateChange.between(before, state)
        steps = tuple(session.recorder.steps)  # for the report, before the baseline calls below clear them
        # The last baseline waits as long as the faulted call took, in case the state changes with time alone.
        delays_s = [0.0] * (_EXTRA_BASELINES - 1) + [time.monotonic() - self._call_started_s]
        # If the backend accepts no more calls, use the baselines collected so far.
        with suppress(CannotRepeatError):
            while delays_s and not change.matches(self._baselines):
                await self._run_baseline(observe_after_s=delays_s.pop(0))
        if change.matches(self._baselines):
            return
        expected = "a change as from {} to {}".format(*format_difference(*self._last_baseline_states))
        observed = "a change from {} to {}".format(*format_difference(before, state))
        problem = f"{outcome}, and the effect is not that of one call"
        raise CheckFailedError(problem, expected, observed, fix, steps=steps)
