"""Fails a call whose tool or lookup raised `NoEffect` to declare that nothing was done, as for a declined card."""

from functools import partial

from epochfence.calls.finishing import attempt_state
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.nested_calls import InnerCallsStandError, roll_back_nested_calls
from epochfence.calls.request import Services
from epochfence.calls.run_state import ExecutionContext, ExecutionEvent
from epochfence.clients.cluster_retries import retry
from epochfence.clients.function_runner import NoEffect, warn_unknown_outcome
from epochfence.protocol.conventions.attempts import AttemptOutcome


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
