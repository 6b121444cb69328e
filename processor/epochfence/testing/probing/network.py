"""The probe's `network-faults` check: inject each fault at each of a tool's request/response exchanges.

After a fault it recovers as the fence would (lookup, retry or undo), and checks that the backend agrees with the
outcome reported to the caller: exactly one effect after a success, and none after a refusal or an undo. Fault-free
*baseline* calls show what one effect looks like. A call that the fence would escalate to an operator (`PersonNeeded`)
passes, because no wrong outcome is reported.
"""

import asyncio
import time
from contextlib import suppress
from itertools import groupby
from typing import Any
from weakref import WeakSet

from epochfence.calls.tools import PersonNeeded
from epochfence.stories.probe_report import ProbeCheck
from epochfence.testing.probing import advice
from epochfence.testing.probing.calls import ProbedCall
from epochfence.testing.probing.changes import Change, can_compare_amounts
from epochfence.testing.probing.exchanges import Exchange, Fault, Traffic
from epochfence.testing.probing.scenarios import CannotRepeatError, undo_until_settled
from epochfence.testing.probing.session import CheckFailedError, ProbeSession
from epochfence.testing.probing.states import contrasted

_CONTROL_CALLS = 3
"""Extra baseline calls to run before reporting a mismatch. Two baselines can share a timestamp by chance."""
_RETRIES = 2


async def play_network_faults(probe: ProbeSession) -> None:
    """Run the check until its first failure, and record the result in the session."""
    check = ProbeCheck.NETWORK_FAULTS
    if not probe.has_seen_exchange:
        probe.results.add_skip(check, f"the tool made no exchange that the probe can break. {advice.NOT_REACHED}")
        return
    if probe.results.findings:
        return
    faults = _NetworkFaults(probe)
    try:
        with probe.checking(check, is_complete=False):
            await faults.play_all()
    except CannotRepeatError as error:
        probe.results.add_skip(check, f"{error}: give a reset= that lets the tool repeat its call")
        probe.results.add_note("not every network fault was played, so a retry by the tool's SDK may go unnoticed")
    else:
        if faults.played:
            probe.results.add_pass(check)
        probe.results.add_skip(check, "the tool has no connection that the probe may break")
    probe.results.network = f"faults played: {faults.played}. {advice.NOT_REACHED}"
    with probe.checking(check, is_complete=False):
        await probe.clean_up()
        await probe.begin_scenario()


def _without_repeated_polls(exchanges: list[Exchange]) -> list[Exchange]:
    """Reduce each run of identical GET requests to its first two and its last."""
    chosen = []
    for (request, _), equal in groupby(exchanges, lambda exchange: (exchange.request, exchange.peer)):
        run = list(equal)
        if request.startswith("GET "):
            del run[2:-1]
        chosen += run
    return chosen


class _NetworkFaults:
    def __init__(self, probe: ProbeSession) -> None:
        self.played = 0
        self._probe = probe
        self._tool = probe.tool
        self._spared: WeakSet[object] = WeakSet()
        self._healthy: list[Change] = []
        self._healthy_s: list[float] = []
        self._example: tuple[Any, Any] = (None, None)
        """The (before, after) states, shown in the report as the expected change."""
        self._last_fault = ""
        self._began_s = 0.0

    async def play_all(self) -> None:
        first = await self._play_healthy()
        counted = await self._play_healthy()
        # Do not break reused connections of stateful protocols: their clients may never reconnect.
        kept = first.connections & counted.connections
        for connection in kept & WeakSet(counted.sessions):
            self._spared.add(connection)
            self._probe.results.add_note(advice.KEPT_SESSION.format(counted.sessions[connection]))
        if self._spared:
            counted = await self._play_healthy()
        keeps_alive = bool(kept - self._spared)

        answered = [exchange for exchange in counted.exchanges if exchange.is_answered]
        chosen = _without_repeated_polls(answered)
        for fault in Fault:
            ends_keep_alive = fault is Fault.SERVER_GONE_AFTER_ANSWER
            for exchange in chosen:
                # The previous fault closed the keep-alive connection. Reopen it with a baseline call, so that the
                # exchange numbers match the reference.
                if keeps_alive and self.played:
                    await self._play_healthy(ends_keep_alive=ends_keep_alive)
                await self._play(Traffic(fault, exchange.number, spared=self._spared, ends_keep_alive=ends_keep_alive))
        if keeps_alive:
            await self._play_healthy()
        is_restored = self._probe.has_reset or self._tool.undo is not None
        if not is_restored and not can_compare_amounts(self._healthy):
            self._probe.results.add_note(advice.VARYING_NUMBERS)

    async def _open_call(self) -> ProbedCall:
        probe = self._probe
        if not await probe.clean_up():
            raise CannotRepeatError("the undo could not restore the backend")
        await probe.begin_scenario()
        call = await probe.open_call()
        if self._tool.key is None or self._tool.lookup is None:
            return call
        await probe.wait_for_searches()
        if await probe.look_up(call, "before its request is sent") is not None:
            raise CannotRepeatError("lookup finds an earlier call with this key")
        return call

    async def _play_healthy(self, *, ends_keep_alive: bool = False, observe_after_s: float = 0) -> Traffic:
        probe = self._probe
        call = await self._open_call()
        traffic = Traffic(spared=self._spared, ends_keep_alive=ends_keep_alive)
        began_s = time.monotonic()
        await probe.send(call, traffic=traffic)
        self._healthy_s.append(time.monotonic() - began_s)
        if not call.has_succeeded:
            outcome = probe.outcome_of(call)
            if self._last_fault and not any(exchange.is_answered for exchange in traffic.exchanges):
                problem = f"after {self._last_fault}, the next call does not reach the server: it {outcome}"
                raise CheckFailedError(problem, fix=advice.NO_RECONNECT)
            raise CannotRepeatError(f"an equal call {outcome}")
        await asyncio.sleep(observe_after_s)
        is_restored = probe.has_reset or self._tool.undo is not None
        state = await self._wait_for_change() if is_restored else await probe.observe()
        if state == probe.start:
            raise CannotRepeatError("an equal call changes nothing")
        self._healthy.append(Change.between(probe.start, state))
        self._example = (probe.start, state)
        return traffic

    async def _wait_for_change(self) -> Any:
        """Poll until the backend shows a change, and return its state. Return the start state on timeout."""
        async for _ in self._probe.polls(self._probe.patience_s):
            state = await self._probe.observe()
            if state != self._probe.start:
                return state
        return self._probe.start

    async def _play(self, traffic: Traffic) -> None:
        call = await self._open_call()
        self._began_s = time.monotonic()
        await self._probe.send(call, traffic=traffic)
        # The call ended before the targeted exchange. A baseline call verifies that the tool still works.
        if not traffic.played:
            await self._play_healthy()
            return
        self.played += 1
        self._last_fault = traffic.played
        # The backend may still be processing the interrupted request. Allow it 1.5 times a normal call's duration.
        await asyncio.sleep(self._began_s + 1.5 * min(self._healthy_s) - time.monotonic())
        try:
            await self._judge(call)
        except CheckFailedError as failure:
            if isinstance(failure.__cause__, PersonNeeded):
                return
            failure.problem = f"{traffic.played}: {failure.problem}"
            raise

    async def _judge(self, call: ProbedCall) -> None:
        if call.has_succeeded:
            await self._expect_one_effect("the tool succeeds", advice.OWN_RETRY)
        elif call.is_refused:
            problem = "the call is declared to have no effect, and it changed the state"
            await self._probe.expect_restored(self._probe.start, problem, advice.NO_REFUSAL)
        else:
            await self._recover(call)

    async def _recover(self, call: ProbedCall) -> None:
        """Recover a call whose outcome is unknown, as the fence would: look it up, retry if safe, otherwise undo."""
        is_found = await self._look_up(call)
        for _ in range(_RETRIES):
            is_safe = self._tool.idempotent or is_found is False
            if is_found or not is_safe or not call.may_be_retried:
                break
            await self._probe.send(call, "is retried by the fence")
            if call.has_succeeded:
                await self._expect_one_effect("the fence's retry succeeds", advice.FENCE_RETRY)
                return
            is_found = await self._look_up(call)

        if is_found:
            await self._expect_one_effect("lookup finishes the call", advice.HALF_DONE)
        elif self._tool.undo is not None:
            await undo_until_settled(self._probe, call)
        elif is_found is False and not call.has_inner_calls:
            problem = "lookup finds nothing, so the call counts as absent, and it changed the state"
            await self._probe.expect_restored(self._probe.start, problem, advice.HALF_DONE)

    async def _look_up(self, call: ProbedCall) -> bool | None:
        """Return whether the tool's lookup finds the call, or None if there is no lookup or it raises."""
        if self._tool.lookup is None:
            return None
        probe = self._probe
        await probe.wait_for_searches()
        async for _ in probe.polls(probe.patience_s):
            try:
                if await probe.look_up(call, "when the network is back") is not None:
                    return True
            except CheckFailedError:
                return None
            state = await probe.observe()
            if state == probe.start or not Change.between(probe.start, state).is_like(self._healthy):
                break  # only a complete effect is worth waiting for
        return False

    async def _expect_one_effect(self, ending: str, fix: str) -> None:
        probe = self._probe
        before = probe.start
        state = await self._wait_for_change()
        change = Change.between(before, state)
        steps = probe.steps
        # The last control call waits as long as the faulted call took, in case the state changes with time alone.
        delays_s = [0.0] * (_CONTROL_CALLS - 1) + [time.monotonic() - self._began_s]
        # If the backend accepts no more calls, use the baselines collected so far.
        with suppress(CannotRepeatError):
            while delays_s and not change.is_like(self._healthy):
                await self._play_healthy(observe_after_s=delays_s.pop(0))
        if change.is_like(self._healthy):
            return
        expected = "a change as from {} to {}".format(*contrasted(*self._example))
        observed = "a change from {} to {}".format(*contrasted(before, state))
        problem = f"{ending}, and the effect is not that of one call"
        raise CheckFailedError(problem, expected, observed, fix, steps=steps)
