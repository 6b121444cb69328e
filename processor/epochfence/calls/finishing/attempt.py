"""One try of a finishing call. It runs the tool, holds the lease meanwhile, and reports the end.

A try goes on after its caller has left, and after the call is fenced. An answer goes into the log as a Result. An error
goes only into the ledger, because a Result would fence the call while another try or `lookup` can still end the doubt.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Protocol

from epochfence.calls.finishing import rules
from epochfence.calls.finishing.lease import Lease
from epochfence.calls.finishing.opened_call import OpenedCall, retry_delay_ms
from epochfence.calls.finishing.retry_rules import FailedAttempt, Reaction, reaction_to
from epochfence.calls.inner_calls import InnerCallsStandError, is_caused_by, take_back_inner_calls
from epochfence.calls.lookup_polling import poll_lookup
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import RunEvent, RunningCall, effect_of
from epochfence.clients import tracing
from epochfence.clients.attempt_verdict import AttemptVerdict, may_be_lagging_read, may_show_later, verdict_of
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.cluster_retries import retry
from epochfence.clients.function_runner import NoEffect, end_of, records_messages, warn_of_outcome, with_message
from epochfence.clients.tool_errors.classification import classify
from epochfence.errors import ClusterError
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.remarks import ERROR
from epochfence.protocol.conventions.tries import Ending, Tries

_STOPPED = "stopped: its planner was closed"


class WaitingCaller(Protocol):
    """The caller that has begun a try."""

    def can_wait_ms(self, delay_ms: int) -> bool:
        """Whether it would still begin a try after this delay."""

    async def wait_for_slot(self) -> bool:
        """Wait until the tool has a thread. Returns False if the caller's time ends first."""

    async def may_try_now(self) -> bool:
        """Whether the tool may run again. Raises ClusterError."""


class Attempt:
    """The try with the number `running.attempt`.

    `is_retry`: an earlier try may have an effect. `previous`: the caller's try before this one.
    """

    def __init__(
        self,
        services: Services,
        request: Request,
        call: OpenedCall,
        running: RunningCall,
        *,
        is_retry: bool,
        before: bytes | None,
        previous: "Attempt | None",
    ) -> None:
        self._services = services
        self._request = request
        self._call = call
        self._running = running
        self._is_retry = is_retry
        self._follows_doubt = is_retry
        """Whether an earlier start of the tool may have an effect, also one under this lease."""
        self._settled_ms = 0
        self._lease = Lease(call.calls, call.ledger, running.run)
        self._before = before
        self._requests: int = running.attempt if previous is None else max(running.attempt, previous._requests + 1)
        """The starts of the tool so far. The ledger lacks those that were repeated after a rate limit."""
        self._is_found = False
        self._retry_after_ms = 0
        self.try_at_ms = 0
        """The time for the caller's next try. 0 if the caller does not wait that long."""
        self.error_remark = ""
        """The error of the tool as the remark of a Result, if the try has raised or a retry was refused."""

    async def run(self, caller: WaitingCaller) -> Reaction:
        """Run the tool. Returns what the caller does next, once the end of the try is in the log."""
        async with self._lease:
            try:
                answer, error, reaction = await self._run_tool(caller)
            except asyncio.CancelledError:  # the fence is closed
                await self._report_error(_STOPPED)
                raise
            if self._running.run.cancelling is not None:
                await asyncio.shield(self._running.run.cancelling)  # the first of the two in the log counts
            if error is None:
                await self._report_answer(answer or b"")
            elif isinstance(error, NoEffect) and reaction is not Reaction.DROP:
                await self._report_no_effect(error)
            else:
                await self._report_error(self._remark_of(error), drops=reaction is Reaction.DROP)
        return reaction

    async def _run_tool(self, caller: WaitingCaller) -> tuple[bytes | None, BaseException | None, Reaction]:
        """The tool's answer or error. A rate limit that the tool has declared is waited out under this try's lease."""
        while True:
            answer, error = await end_of(self._request.execute, self._running)
            if error is None:
                return answer, None, Reaction.GO_ON
            failed = self._note_failure(error, caller)
            reaction = reaction_to(failed, has_lookup=self._call.options.has_lookup)
            if reaction in (Reaction.DROP, Reaction.LEAVE) and self._call.options.has_lookup:
                answer = await self._look_up(error, failed.verdict)
                self._is_found = answer is not None
            if self._is_found:
                return answer, None, Reaction.GO_ON
            if reaction is not Reaction.REPEAT:
                return None, error, reaction
            self._follows_doubt |= failed.verdict is AttemptVerdict.REFUSED
            if not await self._wait_to_repeat(caller):
                return None, error, reaction_to(failed._replace(is_last=True), has_lookup=False)

    async def _look_up(self, error: BaseException, verdict: AttemptVerdict) -> bytes | None:
        """Ask `lookup` before the caller is told of a failure. Only before the undo of a refusal is it polled."""
        tool = self._call.tool
        is_polled = verdict is AttemptVerdict.REFUSED and not self._is_retry
        with suppress(NoEffect):  # the compensation asks again
            return await poll_lookup(
                tool,
                effect_of(self._running, self._before, self._request.labels),
                deadline_s=asyncio.get_running_loop().time() + (tool.timeout_ms + tool.settle_ms) / 1000,
                may_show_later=is_polled and may_show_later(error, follows_doubt=False),
                goes_on=lambda: is_polled and not self._running.run.is_over,
            )
        return None

    def _note_failure(self, error: BaseException, caller: WaitingCaller) -> FailedAttempt:
        """Set the time of the next attempt, and return the facts for the rules."""
        now_ms = self._call.calls.now_ms()
        classified = classify(error)
        asked_ms = classified.retry_after_ms(now_ms)
        delay_ms = retry_delay_ms(self._call, self._requests, asked_ms)
        can_wait = asked_ms is not None and caller.can_wait_ms(delay_ms)
        self._retry_after_ms = 0 if asked_ms is None else now_ms + asked_ms
        self.try_at_ms = now_ms + delay_ms if asked_ms is None or can_wait else 0
        self._settled_ms = self._settled_ms or now_ms + self._call.tool.settle_ms
        can_repeat = self._call.tool.idempotent and now_ms < self._settled_ms and caller.can_wait_ms(delay_ms)
        return FailedAttempt(
            verdict_of(
                error,
                is_declared=isinstance(error, NoEffect),
                follows_doubt=self._follows_doubt,
                trusts_own_status=self._call.tool.trusts_own_status,
            ),
            is_retry=self._is_retry,
            is_last=not self._call.tool.has_attempt_after(self._requests),
            can_wait_out_rate_limit=can_wait and classified.is_rate_limit,
            can_wait_out_lag=can_repeat and may_be_lagging_read(error),
            is_dead_end=isinstance(error, NoBodyError) or is_caused_by(error, self._running.run.dead_inner),
        )

    async def _wait_to_repeat(self, caller: WaitingCaller) -> bool:
        """Wait for `Retry-After` or the backoff. Returns False if the tool must not run again."""
        await asyncio.sleep((self.try_at_ms - self._call.calls.now_ms()) / 1000)
        if not await caller.wait_for_slot():
            return False
        self._requests += 1
        try:
            return await caller.may_try_now() and await self._lease.extend_for_request(self._running.attempt)
        except ClusterError:
            return False

    def _remark_of(self, error: BaseException) -> str:
        why = warn_of_outcome("a tool", self._running.tool, self._running.call_id, error)
        return with_message(why, error, messages=records_messages(self._call.calls.connection))

    # ---- the end of the try -----------------------------------------------------------------------------------------

    async def _report_answer(self, answer: bytes) -> None:
        """Send the answer. If the call was in doubt, the answer says how it was finished."""
        run = self._running.run
        run.apply(RunEvent.RETURNED)
        if self._is_found:
            await self._call.send_answer(answer, FinishedBy.LOOKUP)
        elif self._running.attempt > 1:
            await self._call.send_answer(answer, FinishedBy.ANOTHER_TRY, is_resent=not self._is_retry)
        elif run.is_late:
            with tracing.span("late answer", run.tool.name, call_id=run.call_id):
                await self._call.send_answer(answer, FinishedBy.LATE_ANSWER)
        else:
            await self._call.send_answer(answer, None)

    async def _report_no_effect(self, refusal: NoEffect) -> None:
        await self._lease.stop_renewing()
        if self._follows_doubt:
            self.error_remark = f"{ERROR}{type(refusal.__cause__ or refusal).__name__}"
            await self._record_end(lands_until_ms=0)
        else:
            await report_refusal(self._services, self._call, self._running, refusal)

    async def _report_error(self, remark: str, *, drops: bool = False) -> None:
        """Record the error, and until when the request can still land. `drops` ends the finishing."""
        self.error_remark = remark
        await self._lease.stop_renewing()
        until_deadline_s = max(self._running.run.deadline_s - asyncio.get_running_loop().time(), 0)
        deadline_ms = self._call.calls.now_ms() + round(until_deadline_s * 1000)
        tries = await self._record_end(lands_until_ms=deadline_ms + self._call.tool.settle_ms, drops=drops)
        if tries.ending not in (None, Ending.KEPT):
            await self._call.send_unknown(remark)  # the undo must run again after this try

    async def _record_end(self, lands_until_ms: int, *, drops: bool = False) -> Tries:
        number = self._running.attempt
        until_ms = max(lands_until_ms, rules.held_for_retry_ms(self._call.options, self.try_at_ms))
        if self.try_at_ms:
            until_ms = max(until_ms, self._retry_after_ms)  # no replica closes the call while its caller waits

        def transition(tries: Tries) -> Tries:
            ended = rules.end_try(tries, number, until_ms, self._retry_after_ms)
            return rules.drop(ended, number) if drops else ended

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
