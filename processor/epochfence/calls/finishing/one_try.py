"""One try of a finishing call. It runs the tool, holds the lease meanwhile, and reports the end.

A try goes on after its caller has left, and after the call is fenced. An answer goes into the log as a Result. An error
goes only into the ledger, because a Result would fence the call while another try or `lookup` can still end the doubt.
"""

import asyncio
from contextlib import suppress
from functools import partial

from epochfence.calls.finishing import rules
from epochfence.calls.finishing.opened_call import OpenedCall, pause_ms
from epochfence.calls.inner_calls import InnerCallsStandError, take_back_inner_calls
from epochfence.calls.request import Request, Services
from epochfence.calls.runs import Happened, RunningCall
from epochfence.clients import spans
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.handlers import NoEffect, end_of, records_messages, warn_of_outcome, with_message
from epochfence.clients.retries import retry
from epochfence.errors import ClusterError
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.remarks import ERROR
from epochfence.protocol.conventions.tries import Ending, Tries
from epochfence.system.lazy_timer import LazyTimer

_SHORTEST_LEASE_MS = 2_000
_LEASES_IN_AN_AGE = 8
_STOPPED = "stopped: its planner was closed"


def lease_ms(timeout_ms: int) -> int:
    """The length of a lease that is written into the ledger."""
    return max(timeout_ms, _SHORTEST_LEASE_MS)


class OneTry:
    """The try with the number `running.attempt`. `is_retry`: an earlier try may have an effect."""

    def __init__(
        self, services: Services, request: Request, call: OpenedCall, running: RunningCall, *, is_retry: bool
    ) -> None:
        self._services = services
        self._request = request
        self._call = call
        self._running = running
        self._is_retry = is_retry
        self._renewing: asyncio.Task[None] | None = None
        self.error_remark = ""
        """The error of the tool as the remark of a Result, if the try has raised or a retry was refused."""

    async def run(self) -> None:
        """Return when the end of the try is in the log."""
        first_renewal = LazyTimer(self._running.deadline_s, self._begin_renewals)
        try:
            await self._run_tool()
        finally:
            first_renewal.cancel()
            await self._end_renewals()

    async def _run_tool(self) -> None:
        """Run the tool, and report its answer, its refusal or its error."""
        run = self._running.run
        try:
            answer, error = await end_of(self._request.execute, self._running)
        except asyncio.CancelledError:  # the fence is closed
            await self._report_error(_STOPPED)
            raise
        if run.cancelling is not None:
            await asyncio.shield(run.cancelling)  # the first of the two in the log counts
        if error is None:
            await self._report_answer(answer or b"")
        elif isinstance(error, NoEffect):
            await self._report_no_effect(error)
        elif isinstance(error, NoBodyError):  # the tool has succeeded, and another try would give the same answer
            await self._call.drop(self._remark_of(error))
        else:
            await self._report_error(self._remark_of(error))

    def _remark_of(self, error: BaseException) -> str:
        why = warn_of_outcome("a tool", self._running.tool, self._running.call_id, error)
        if records_messages(self._call.calls.connection):
            return with_message(why, error)
        return why

    # ---- the end of the try -----------------------------------------------------------------------------------------

    async def _report_answer(self, answer: bytes) -> None:
        """Send the answer. If the call was in doubt, the answer says how it was finished."""
        run = self._running.run
        run.meets(Happened.RETURNED)
        if self._running.attempt > 1:
            await self._call.send_answer(answer, FinishedBy.ANOTHER_TRY)
        elif run.is_late:
            with spans.span("late answer", run.tool.name, call_id=run.call_id):
                await self._call.send_answer(answer, FinishedBy.LATE_ANSWER)
        else:
            await self._call.send_answer(answer, None)

    async def _report_no_effect(self, refusal: NoEffect) -> None:
        await self._end_renewals()
        if self._is_retry:
            self.error_remark = f"{ERROR}{type(refusal.__cause__ or refusal).__name__}"
            try_at_ms = self._call.calls.now_ms() + pause_ms(self._call.tool, self._running.attempt)
            await self._record_end(rules.held_after_refusal_ms(self._call.means, try_at_ms))
        else:
            await report_refusal(self._services, self._call, self._running, refusal)

    async def _report_error(self, remark: str) -> None:
        """Record that this try has raised, and until when its request can still land."""
        self.error_remark = remark
        await self._end_renewals()
        until_deadline_s = max(self._running.run.deadline_s - asyncio.get_running_loop().time(), 0)
        deadline_ms = self._call.calls.now_ms() + round(until_deadline_s * 1000)
        tries = await self._record_end(lands_until_ms=deadline_ms + self._call.tool.settle_ms)
        if tries.ending not in (None, Ending.KEPT):
            await self._call.send_unknown(remark)  # the undo must run again after this try

    async def _record_end(self, lands_until_ms: int) -> Tries:
        transition = partial(rules.end_try, number=self._running.attempt, lands_until_ms=lands_until_ms)
        return await retry(partial(self._call.ledger.change, transition))

    # ---- the lease --------------------------------------------------------------------------------------------------

    def _begin_renewals(self) -> None:
        self._renewing = asyncio.create_task(self._renew())

    async def _renew(self) -> None:
        """The leases grow with the age of the try, so a tool that hangs for days writes few entries."""
        began_ms = self._call.calls.now_ms()
        while True:
            age_ms = self._call.calls.now_ms() - began_ms
            length_ms = max(lease_ms(self._call.tool.timeout_ms), age_ms // _LEASES_IN_AN_AGE)
            transition = partial(rules.renew_lease, lease_until_ms=self._call.calls.now_ms() + length_ms)
            with suppress(ClusterError):
                tries = await self._call.ledger.change(transition)
                if tries.ending is not None:
                    return
            await asyncio.sleep(length_ms / 2_000)

    async def _end_renewals(self) -> None:
        """A renewal that is still on its way does no harm: others then wait for one lease longer."""
        if self._renewing is not None:
            self._renewing.cancel()
            await asyncio.wait([self._renewing])


async def report_refusal(services: Services, call: OpenedCall, running: RunningCall, refusal: NoEffect) -> None:
    """End a call whose try `running.attempt` was refused, after earlier tries without an effect.

    The ledger comes first, because another caller may just have begun a further try.
    """
    transition = partial(rules.refuse, number=running.attempt)
    tries = await retry(partial(call.ledger.change, transition))
    if tries.ending is Ending.KEPT or tries.begun != running.attempt:
        return
    try:
        await retry(partial(take_back_inner_calls, services, running.run, refusal))
    except InnerCallsStandError as error:
        await call.send_unknown(warn_of_outcome("a tool", running.tool, running.call_id, error))
        return
    running.run.meets(Happened.REFUSED)
    await call.send_refusal(refusal.payload)
