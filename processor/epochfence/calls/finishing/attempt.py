"""Runs one attempt of a tool with forward recovery (`in_doubt="finish"`), and records how it ended.

A payment raises a connection error, so it is *in doubt*: it may or may not have gone through. Reporting that as its
result would abort the call, although a retry or the tool's `lookup` (a search of the backend) could still complete it.
So errors go to the call's *ledger*, a record of its attempts that all replicas share. There the attempt also holds a
lease, which shows that it is alive.

After an error, `choose_failure_action` picks one of:

    REPEAT         invoke the tool again within this attempt, as after a rate limit
    FAIL           the tool did nothing (it raised `NoEffect`), so the call fails
    CONTINUE       the caller may start another attempt. Also returned after a success
    LOOKUP_ONLY    the caller keeps searching the backend, but starts no attempt
    STOP_WAITING   the caller returns, and leaves the call in doubt
    GIVE_UP        the call is undone, or goes to an operator
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from epochfence.calls.finishing import attempt_state, rules
from epochfence.calls.finishing.lease import AttemptLease
from epochfence.calls.finishing.opened_call import OpenedCall, retry_delay_ms
from epochfence.calls.finishing.retry_rules import FailedAttempt, FailureAction, choose_failure_action
from epochfence.calls.finishing.waiting_caller import WaitingCaller
from epochfence.calls.lookup_polling import build_lookup_effect, poll_lookup
from epochfence.calls.nested_calls import InnerCallsStandError, is_caused_by, roll_back_nested_calls
from epochfence.calls.request import Services
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent
from epochfence.clients import function_runner, tracing
from epochfence.clients.attempt_verdict import AttemptVerdict, classify_attempt, may_appear_later, may_be_lagging_read
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.cluster_retries import retry
from epochfence.clients.function_runner import NoEffect, run_and_capture, warn_unknown_outcome
from epochfence.clients.tool_errors.classification import classify
from epochfence.errors import ClusterError
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts
from epochfence.protocol.conventions.finishing import ResultSource
from epochfence.protocol.conventions.reason_codes import ERROR_PREFIX

_SHUTDOWN_REASON = "stopped: its planner was closed"

_UNSCHEDULED = 0


class _ToolOutcome(NamedTuple):
    result: bytes | None = None
    error: BaseException | None = None
    action: FailureAction = FailureAction.CONTINUE


class RecoveryAttempt:
    def __init__(
        self,
        services: Services,
        caller: WaitingCaller,
        call: OpenedCall,
        context: ExecutionContext,
        *,
        is_earlier_attempt_in_doubt: bool,
        before_state: bytes | None,
        previous: "RecoveryAttempt | None",
    ) -> None:
        self._services = services
        self._caller = caller
        self._call = call
        self._context = context  # the tool's argument. Its `run` is the call's state in this process
        self._is_earlier_attempt_in_doubt = is_earlier_attempt_in_doubt
        self._lease = AttemptLease(call.call_log, call.ledger, context.run)
        self._before_state = before_state  # the backend's state before the call, for `lookup`

        # Unlike `_is_earlier_attempt_in_doubt`, this also covers repeats within this attempt.
        self._may_have_earlier_effect = is_earlier_attempt_in_doubt
        earlier_invocations = 0 if previous is None else previous._invocation_count
        self._invocation_count: int = max(context.attempt, earlier_invocations + 1)  # over all attempts
        self._is_found_by_lookup = False
        self.schedule = _RetrySchedule()
        self.error_reason = ""

    async def run(self) -> FailureAction:
        """Run the tool, record the outcome in the log, and return what the caller should do next."""
        async with self._lease:
            try:
                result, error, action = await self._run_tool()
            except asyncio.CancelledError:  # the agent is shutting down
                await self._report_error(_SHUTDOWN_REASON)
                raise
            if self._context.run.cancel_task is not None:
                # Whichever reaches the log first wins, so let a pending cancellation go before the result.
                await asyncio.shield(self._context.run.cancel_task)
            if error is None:
                await self._report_result(result or b"")
            elif isinstance(error, NoEffect) and action is not FailureAction.GIVE_UP:
                await self._report_no_effect(error)
            else:
                await self._report_error(self._log_and_format_error(error), give_up=action is FailureAction.GIVE_UP)
        return action

    async def _run_tool(self) -> _ToolOutcome:
        """Invoke the tool. REPEAT it after a rate limit, or a 404 from a read that may lag behind its own write."""
        has_lookup = self._call.options.has_lookup
        while True:
            result, error = await run_and_capture(self._caller.request.execute, self._context)
            if error is None:
                return _ToolOutcome(result)
            self.schedule = _schedule_retry(self._call, self._caller, error, self._invocation_count, self.schedule)
            failure = self._describe_failure(error)
            action = choose_failure_action(failure, has_lookup=has_lookup)
            is_last_chance = action in (FailureAction.GIVE_UP, FailureAction.STOP_WAITING)
            if is_last_chance and has_lookup:
                result = await self._look_up(error, failure.verdict)
                if result is not None:
                    self._is_found_by_lookup = True
                    return _ToolOutcome(result)
            if action is not FailureAction.REPEAT:
                return _ToolOutcome(error=error, action=action)
            # The backend rejected one request, but the tool's earlier requests may have worked.
            self._may_have_earlier_effect |= failure.verdict is AttemptVerdict.REFUSED
            if not await self._wait_to_repeat():
                action = choose_failure_action(failure._replace(is_last=True), has_lookup=has_lookup)
                return _ToolOutcome(error=error, action=action)

    async def _look_up(self, error: BaseException, verdict: AttemptVerdict) -> bytes | None:
        """Search the backend for the result before giving up, normally just once.

        But say the tool writes an order, reads it back, and gets a 404 from a lagging replica. That looks like a
        refusal, and would get the order undone. So keep searching, until this call or its parent is aborted.
        """
        tool = self._call.tool
        may_be_false_refusal = verdict is AttemptVerdict.REFUSED and not self._is_earlier_attempt_in_doubt
        # NoEffect can be ignored here, because the lookup runs again before any undo.
        with suppress(NoEffect):
            return await poll_lookup(
                tool,
                build_lookup_effect(self._context, self._before_state, self._caller.request.labels),
                deadline_s=asyncio.get_running_loop().time() + (tool.timeout_ms + tool.settle_ms) / 1000,
                may_appear_later=may_be_false_refusal and may_appear_later(error, earlier_in_doubt=False),
                should_continue=lambda: may_be_false_refusal and not self._context.run.rejects_nested_calls,
            )
        return None

    def _describe_failure(self, error: BaseException) -> FailedAttempt:
        return FailedAttempt(
            classify_attempt(
                error,
                is_declared_no_effect=isinstance(error, NoEffect),
                earlier_in_doubt=self._may_have_earlier_effect,
                trusts_own_status=self._call.tool.trusts_own_status,  # as in its own `ShopError(status=400)`
            ),
            is_earlier_attempt_in_doubt=self._is_earlier_attempt_in_doubt,
            is_last=not self._call.tool.has_attempt_after(self._invocation_count),
            can_wait_out_rate_limit=self.schedule.can_wait_out_rate_limit,
            can_wait_out_lag=self.schedule.can_repeat_during_read_lag and may_be_lagging_read(error),
            is_permanent=isinstance(error, NoBodyError) or is_caused_by(error, self._context.run.failed_nested_ids),
        )

    async def _wait_to_repeat(self) -> bool:
        """Wait for `Retry-After` or the backoff. Returns False if the tool must not run again."""
        await asyncio.sleep((self.schedule.backoff_until_ms - self._call.call_log.now_ms()) / 1000)
        if not await self._caller.wait_for_slot():
            return False
        self._invocation_count += 1
        try:
            return await self._caller.can_retry_now() and await self._lease.extend_for_resend(self._context.attempt)
        except ClusterError:
            return False

    def _log_and_format_error(self, error: BaseException) -> str:
        reason = warn_unknown_outcome("a tool", self._context.tool, self._context.call_id, error)
        include_messages = function_runner.should_record_messages(self._call.call_log.connection)
        return function_runner.append_error_detail(reason, error, include_messages=include_messages)

    async def _report_result(self, result: bytes) -> None:
        execution = self._context.run
        execution.apply(ExecutionEvent.RETURNED)
        if self._is_found_by_lookup:
            await self._call.send_success(result, ResultSource.LOOKUP)
        elif self._context.attempt > 1:
            is_resent = not self._is_earlier_attempt_in_doubt  # a lookup showed that the earlier requests were lost
            await self._call.send_success(result, ResultSource.ANOTHER_TRY, is_resent=is_resent)
        elif execution.is_late:
            with tracing.span("late answer", execution.tool.name, call_id=execution.call_id):
                await self._call.send_success(result, ResultSource.LATE_ANSWER)
        else:
            await self._call.send_success(result, finished_by=None)

    async def _report_no_effect(self, no_effect: NoEffect) -> None:
        """Fail the call, unless an earlier invocation may have had an effect: NoEffect speaks only for the latest."""
        await self._lease.stop_renewing()
        if self._may_have_earlier_effect:
            self.error_reason = f"{ERROR_PREFIX}{type(no_effect.__cause__ or no_effect).__name__}"
            await self._record_attempt_end(effect_possible_until_ms=0)
        else:
            await fail_without_effect(self._services, self._call, self._context, no_effect)

    async def _report_error(self, reason: str, *, give_up: bool = False) -> None:
        """Record the error and how long the request may still take effect. With `give_up`, forbid retries."""
        self.error_reason = reason
        await self._lease.stop_renewing()
        until_deadline_s = max(self._context.run.deadline_s - asyncio.get_running_loop().time(), 0)
        deadline_ms = self._call.call_log.now_ms() + round(until_deadline_s * 1000)
        attempts = await self._record_attempt_end(deadline_ms + self._call.tool.settle_ms, give_up=give_up)
        has_ended_without_result = attempts.outcome not in (None, AttemptOutcome.KEPT)  # KEPT: a result was accepted
        if has_ended_without_result:
            # The undo may already have run. This triggers it again, so that it covers this attempt.
            await self._call.send_unknown(reason)

    async def _record_attempt_end(self, effect_possible_until_ms: int, *, give_up: bool = False) -> Attempts:
        """Release the lease, and store until when other replicas must leave the call open.

        That is while this attempt can still take effect, and while its caller waits to retry.
        """
        attempt_number = self._context.attempt
        retry_expected_by_ms = rules.reserved_until_ms(self._call.options, self.schedule.backoff_until_ms)
        until_ms = max(effect_possible_until_ms, retry_expected_by_ms)
        if self.schedule.backoff_until_ms != _UNSCHEDULED:
            until_ms = max(until_ms, self.schedule.retry_after_ends_ms)

        def transition(attempts: Attempts) -> Attempts:
            updated = attempt_state.end_attempt(attempts, attempt_number, until_ms, self.schedule.retry_after_ends_ms)
            return attempt_state.mark_unknown(updated, attempt_number) if give_up else updated

        return await retry(partial(self._call.ledger.update, transition))


class _RetrySchedule(NamedTuple):
    """When the tool may run again after an error, by the log's clock."""

    backoff_until_ms: int = _UNSCHEDULED
    """_UNSCHEDULED if the backend's `Retry-After` is longer than the caller will wait."""
    retry_after_ends_ms: int = 0
    """0 if the backend sent no `Retry-After`."""
    read_lag_ends_ms: int = 0
    """Until then, the backend's reads may miss the tool's own write. Counted from the attempt's first error."""
    can_wait_out_rate_limit: bool = False
    can_repeat_during_read_lag: bool = False


def _schedule_retry(
    call: OpenedCall, caller: WaitingCaller, error: BaseException, execution_count: int, previous: _RetrySchedule
) -> _RetrySchedule:
    now_ms = call.call_log.now_ms()
    classified = classify(error)
    retry_after_ms = classified.retry_after_ms(now_ms)
    delay_ms = retry_delay_ms(call, execution_count, retry_after_ms)
    can_honor_retry_after = retry_after_ms is not None and caller.can_wait_ms(delay_ms)
    read_lag_ends_ms = previous.read_lag_ends_ms or now_ms + call.tool.settle_ms
    return _RetrySchedule(
        backoff_until_ms=now_ms + delay_ms if retry_after_ms is None or can_honor_retry_after else _UNSCHEDULED,
        retry_after_ends_ms=0 if retry_after_ms is None else now_ms + retry_after_ms,
        read_lag_ends_ms=read_lag_ends_ms,
        can_wait_out_rate_limit=can_honor_retry_after and classified.is_rate_limit,
        can_repeat_during_read_lag=call.tool.idempotent and now_ms < read_lag_ends_ms and caller.can_wait_ms(delay_ms),
    )


async def fail_without_effect(
    services: Services, call: OpenedCall, context: ExecutionContext, no_effect: NoEffect
) -> None:
    """Fail a call whose current attempt raised NoEffect and whose earlier attempts had no effect.

    Store that outcome first, because another caller may have just started a new attempt.
    """
    transition = partial(attempt_state.mark_no_effect, attempt_number=context.attempt)
    attempts = await retry(partial(call.ledger.update, transition))
    has_late_result = attempts.outcome is AttemptOutcome.KEPT
    has_newer_attempt = attempts.started_count != context.attempt
    if has_late_result or has_newer_attempt:
        return
    try:
        await retry(partial(roll_back_nested_calls, services, context.run, no_effect))
    except InnerCallsStandError as error:  # a nested call's effect remains
        await call.send_unknown(warn_unknown_outcome("a tool", context.tool, context.call_id, error))
        return
    context.run.apply(ExecutionEvent.REFUSED)
    await call.send_no_effect(no_effect.payload)
