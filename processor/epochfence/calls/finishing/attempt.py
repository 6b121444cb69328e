"""Run one attempt of a tool with `in_doubt="finish"`, which is completed instead of undone if its outcome is unknown.

A payment raises a connection error, so it may or may not have gone through. Sending that to the processor would abort
the call, although a retry or the tool's `lookup` (a search of the backend) could still complete it. So errors go to the
call's *ledger*, a record of its attempts that all replicas share.

`RetryLoop` starts `RecoveryAttempt.run` in its own task, which outlives a timeout or a caller that leaves. A lease
tells other replicas that the attempt is alive. `run` calls `_run_tool`, and then one of:

- `_report_result`, if the tool returned or the lookup found its result;
- `_report_no_effect`, if the tool raised `NoEffect` to declare that it did nothing;
- `_report_error` otherwise.

`choose_failure_action` decides what follows an error. Three of its actions matter here:

    REPEAT         execute the tool again within this attempt
    STOP_WAITING   return to the caller, and leave the call in doubt
    DROP           stop trying to complete the call, so that it is undone or goes to an operator
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import NamedTuple, Protocol

from epochfence.calls.finishing import attempt_state, rules
from epochfence.calls.finishing.lease import AttemptLease
from epochfence.calls.finishing.opened_call import OpenedCall, retry_delay_ms
from epochfence.calls.finishing.retry_rules import FailedAttempt, FailureAction, choose_failure_action
from epochfence.calls.lookup_polling import poll_lookup
from epochfence.calls.nested_calls import InnerCallsStandError, is_caused_by, roll_back_nested_calls
from epochfence.calls.request import Request, Services
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent, build_lookup_effect
from epochfence.clients import function_runner, tracing
from epochfence.clients.attempt_verdict import AttemptVerdict, classify_attempt, may_appear_later, may_be_lagging_read
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.cluster_retries import retry
from epochfence.clients.function_runner import NoEffect, run_and_capture, warn_unknown_outcome
from epochfence.clients.tool_errors.classification import classify
from epochfence.errors import ClusterError
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts
from epochfence.protocol.conventions.finishing import FinishedBy
from epochfence.protocol.conventions.reason_codes import ERROR_PREFIX

_SHUTDOWN_REASON = "stopped: its planner was closed"
_UNSCHEDULED = 0


class WaitingCaller(Protocol):
    def can_wait_ms(self, delay_ms: int) -> bool:
        """Whether the caller would still start an attempt after this delay."""

    async def wait_for_slot(self) -> bool:
        """Wait for a free thread for the tool. Return False if the caller times out first."""

    async def can_retry_now(self) -> bool:
        """Whether the tool may run again. Raises ClusterError."""


class _ToolOutcome(NamedTuple):
    result: bytes | None = None
    error: BaseException | None = None
    action: FailureAction = FailureAction.CONTINUE


class _RetrySchedule(NamedTuple):
    can_wait_out_rate_limit: bool
    can_repeat_during_read_lag: bool


class RecoveryAttempt:
    """One attempt is one lease. It may contain several *executions* of the tool, e.g. after a rate limit.

    `is_retry` is False for the first attempt, and for one that follows a lookup which ruled out any effect. `before` is
    the state that was saved before the tool first ran, and `previous` is this caller's previous attempt.
    """

    def __init__(
        self,
        services: Services,
        request: Request,
        call: OpenedCall,
        running: ExecutionContext,
        *,
        is_retry: bool,
        before: bytes | None,
        previous: "RecoveryAttempt | None",
    ) -> None:
        self._services = services
        self._request = request
        self._call = call
        self._running = running
        self._is_earlier_attempt_in_doubt = is_retry
        self._lease = AttemptLease(call.call_log, call.ledger, running.execution)
        self._before_state = before

        # Updated by `_run_tool`.
        self._is_earlier_execution_in_doubt = is_retry
        earlier_executions = 0 if previous is None else previous._execution_count
        self._execution_count: int = max(running.attempt, earlier_executions + 1)  # over all attempts
        self._is_found_by_lookup = False
        self._read_lag_ends_ms = 0
        self._retry_after_ends_ms = 0

        # Read by `RetryLoop` afterwards.
        self.backoff_until_ms = _UNSCHEDULED
        self.error_reason = ""

    async def run(self, caller: WaitingCaller) -> FailureAction:
        """Run the tool, record the outcome in the log, and return what the caller should do next."""
        async with self._lease:
            try:
                result, error, action = await self._run_tool(caller)
            except asyncio.CancelledError:  # the agent is shutting down
                await self._report_error(_SHUTDOWN_REASON)
                raise
            if self._running.run.cancel_task is not None:
                # Whichever reaches the log first wins, so let a pending cancellation go before the result.
                await asyncio.shield(self._running.run.cancel_task)
            if error is None:
                await self._report_result(result or b"")
            elif isinstance(error, NoEffect) and action is not FailureAction.DROP:
                await self._report_no_effect(error)
            else:
                await self._report_error(self._log_and_format_error(error), drop=action is FailureAction.DROP)
        return action

    async def _run_tool(self, caller: WaitingCaller) -> _ToolOutcome:
        """Execute the tool. REPEAT it after a rate limit, or a 404 from a read that may lag behind its own write."""
        has_lookup = self._call.options.has_lookup
        while True:
            result, error = await run_and_capture(self._request.execute, self._running)
            if error is None:
                return _ToolOutcome(result)
            schedule = self._schedule_retry(error, caller)
            failure = self._describe_failure(error, schedule)
            action = choose_failure_action(failure, has_lookup=has_lookup)
            is_giving_up = action in (FailureAction.DROP, FailureAction.STOP_WAITING)
            if is_giving_up and has_lookup:
                result = await self._look_up(error, failure.verdict)
                if result is not None:
                    self._is_found_by_lookup = True
                    return _ToolOutcome(result)
            if action is not FailureAction.REPEAT:
                return _ToolOutcome(error=error, action=action)
            # REFUSED: the backend rejected one request, but the tool's earlier requests may have worked.
            self._is_earlier_execution_in_doubt |= failure.verdict is AttemptVerdict.REFUSED
            if not await self._wait_to_repeat(caller):
                action = choose_failure_action(failure._replace(is_last=True), has_lookup=has_lookup)
                return _ToolOutcome(error=error, action=action)

    async def _look_up(self, error: BaseException, verdict: AttemptVerdict) -> bytes | None:
        """Check the backend for the effect: once, or repeatedly if a rejection is about to trigger the undo."""
        tool = self._call.tool
        should_poll = verdict is AttemptVerdict.REFUSED and not self._is_earlier_attempt_in_doubt
        # NoEffect can be ignored here, because the lookup runs again before any undo.
        with suppress(NoEffect):
            return await poll_lookup(
                tool,
                build_lookup_effect(self._running, self._before_state, self._request.labels),
                deadline_s=asyncio.get_running_loop().time() + (tool.timeout_ms + tool.settle_ms) / 1000,
                may_appear_later=should_poll and may_appear_later(error, earlier_in_doubt=False),
                should_continue=lambda: should_poll and not self._running.run.rejects_nested_calls,  # until an abort
            )
        return None

    def _schedule_retry(self, error: BaseException, caller: WaitingCaller) -> _RetrySchedule:
        """Set three times on the log's clock, and return which delays the caller can afford.

        _retry_after_ends_ms   now + the backend's `Retry-After`, or 0 without one
        backoff_until_ms            now + the retry delay, unless `Retry-After` is too long for the caller
        _read_lag_ends_ms      the first error + `settle_ms`, the time that an effect may need to appear
        """
        now_ms = self._call.call_log.now_ms()
        classified = classify(error)
        retry_after_ms = classified.retry_after_ms(now_ms)
        delay_ms = retry_delay_ms(self._call, self._execution_count, retry_after_ms)
        can_honor_retry_after = retry_after_ms is not None and caller.can_wait_ms(delay_ms)
        self._retry_after_ends_ms = 0 if retry_after_ms is None else now_ms + retry_after_ms
        self.backoff_until_ms = now_ms + delay_ms if retry_after_ms is None or can_honor_retry_after else _UNSCHEDULED
        self._read_lag_ends_ms = self._read_lag_ends_ms or now_ms + self._call.tool.settle_ms
        can_repeat = self._call.tool.idempotent and now_ms < self._read_lag_ends_ms and caller.can_wait_ms(delay_ms)
        return _RetrySchedule(can_honor_retry_after and classified.is_rate_limit, can_repeat)

    def _describe_failure(self, error: BaseException, schedule: _RetrySchedule) -> FailedAttempt:
        return FailedAttempt(
            classify_attempt(
                error,
                is_declared_no_effect=isinstance(error, NoEffect),
                earlier_in_doubt=self._is_earlier_execution_in_doubt,
                trusts_own_status=self._call.tool.trusts_own_status,
            ),
            is_retry=self._is_earlier_attempt_in_doubt,
            is_last=not self._call.tool.has_attempt_after(self._execution_count),
            can_wait_out_rate_limit=schedule.can_wait_out_rate_limit,
            can_wait_out_lag=schedule.can_repeat_during_read_lag and may_be_lagging_read(error),
            is_permanent=isinstance(error, NoBodyError) or is_caused_by(error, self._running.run.failed_nested_ids),
        )

    async def _wait_to_repeat(self, caller: WaitingCaller) -> bool:
        """Wait for `Retry-After` or the backoff. Returns False if the tool must not run again."""
        await asyncio.sleep((self.backoff_until_ms - self._call.call_log.now_ms()) / 1000)
        if not await caller.wait_for_slot():
            return False
        self._execution_count += 1
        try:
            return await caller.can_retry_now() and await self._lease.extend_for_resend(self._running.attempt)
        except ClusterError:
            return False

    def _log_and_format_error(self, error: BaseException) -> str:
        reason = warn_unknown_outcome("a tool", self._running.tool, self._running.call_id, error)
        include_messages = function_runner.should_record_messages(self._call.call_log.connection)
        return function_runner.append_error_detail(reason, error, include_messages=include_messages)

    async def _report_result(self, result: bytes) -> None:
        run = self._running.run
        run.apply(ExecutionEvent.RETURNED)
        if self._is_found_by_lookup:
            await self._call.send_success(result, FinishedBy.LOOKUP)
        elif self._running.attempt > 1:
            follows_empty_lookup = not self._is_earlier_attempt_in_doubt
            await self._call.send_success(result, FinishedBy.ANOTHER_TRY, is_resent=follows_empty_lookup)
        elif run.is_late:
            with tracing.span("late answer", run.tool.name, call_id=run.call_id):
                await self._call.send_success(result, FinishedBy.LATE_ANSWER)
        else:
            await self._call.send_success(result, finished_by=None)

    async def _report_no_effect(self, no_effect: NoEffect) -> None:
        """Fail the call, unless an earlier execution may have had an effect: NoEffect speaks only for the latest."""
        await self._lease.stop_renewing()
        if self._is_earlier_execution_in_doubt:
            self.error_reason = f"{ERROR_PREFIX}{type(no_effect.__cause__ or no_effect).__name__}"
            await self._record_attempt_end(effect_possible_until_ms=0)
        else:
            await fail_without_effect(self._services, self._call, self._running, no_effect)

    async def _report_error(self, reason: str, *, drop: bool = False) -> None:
        """Record the error and how long the request may still take effect. With `drop`, give up on finishing."""
        self.error_reason = reason
        await self._lease.stop_renewing()
        until_deadline_s = max(self._running.run.deadline_s - asyncio.get_running_loop().time(), 0)
        deadline_ms = self._call.call_log.now_ms() + round(until_deadline_s * 1000)
        attempts = await self._record_attempt_end(deadline_ms + self._call.tool.settle_ms, drop=drop)
        has_ended_without_result = attempts.outcome not in (None, AttemptOutcome.KEPT)
        if has_ended_without_result:
            # The undo may already have run. This triggers it again, so that it covers this attempt.
            await self._call.send_unknown(reason)

    async def _record_attempt_end(self, effect_possible_until_ms: int, *, drop: bool = False) -> Attempts:
        """Release the lease, and store until when other replicas must leave the call open.

        That is while this attempt can still take effect, and while its caller waits to retry.
        """
        attempt_number = self._running.attempt
        until_ms = max(effect_possible_until_ms, rules.reserved_until_ms(self._call.options, self.backoff_until_ms))
        if self.backoff_until_ms != _UNSCHEDULED:
            until_ms = max(until_ms, self._retry_after_ends_ms)

        def transition(attempts: Attempts) -> Attempts:
            updated = attempt_state.end_attempt(attempts, attempt_number, until_ms, self._retry_after_ends_ms)
            return attempt_state.mark_unknown(updated, attempt_number) if drop else updated

        return await retry(partial(self._call.ledger.update, transition))


async def fail_without_effect(
    services: Services, call: OpenedCall, running: ExecutionContext, no_effect: NoEffect
) -> None:
    """Fail a call whose current attempt raised NoEffect and whose earlier attempts had no effect.

    Update the ledger first, because another caller may have just started a new attempt.
    """
    transition = partial(attempt_state.mark_no_effect, attempt_number=running.attempt)
    attempts = await retry(partial(call.ledger.update, transition))
    has_late_result = attempts.outcome is AttemptOutcome.KEPT
    has_newer_attempt = attempts.started_count != running.attempt
    if has_late_result or has_newer_attempt:
        return
    try:
        await retry(partial(roll_back_nested_calls, services, running.execution, no_effect))
    except InnerCallsStandError as error:  # a nested call's effect remains
        await call.send_unknown(warn_unknown_outcome("a tool", running.tool, running.call_id, error))
        return
    running.execution.apply(ExecutionEvent.REFUSED)
    await call.send_no_effect(no_effect.payload)
