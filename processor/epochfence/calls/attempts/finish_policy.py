"""One attempt of a tool that is retried instead of undone (`in_doubt="finish"`). `RetryLoop` decides when one is due.

The attempt invokes the tool once, or again to wait out a rate limit or *read lag*: an idempotent tool writes an order,
reads it back, and gets a 404, which can last for `settle_ms`. Every invocation counts for `max_attempts`. Then:

    the payment returned          `_report_result`      the call succeeds
    the card was declined         `_report_no_effect`   the call fails, unless an earlier request may have worked
    the connection broke          `_report_error`       the call stays open

Sending an error as the call's result would abort the call, although a retry could still complete it. So errors go to
the call's attempt ledger. The entry releases the lease, and says until when the request may still take effect: the
attempt's deadline plus the tool's `settle_ms`. Times in `_ms` use the log's clock.
"""

import asyncio
import zlib
from functools import partial
from typing import NamedTuple

from epochfence.calls import landing, tracing
from epochfence.calls.attempts import attempt_state
from epochfence.calls.attempts.lease import AttemptLease
from epochfence.calls.attempts.lookup import Polling, compute_backoff_ms
from epochfence.calls.attempts.retry_rules import FailedInvocation, FailureAction, choose_failure_action
from epochfence.calls.attempts.runner import AttemptRunner, ToolOutcome
from epochfence.calls.finishing import rules
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.finishing.waiting_caller import WaitingCaller
from epochfence.calls.ledgers.attempts import Attempts
from epochfence.calls.nested_calls import InnerCallsStandError, is_caused_by, roll_back_nested_calls
from epochfence.calls.request import Services
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent
from epochfence.clients import function_runner
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.function_runner import NoEffect, warn_unknown_outcome
from epochfence.clients.round_trip import retry
from epochfence.clients.tool_errors.classification import (
    AttemptVerdict,
    classify,
    classify_attempt,
    may_appear_later,
    may_be_lagging_read,
)
from epochfence.errors import ClusterError
from epochfence.wire.event_ids import ERROR_PREFIX, ResultSource

_SHUTDOWN_REASON = "stopped: its planner was closed"
_ALREADY_PASSED_MS = 0


class RetrySchedule(NamedTuple):
    """When the tool may run again: after an exponential backoff, or the backend's `Retry-After` if that is longer."""

    backoff_until_ms: int | None = None
    """None if no retry is planned: there was no error, or `Retry-After` is longer than the caller will wait."""
    retry_after_ends_ms: int = 0
    """0 if the backend sent no `Retry-After`."""
    read_lag_ends_ms: int = 0
    """Until then, the backend's reads may miss the tool's own write. Counted from the attempt's first error."""
    can_wait_out_rate_limit: bool = False
    can_repeat_during_read_lag: bool = False

    def keep_open_until_ms(self, options: rules.RecoveryOptions) -> int:
        """Return until when other replicas must leave the call open for this retry. Without one, a past time."""
        if self.backoff_until_ms is None:
            return rules.reserved_until_ms(options, backoff_until_ms=0)
        return max(rules.reserved_until_ms(options, self.backoff_until_ms), self.retry_after_ends_ms)


class FinishPolicy(AttemptRunner):
    """With `is_earlier_attempt_in_doubt`, the card may already be charged, so a declined attempt fails no call."""

    _lease: AttemptLease
    _context: ExecutionContext  # set when the attempt starts
    _failure: FailedInvocation  # set when the tool raises

    def __init__(
        self, services: Services, caller: WaitingCaller, call: OpenedCall, *, is_earlier_attempt_in_doubt: bool
    ) -> None:
        super().__init__(services, caller.request, caller.prerequisites, caller.execution, call.ledger)
        self._caller = caller
        self._call = call
        self._is_earlier_attempt_in_doubt = is_earlier_attempt_in_doubt
        # Unlike `_is_earlier_attempt_in_doubt`, this also covers repeats within this attempt.
        self._may_have_earlier_effect = is_earlier_attempt_in_doubt
        self._before_state: bytes | None = None
        self._invocation_count = 0  # over all attempts
        self._action = FailureAction.CONTINUE
        self.schedule = RetrySchedule()
        self.error_reason = ""  # the reason for the abort, if the caller later runs out of retries or time

    async def run_after(
        self, previous: "FinishPolicy | None", context: ExecutionContext, before_state: bytes | None
    ) -> FailureAction:
        """Make the attempt, and return what the caller should do: CONTINUE after a success."""
        earlier_invocations = 0 if previous is None else previous._invocation_count
        self._invocation_count = max(context.attempt, earlier_invocations + 1)
        self._context = context
        self._before_state = before_state
        outcome = await self.run()
        return FailureAction.CONTINUE if outcome.error is None else self._action

    # ---- invoking the tool -------------------------------------------------------------------------------------------

    async def _execute(self) -> ToolOutcome:
        try:
            while True:
                outcome = await self._invoke(self._context, self._before_state)
                if outcome.error is None or self._action is not FailureAction.REPEAT:
                    return outcome  # a lookup's refusal can be ignored, because the lookup runs again before any undo
                # The backend rejected one request, but the tool's earlier requests may have worked.
                self._may_have_earlier_effect |= self._failure.verdict is AttemptVerdict.REFUSED
                if not await self._wait_to_repeat():
                    last_failure = self._failure._replace(is_last=True)
                    self._action = choose_failure_action(last_failure, has_lookup=self._call.options.has_lookup)
                    return outcome
        except asyncio.CancelledError:  # the agent is shutting down
            await self._report_error(_SHUTDOWN_REASON)
            raise

    def _handle_error(self, error: BaseException) -> Polling | None:
        """Choose the next action. If that is to give up, search the backend first, normally just once.

        But say the tool writes an order, reads it back, and gets a 404 from a lagging replica. That looks like a
        refusal, and would get the order undone. So keep searching, until this call or its parent is aborted.
        If an earlier attempt is in doubt, a refusal does not lead to an undo, so one search is enough.
        """
        tool, has_lookup = self._call.tool, self._call.options.has_lookup
        self.schedule = self._schedule_retry(error)
        self._failure = self._describe_failure(error)
        self._action = choose_failure_action(self._failure, has_lookup=has_lookup)
        if not has_lookup or self._action not in (FailureAction.GIVE_UP, FailureAction.STOP_WAITING):
            return None
        is_refused = self._failure.verdict is AttemptVerdict.REFUSED
        would_undo_for_refusal = is_refused and not self._is_earlier_attempt_in_doubt
        return Polling(
            deadline_s=asyncio.get_running_loop().time() + (tool.timeout_ms + tool.settle_ms) / 1000,
            # Such a 404 leaves it open whether the order will appear. A rejected write rules that out.
            may_appear_later=would_undo_for_refusal and may_appear_later(error, earlier_in_doubt=False),
            should_continue=lambda: would_undo_for_refusal and not self.execution.rejects_nested_calls,
        )

    def _schedule_retry(self, error: BaseException) -> RetrySchedule:
        tool, now_ms = self._call.tool, self._call_log.now_ms()
        classified = classify(error)
        retry_after_ms = classified.retry_after_ms(now_ms)
        backoff_ms = compute_backoff_ms(tool, self._invocation_count)
        # Jitter comes from the call's id, to spread out calls that fail together and keep seeded tests deterministic.
        jitter_ms = zlib.crc32(f"{self._call.ref} {self._invocation_count}".encode()) % (backoff_ms // 2)
        delay_ms = max(backoff_ms - jitter_ms, (retry_after_ms or 0) + jitter_ms)
        can_wait = self._caller.can_wait_ms(delay_ms)
        read_lag_ends_ms = self.schedule.read_lag_ends_ms or now_ms + tool.settle_ms
        return RetrySchedule(
            backoff_until_ms=now_ms + delay_ms if retry_after_ms is None or can_wait else None,
            retry_after_ends_ms=0 if retry_after_ms is None else now_ms + retry_after_ms,
            read_lag_ends_ms=read_lag_ends_ms,
            can_wait_out_rate_limit=can_wait and retry_after_ms is not None and classified.is_rate_limit,
            can_repeat_during_read_lag=can_wait and tool.idempotent and now_ms < read_lag_ends_ms,
        )

    def _describe_failure(self, error: BaseException) -> FailedInvocation:
        is_result_unserializable = isinstance(error, NoBodyError)
        return FailedInvocation(
            classify_attempt(
                error,
                is_declared_no_effect=isinstance(error, NoEffect),
                earlier_in_doubt=self._may_have_earlier_effect,
                # If set, the tool's own `ShopError(status=400)` counts as an HTTP 400.
                trusts_own_status=self._call.tool.trusts_own_status,
            ),
            is_earlier_attempt_in_doubt=self._is_earlier_attempt_in_doubt,
            is_last=not self._call.tool.has_attempt_after(self._invocation_count),
            can_wait_out_rate_limit=self.schedule.can_wait_out_rate_limit,
            can_wait_out_lag=self.schedule.can_repeat_during_read_lag and may_be_lagging_read(error),
            is_permanent=is_result_unserializable or is_caused_by(error, self.execution.failed_nested_ids),
        )

    async def _wait_to_repeat(self) -> bool:
        """Wait for the backoff and a thread. Return False if the caller has left or the call may no longer run."""
        backoff_until_ms = self.schedule.backoff_until_ms or 0
        await asyncio.sleep((backoff_until_ms - self._call_log.now_ms()) / 1000)
        if not await self._caller.wait_for_thread():
            return False
        self._invocation_count += 1
        try:
            may_repeat = await self._caller.try_prepare_repeat()
            return may_repeat and await self._lease.extend_for_repeat(self._context.attempt)
        except ClusterError:
            return False

    # ---- reporting ---------------------------------------------------------------------------------------------------

    async def _report(self, outcome: ToolOutcome) -> None:
        error, gives_up = outcome.error, self._action is FailureAction.GIVE_UP
        if error is None:
            await self._report_result(outcome)
        elif isinstance(error, NoEffect) and not gives_up:
            await self._report_no_effect(error)
        else:
            reason = warn_unknown_outcome("a tool", self._context.tool, self._context.call_id, error)
            include_messages = function_runner.should_record_messages(self._call_log.connection)
            reason = function_runner.append_error_detail(reason, error, include_messages=include_messages)
            await self._report_error(reason, give_up=gives_up)

    async def _report_result(self, outcome: ToolOutcome) -> None:
        """Send the result to the log, noting how it was obtained unless the first attempt returned it on time."""
        execution, result = self.execution, outcome.result
        execution.apply(ExecutionEvent.RETURNED)
        if outcome.is_found_by_lookup:
            await self._call.send_success(result, ResultSource.LOOKUP)
        elif self._context.attempt > 1:
            is_resent = not self._is_earlier_attempt_in_doubt
            await self._call.send_success(result, ResultSource.ANOTHER_TRY, is_resent=is_resent)
        elif execution.is_late:
            with tracing.span("late answer", execution.tool.name, call_id=execution.call_id):
                await self._call.send_success(result, ResultSource.LATE_ANSWER)
        else:
            await self._call.send_success(result, source=None)

    async def _report_no_effect(self, no_effect: NoEffect) -> None:
        """Fail the call, unless an earlier request may have had an effect: NoEffect speaks only for the latest."""
        await self._lease.stop_renewing()
        if self._may_have_earlier_effect:
            self.error_reason = f"{ERROR_PREFIX}{type(no_effect.__cause__ or no_effect).__name__}"
            # This request can have no effect. A later time that an earlier attempt has stored stays in force.
            await self._record_attempt_end(effect_possible_until_ms=_ALREADY_PASSED_MS)
        else:
            await fail_without_effect(self._services, self._call, self._context, no_effect)

    async def _report_error(self, reason: str, *, give_up: bool = False) -> None:
        """Record the error and how long the request may still take effect. With `give_up`, forbid retries."""
        self.error_reason = reason
        await self._lease.stop_renewing()
        now_ms = self._call_log.latest_now_ms()
        deadline_s = self.execution.deadline_s + self.execution.lost_s
        deadline_ms = now_ms + round((deadline_s - asyncio.get_running_loop().time()) * 1000)
        until_ms = landing.lands_until_ms(deadline_ms=deadline_ms, ended_ms=now_ms, settle_ms=self._call.tool.settle_ms)
        attempts = await self._record_attempt_end(until_ms, give_up=give_up)
        if attempt_state.has_ended_without_result(attempts):
            # This or another replica has given up on the call, so it is undone after all. That undo may already have
            # run. An "unknown" result triggers it again, to cover this attempt.
            await self._call.send_unknown(reason)

    async def _record_attempt_end(self, effect_possible_until_ms: int, *, give_up: bool = False) -> Attempts:
        """Release the lease. Other replicas must leave the call open while this attempt can act or be retried."""
        attempt_number = self._context.attempt
        until_ms = max(effect_possible_until_ms, self.schedule.keep_open_until_ms(self._call.options))

        def transition(attempts: Attempts) -> Attempts:
            updated = attempt_state.end_attempt(attempts, attempt_number, until_ms, self.schedule.retry_after_ends_ms)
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
