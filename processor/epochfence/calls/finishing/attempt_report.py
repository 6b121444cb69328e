"""Records how one attempt ended, for a tool that is retried instead of undone (`in_doubt="finish"`).

    the payment returned          `report_result`      the call succeeds
    the card was declined         `report_no_effect`   the call fails, unless an earlier request may have worked
    the connection broke          `report_error`       the call stays open

Sending an error as the call's result would abort the call, although a retry could still complete it. So errors go to
the call's *ledger*, a record of attempts that all replicas share. The entry releases the attempt's lease, and says
until when the request may still take effect: the attempt's deadline plus the tool's `settle_ms`.
"""

import asyncio
from functools import partial

from epochfence.calls import landing
from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.lease import AttemptLease
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.finishing.retry_schedule import RetrySchedule
from epochfence.calls.nested_calls import InnerCallsStandError, roll_back_nested_calls
from epochfence.calls.request import Services
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent
from epochfence.clients import function_runner, tracing
from epochfence.clients.cluster_retries import retry
from epochfence.clients.function_runner import NoEffect, warn_unknown_outcome
from epochfence.protocol.conventions.attempts import Attempts
from epochfence.protocol.conventions.finishing import ResultSource
from epochfence.protocol.conventions.reason_codes import ERROR_PREFIX

_ALREADY_PASSED_MS = 0


class AttemptReporter:
    """Reports on the attempt that was called with `context`."""

    def __init__(self, services: Services, call: OpenedCall, context: ExecutionContext, lease: AttemptLease) -> None:
        self._services = services
        self._call = call
        self._context = context
        self._execution = context.run
        self._lease = lease
        self.error_reason = ""  # the reason for the abort, if the caller later runs out of retries or time

    def log_and_format_error(self, error: BaseException) -> str:
        reason = warn_unknown_outcome("a tool", self._context.tool, self._context.call_id, error)
        include_messages = function_runner.should_record_messages(self._call.call_log.connection)
        return function_runner.append_error_detail(reason, error, include_messages=include_messages)

    async def report_result(
        self, result: bytes, *, is_found_by_lookup: bool, is_earlier_attempt_in_doubt: bool
    ) -> None:
        """Send the result to the log, noting how it was obtained unless the first attempt returned it on time."""
        execution = self._execution
        execution.apply(ExecutionEvent.RETURNED)
        if is_found_by_lookup:
            await self._call.send_success(result, ResultSource.LOOKUP)
        elif self._context.attempt > 1:
            await self._call.send_success(result, ResultSource.ANOTHER_TRY, is_resent=not is_earlier_attempt_in_doubt)
        elif execution.is_late:
            with tracing.span("late answer", execution.tool.name, call_id=execution.call_id):
                await self._call.send_success(result, ResultSource.LATE_ANSWER)
        else:
            await self._call.send_success(result, source=None)

    async def report_no_effect(
        self, no_effect: NoEffect, schedule: RetrySchedule, *, may_have_earlier_effect: bool
    ) -> None:
        """Fail the call, unless an earlier request may have had an effect: NoEffect speaks only for the latest."""
        await self._lease.stop_renewing()
        if may_have_earlier_effect:
            self.error_reason = f"{ERROR_PREFIX}{type(no_effect.__cause__ or no_effect).__name__}"
            # This request can have no effect. A later time that an earlier attempt has stored stays in force.
            await self._record_attempt_end(schedule, effect_possible_until_ms=_ALREADY_PASSED_MS)
        else:
            await fail_without_effect(self._services, self._call, self._context, no_effect)

    async def report_error(self, reason: str, schedule: RetrySchedule, *, give_up: bool = False) -> None:
        """Record the error and how long the request may still take effect. With `give_up`, forbid retries."""
        self.error_reason = reason
        await self._lease.stop_renewing()
        now_ms = self._call.call_log.latest_now_ms()
        deadline_s = self._execution.deadline_s + self._execution.lost_s
        deadline_ms = now_ms + round((deadline_s - asyncio.get_running_loop().time()) * 1000)
        until_ms = landing.lands_until_ms(deadline_ms=deadline_ms, ended_ms=now_ms, settle_ms=self._call.tool.settle_ms)
        attempts = await self._record_attempt_end(schedule, until_ms, give_up=give_up)
        if attempt_state.has_ended_without_result(attempts):
            # This or another replica has given up on the call, so it is undone after all. That undo may already have
            # run. An "unknown" result triggers it again, to cover this attempt.
            await self._call.send_unknown(reason)

    async def _record_attempt_end(
        self, schedule: RetrySchedule, effect_possible_until_ms: int, *, give_up: bool = False
    ) -> Attempts:
        """Release the lease. Other replicas must leave the call open while this attempt can act or be retried."""
        attempt_number = self._context.attempt
        until_ms = max(effect_possible_until_ms, schedule.keep_open_until_ms(self._call.options))

        def transition(attempts: Attempts) -> Attempts:
            updated = attempt_state.end_attempt(attempts, attempt_number, until_ms, schedule.retry_after_ends_ms)
            return attempt_state.mark_given_up(updated, attempt_number) if give_up else updated

        return await retry(partial(self._call.ledger.update, transition))


async def fail_without_effect(
    services: Services, call: OpenedCall, context: ExecutionContext, no_effect: NoEffect
) -> None:
    """Fail a call whose current attempt raised NoEffect and whose earlier attempts had no effect.

    Write that to the ledger first, because another caller may have just started a new attempt.
    """
    transition = partial(attempt_state.mark_no_effect, attempt_number=context.attempt)
    attempts = await retry(partial(call.ledger.update, transition))
    has_newer_attempt = attempts.started_count != context.attempt
    if attempt_state.is_late_result_accepted(attempts) or has_newer_attempt:
        return
    try:
        await retry(partial(roll_back_nested_calls, services, context.run, no_effect))
    except InnerCallsStandError as error:  # a nested call's effect remains
        await call.send_unknown(warn_unknown_outcome("a tool", context.tool, context.call_id, error))
        return
    context.run.apply(ExecutionEvent.REFUSED)
    await call.send_no_effect(no_effect.payload)
