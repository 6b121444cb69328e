"""Computes when a tool may be executed again after an error. Timestamps use the event log's clock."""

from typing import NamedTuple

from epochfence.calls.finishing.opened_call import OpenedCall, retry_delay_ms
from epochfence.calls.finishing.waiting_caller import WaitingCaller
from epochfence.clients.tool_errors.classification import classify

UNSCHEDULED = 0


class RetrySchedule(NamedTuple):
    backoff_until_ms: int = UNSCHEDULED
    """UNSCHEDULED if the backend's `Retry-After` is longer than the caller will wait."""
    retry_after_ends_ms: int = 0
    """0 if the backend sent no `Retry-After`."""
    read_lag_ends_ms: int = 0
    """Until then, the backend's reads may miss the tool's own write. Counted from the attempt's first error."""
    can_wait_out_rate_limit: bool = False
    can_repeat_during_read_lag: bool = False


def schedule_retry(
    call: OpenedCall, caller: WaitingCaller, error: BaseException, execution_count: int, previous: RetrySchedule
) -> RetrySchedule:
    now_ms = call.call_log.now_ms()
    classified = classify(error)
    retry_after_ms = classified.retry_after_ms(now_ms)
    delay_ms = retry_delay_ms(call, execution_count, retry_after_ms)
    can_honor_retry_after = retry_after_ms is not None and caller.can_wait_ms(delay_ms)
    read_lag_ends_ms = previous.read_lag_ends_ms or now_ms + call.tool.settle_ms
    return RetrySchedule(
        backoff_until_ms=now_ms + delay_ms if retry_after_ms is None or can_honor_retry_after else UNSCHEDULED,
        retry_after_ends_ms=0 if retry_after_ms is None else now_ms + retry_after_ms,
        read_lag_ends_ms=read_lag_ends_ms,
        can_wait_out_rate_limit=can_honor_retry_after and classified.is_rate_limit,
        can_repeat_during_read_lag=call.tool.idempotent and now_ms < read_lag_ends_ms and caller.can_wait_ms(delay_ms),
    )
