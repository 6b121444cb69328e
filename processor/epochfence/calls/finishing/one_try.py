"""One try of a finishing call. It runs the tool, holds the lease meanwhile, and reports the end.

A try goes on after its caller has left, and after the call is fenced. An answer goes into the log as a Result. An error
goes only into the ledger, because a Result would fence the call while another try or `lookup` can still end the doubt.
"""

import asyncio
from functools import partial

from epochfence.calls.finishing import rules
from epochfence.calls.finishing.lease import Lease
from epochfence.calls.finishing.opened_call import OpenedCall, pause_ms
from epochfence.calls.inner_calls import InnerCallsStandError, take_back_inner_calls
from epochfence.calls.request import Request, Services
from epochfence.calls.runs import RunEvent, RunningCall
from epochfence.clients import spans
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.handlers import NoEffect, end_of, records_messages, warn_of_outcome, with_message
from epochfence.clients.retries import retry
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.remarks import ERROR
from epochfence.protocol.conventions.tries import Ending, Tries

_STOPPED = "stopped: its planner was closed"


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
        self._lease = Lease(call.calls, call.ledger, running.run)
        self.error_remark = ""
        """The error of the tool as the remark of a Result, if the try has raised or a retry was refused."""

    async def run(self) -> None:
        """Return when the end of the try is in the log."""
        async with self._lease:
            await self._run_tool()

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
        run.apply(RunEvent.RETURNED)
        if self._running.attempt > 1:
            await self._call.send_answer(answer, FinishedBy.ANOTHER_TRY)
        elif run.is_late:
            with spans.span("late answer", run.tool.name, call_id=run.call_id):
                await self._call.send_answer(answer, FinishedBy.LATE_ANSWER)
        else:
            await self._call.send_answer(answer, None)

    async def _report_no_effect(self, refusal: NoEffect) -> None:
        await self._lease.stop_renewing()
        if self._is_retry:
            self.error_remark = f"{ERROR}{type(refusal.__cause__ or refusal).__name__}"
            try_at_ms = self._call.calls.now_ms() + pause_ms(self._call.tool, self._running.attempt)
            await self._record_end(rules.held_after_refusal_ms(self._call.options, try_at_ms))
        else:
            await report_refusal(self._services, self._call, self._running, refusal)

    async def _report_error(self, remark: str) -> None:
        """Record that this try has raised, and until when its request can still land."""
        self.error_remark = remark
        await self._lease.stop_renewing()
        until_deadline_s = max(self._running.run.deadline_s - asyncio.get_running_loop().time(), 0)
        deadline_ms = self._call.calls.now_ms() + round(until_deadline_s * 1000)
        tries = await self._record_end(lands_until_ms=deadline_ms + self._call.tool.settle_ms)
        if tries.ending not in (None, Ending.KEPT):
            await self._call.send_unknown(remark)  # the undo must run again after this try

    async def _record_end(self, lands_until_ms: int) -> Tries:
        transition = partial(rules.end_try, number=self._running.attempt, lands_until_ms=lands_until_ms)
        return await retry(partial(self._call.ledger.change, transition))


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
    running.run.apply(RunEvent.REFUSED)
    await call.send_refusal(refusal.payload)
