"""Runs one attempt of a tool that is retried instead of undone (`in_doubt="finish"`).

A payment raises a connection error, so it is *in doubt*: it may or may not have gone through. Another attempt, or the
tool's `lookup` (a search of the backend), can still complete it. An *attempt* holds a lease, which shows other replicas
that it is alive. It invokes the tool once, or again to wait out an error. Every invocation counts for `max_attempts`.

After an error, `retry_rules.py` chooses a `FailureAction`. REPEAT is handled here, and the others by the caller.
"""

import asyncio
from contextlib import suppress
from typing import NamedTuple

from epochfence.calls.attempts.lease import AttemptLease
from epochfence.calls.attempts.lookup import build_lookup_argument, poll_lookup
from epochfence.calls.attempts.retry_rules import FailedInvocation, FailureAction, choose_failure_action
from epochfence.calls.finishing.attempt_report import AttemptReporter
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.finishing.retry_schedule import RetrySchedule, schedule_retry
from epochfence.calls.finishing.waiting_caller import WaitingCaller
from epochfence.calls.nested_calls import is_caused_by
from epochfence.calls.request import Services
from epochfence.calls.run_state import ExecutionContext
from epochfence.clients.attempt_verdict import AttemptVerdict, classify_attempt, may_appear_later, may_be_lagging_read
from epochfence.clients.bodies import NoBodyError
from epochfence.clients.function_runner import NoEffect, run_and_capture
from epochfence.errors import ClusterError

_SHUTDOWN_REASON = "stopped: its planner was closed"


class _ToolOutcome(NamedTuple):
    result: bytes | None = None
    error: BaseException | None = None
    action: FailureAction = FailureAction.CONTINUE


class ToolAttempt:
    """`caller` awaits the result, `call` gives access to the shared log, and `context` is passed to the tool."""

    def __init__(
        self,
        services: Services,
        caller: WaitingCaller,
        call: OpenedCall,
        context: ExecutionContext,
        *,
        is_earlier_attempt_in_doubt: bool,
        before_state: bytes | None,
        previous: "ToolAttempt | None",
    ) -> None:
        self._caller = caller
        self._call = call
        self._context = context
        self._execution = context.run
        self._is_earlier_attempt_in_doubt = is_earlier_attempt_in_doubt
        self._lease = AttemptLease(call.call_log, call.ledger, self._execution)
        self._before_state = before_state  # the backend's state before the call, for `lookup`

        # Unlike `_is_earlier_attempt_in_doubt`, this also covers repeats within this attempt.
        self._may_have_earlier_effect = is_earlier_attempt_in_doubt
        earlier_invocations = 0 if previous is None else previous._invocation_count
        self._invocation_count: int = max(context.attempt, earlier_invocations + 1)  # over all attempts
        self._is_found_by_lookup = False
        self.schedule = RetrySchedule()
        self.reporter = AttemptReporter(services, call, context, self._lease)

    async def run(self) -> FailureAction:
        """Run the tool, log the outcome, and return what the caller should do: CONTINUE after a success."""
        async with self._lease:
            try:
                result, error, action = await self._run_tool()
            except asyncio.CancelledError:  # the agent is shutting down
                await self.reporter.report_error(_SHUTDOWN_REASON, self.schedule)
                raise
            if self._execution.cancel_task is not None:
                # Whichever reaches the log first wins, so let a pending cancellation go before the result.
                await asyncio.shield(self._execution.cancel_task)
            if error is None:
                await self.reporter.report_result(
                    result or b"",
                    is_found_by_lookup=self._is_found_by_lookup,
                    is_earlier_attempt_in_doubt=self._is_earlier_attempt_in_doubt,
                )
            elif isinstance(error, NoEffect) and action is not FailureAction.GIVE_UP:
                await self.reporter.report_no_effect(
                    error, self.schedule, may_have_earlier_effect=self._may_have_earlier_effect
                )
            else:
                reason = self.reporter.log_and_format_error(error)
                await self.reporter.report_error(reason, self.schedule, give_up=action is FailureAction.GIVE_UP)
        return action

    async def _run_tool(self) -> _ToolOutcome:
        """Invoke the tool. REPEAT it after a rate limit, or a 404 from a read that may lag behind its own write."""
        has_lookup = self._call.options.has_lookup
        while True:
            result, error = await run_and_capture(self._caller.request.execute, self._context)
            if error is None:
                return _ToolOutcome(result)
            self.schedule = schedule_retry(self._call, self._caller, error, self._invocation_count, self.schedule)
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
        If an earlier attempt is in doubt, a refusal does not lead to an undo, so one search is enough.
        """
        tool = self._call.tool
        would_undo_for_refusal = verdict is AttemptVerdict.REFUSED and not self._is_earlier_attempt_in_doubt
        # Such a 404 leaves it open whether the order will appear. A rejected write rules that out.
        should_retry_empty_lookup = would_undo_for_refusal and may_appear_later(error, earlier_in_doubt=False)
        max_effect_delay_ms = tool.timeout_ms + tool.settle_ms

        def may_poll_again() -> bool:
            is_call_or_parent_aborted = self._execution.rejects_nested_calls
            return would_undo_for_refusal and not is_call_or_parent_aborted

        # NoEffect can be ignored here, because the lookup runs again before any undo.
        with suppress(NoEffect):
            return await poll_lookup(
                tool,
                build_lookup_argument(self._context, self._before_state, self._caller.request),
                deadline_s=asyncio.get_running_loop().time() + max_effect_delay_ms / 1000,
                may_appear_later=should_retry_empty_lookup,
                should_continue=may_poll_again,  # asked before each repeat, after an empty or a failed lookup
            )
        return None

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
            is_permanent=is_result_unserializable or is_caused_by(error, self._execution.failed_nested_ids),
        )

    async def _wait_to_repeat(self) -> bool:
        """Wait for the backoff and a thread. Return False if the caller has left or the call may no longer run."""
        backoff_until_ms = self.schedule.backoff_until_ms or 0
        await asyncio.sleep((backoff_until_ms - self._call.call_log.now_ms()) / 1000)
        if not await self._caller.wait_for_thread():
            return False
        self._invocation_count += 1
        try:
            may_repeat = await self._caller.try_prepare_repeat()
            return may_repeat and await self._lease.extend_for_repeat(self._context.attempt)
        except ClusterError:
            return False
