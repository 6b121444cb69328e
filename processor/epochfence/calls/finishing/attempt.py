"""Runs one attempt of an `in_doubt="finish"` call under its lease, and reports the outcome.

`RetryLoop` starts each attempt in its own task, which keeps running after the caller leaves or the call is fenced
(timed out in the log). A result is sent as a Result event. An error is recorded only in the call's attempt ledger,
because a Result would fence the call while a retry or the tool's `lookup` could still complete it.

A *refusal* is an error that shows the backend rejected the request. A tool declares one by raising `NoEffect`.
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
    """The caller that started an attempt."""

    def can_wait_ms(self, delay_ms: int) -> bool:
        """Whether the caller would still start an attempt after this delay."""

    async def wait_for_slot(self) -> bool:
        """Wait for a free thread for the tool. Return False if the caller times out first."""

    async def may_try_now(self) -> bool:
        """Whether the tool may run again. Raises ClusterError."""


class Attempt:
    """Attempt number `running.attempt` of a call.

    `is_retry` means that an earlier attempt may have had an effect. `before` is the state that was saved before the
    tool first ran, and `previous` is this caller's previous attempt.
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
        """Like `_is_retry`, but also covers earlier executions within this attempt."""
        self._settled_ms = 0
        self._lease = Lease(call.calls, call.ledger, running.run)
        self._before = before
        self._requests: int = running.attempt if previous is None else max(running.attempt, previous._requests + 1)
        """Tool executions so far, including repeats after a rate limit, which the ledger does not count."""
        self._is_found = False
        self._retry_after_ms = 0
        self.try_at_ms = 0
        """When the caller should retry, or 0 if it cannot wait that long."""
        self.error_remark = ""
        """The reason code for a Result event. Set if the attempt raised or a retry was refused."""

    async def run(self, caller: WaitingCaller) -> Reaction:
        """Run the tool, record the outcome in the log, and return what the caller should do next."""
        async with self._lease:
            try:
                answer, error, reaction = await self._run_tool(caller)
            except asyncio.CancelledError:  # the fence is closed
                await self._report_error(_STOPPED)
                raise
            if self._running.run.cancelling is not None:
                # Whichever reaches the log first wins, so let a pending cancellation go before the result.
                await asyncio.shield(self._running.run.cancelling)
            if error is None:
                await self._report_answer(answer or b"")
            elif isinstance(error, NoEffect) and reaction is not Reaction.DROP:
                await self._report_no_effect(error)
            else:
                await self._report_error(self._remark_of(error), drops=reaction is Reaction.DROP)
        return reaction

    async def _run_tool(self, caller: WaitingCaller) -> tuple[bytes | None, BaseException | None, Reaction]:
        """Return (result, error, next action). Rate limits and read lag are waited out under the same lease."""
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
        """Check the backend for the effect before reporting a failure.

        Poll repeatedly only if the error is a refusal that is about to trigger the undo.
        """
        tool = self._call.tool
        is_polled = verdict is AttemptVerdict.REFUSED and not self._is_retry
        # NoEffect can be ignored here, because the compensation repeats the lookup.
        with suppress(NoEffect):
            return await poll_lookup(
                tool,
                effect_of(self._running, self._before, self._request.labels),
                deadline_s=asyncio.get_running_loop().time() + (tool.timeout_ms + tool.settle_ms) / 1000,
                may_show_later=is_polled and may_show_later(error, follows_doubt=False),
                goes_on=lambda: is_polled and not self._running.run.is_over,
            )
        return None

    def _note_failure(self, error: BaseException, caller: WaitingCaller) -> FailedAttempt:
        """Schedule the next attempt and classify the error for `choose_failure_action`."""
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

    async def _report_answer(self, answer: bytes) -> None:
        """Send the result. If the call was in doubt, tag it with how it was recovered."""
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
        """Record the error and how long the request may still take effect. `drop` stops forward recovery."""
        self.error_remark = remark
        await self._lease.stop_renewing()
        until_deadline_s = max(self._running.run.deadline_s - asyncio.get_running_loop().time(), 0)
        deadline_ms = self._call.calls.now_ms() + round(until_deadline_s * 1000)
        tries = await self._record_end(lands_until_ms=deadline_ms + self._call.tool.settle_ms, drops=drops)
        if tries.ending not in (None, Ending.KEPT):
            # The undo may already have run. This triggers it again, so that it covers this attempt.
            await self._call.send_unknown(remark)

    async def _record_end(self, lands_until_ms: int, *, drops: bool = False) -> Tries:
        number = self._running.attempt
        until_ms = max(lands_until_ms, rules.held_for_retry_ms(self._call.options, self.try_at_ms))
        if self.try_at_ms:
            # Keep other replicas from closing the call while its caller waits to retry.
            until_ms = max(until_ms, self._retry_after_ms)

        def transition(tries: Tries) -> Tries:
            ended = rules.end_try(tries, number, until_ms, self._retry_after_ms)
            return rules.drop(ended, number) if drops else ended

        return await retry(partial(self._call.ledger.change, transition))


async def report_refusal(services: Services, call: OpenedCall, running: RunningCall, refusal: NoEffect) -> None:
    """Fail a call whose current attempt was refused and whose earlier attempts had no effect.

    Update the ledger first, because another caller may have just started a new attempt.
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
