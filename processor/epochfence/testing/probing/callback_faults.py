"""The second half of the probe's `network-faults` check: lose each request of the undo and of the lookup.

The fence believes an undo that returns, and a lookup that answers. So one that cannot reach its backend must raise, or
return what the fence recognizes as a failure.

Example: an undo ends in `except RequestException: return False`. Its DELETE is lost, it returns, and the booking is
still there, so the check fails.
"""

from collections.abc import Awaitable, Callable
from functools import partial

from epochfence.calls.tools import PersonNeeded
from epochfence.testing.probing import advice
from epochfence.testing.probing.calls import ProbedCall
from epochfence.testing.probing.exchanges import NetworkFault, Traffic
from epochfence.testing.probing.recorder import CheckFailedError
from epochfence.testing.probing.scenarios import undo_until_settled
from epochfence.testing.probing.session import CannotRepeatError, ProbeSession
from epochfence.testing.probing.shared_scenarios import check_undo_restores
from epochfence.testing.probing.target import Mismatch

_FAULTS = (NetworkFault.REQUEST_LOST_THEN_OUTAGE, NetworkFault.OUTAGE)


class CallbackFaultRunner:
    def __init__(self, session: ProbeSession, reset_and_open_call: Callable[[], Awaitable[ProbedCall]]) -> None:
        self._session = session
        self._reset_and_open_call = reset_and_open_call

    async def run_all(self) -> None:
        tool = self._session.tool
        if tool.lookup is not None:
            call = await self._reset_and_open_call()
            await self._run_with_each_fault(partial(self._check_lookup, call, is_sent=False))
            await self._send(call)
            await self._run_with_each_fault(partial(self._check_lookup, call, is_sent=True))
        if tool.undo is not None:
            for with_result in (True, False):  # an undo often searches only if it has no result
                await self._run_with_each_fault(partial(self._check_undo, with_result=with_result))

    async def _run_with_each_fault(self, check: Callable[[Traffic], Awaitable[None]]) -> None:
        baseline = Traffic()
        await check(baseline)
        exempt = {}
        if baseline.stateful_connections:  # if they outlive the run, their clients may never reconnect
            second_baseline = Traffic()
            await check(second_baseline)
            exempt = second_baseline.find_persistent_connections(baseline)
        for peer in exempt.values():
            self._session.results.add_note(advice.PERSISTENT_CONNECTION_NOTE.format(peer))
        for fault in _FAULTS:
            for number in baseline.list_targets(fault):
                if fault is NetworkFault.OUTAGE:  # only a new connection can be refused, so close the kept ones
                    await check(Traffic(exempt=exempt, disable_keep_alive=True))
                await check(Traffic(fault, number, exempt=exempt))

    async def _send(self, call: ProbedCall, traffic: Traffic | None = None) -> None:
        session = self._session
        await session.send(call, traffic=traffic)
        if not call.has_succeeded:
            raise CannotRepeatError(f"an equal call {session.describe_outcome(call)}")
        await session.wait_for_effect(advice.REUSED_KEY_FIX)
        await session.wait_out_lag()

    async def _check_lookup(self, call: ProbedCall, traffic: Traffic, *, is_sent: bool) -> None:
        session = self._session
        when = "after its request" if is_sent else "before its request is sent"

        async def is_found(traffic: Traffic) -> bool:
            return await session.look_up(call, when, traffic) is not None

        try:
            if await is_found(Traffic(disable_keep_alive=traffic.fault is NetworkFault.OUTAGE)) != is_sent:
                return  # it lags, or finds an earlier call, so a wrong answer would not be due to the fault
            is_wrong = await is_found(traffic) != is_sent
        except CheckFailedError:
            return  # it cannot tell, and says so
        if is_wrong and traffic.injected_fault:
            problem = "reports an effect as absent" if is_sent else "finds a call that never reached the backend"
            raise CheckFailedError(f"{traffic.injected_fault}: lookup {problem}", fix=advice.SWALLOWED_LOOKUP_ERROR_FIX)

    async def _check_undo(self, traffic: Traffic, *, with_result: bool) -> None:
        session = self._session
        call = await self._reset_and_open_call()
        # The undo may share the tool's client.
        await self._send(call, Traffic(disable_keep_alive=True) if traffic.fault is NetworkFault.OUTAGE else None)
        try:
            await session.undo_once(call, traffic, with_result=with_result)
        except CheckFailedError as failure:
            if not isinstance(failure.__cause__, PersonNeeded):
                session.recorder.record_step(failure.problem)
                await self._retry_undo(call, with_result=with_result)
            return
        if traffic.injected_fault:
            problem = f"{traffic.injected_fault}: the undo returned, and the state is not as before the call"
            await session.expect_restored(session.start_state, problem, advice.SWALLOWED_UNDO_ERROR_FIX)
        elif await session.observe() != session.start_state:  # its search lags
            await self._retry_undo(call, with_result=with_result)

    async def _retry_undo(self, call: ProbedCall, *, with_result: bool) -> None:
        session = self._session
        try:
            if with_result:
                mismatch = Mismatch("the undo's retry has not restored the state")
                await check_undo_restores(session, call, mismatch, when="once more")
            else:
                await undo_until_settled(session, call)
        except CheckFailedError as failure:
            if not isinstance(failure.__cause__, PersonNeeded):
                failure.fix = advice.INTERRUPTED_UNDO_FIX
                raise
