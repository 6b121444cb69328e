"""Works out when a tool may run again after an error. Times use the log's clock.

Normally that is after an exponential backoff, or after the backend's `Retry-After` if that is longer. Two errors can
simply be waited out, provided that the caller waits that long:

- a rate limit with `Retry-After`;
- *read lag*: an idempotent tool writes an order, reads it back, and gets a 404. That can last for `settle_ms`.
"""

import zlib
from typing import NamedTuple

from epochfence.calls.finishing import rules
from epochfence.calls.finishing.lookup_runner import compute_backoff_ms
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.finishing.waiting_caller import WaitingCaller
from epochfence.clients.tool_errors.classification import classify


class RetrySchedule(NamedTuple):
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


def schedule_retry(
    call: OpenedCall, caller: WaitingCaller, error: BaseException, invocation_count: int, previous: RetrySchedule
) -> RetrySchedule:
    now_ms = call.call_log.now_ms()
    classified = classify(error)
    retry_after_ms = classified.retry_after_ms(now_ms)
    delay_ms = _retry_delay_ms(call, invocation_count, retry_after_ms)
    can_honor_retry_after = retry_after_ms is not None and caller.can_wait_ms(delay_ms)
    read_lag_ends_ms = previous.read_lag_ends_ms or now_ms + call.tool.settle_ms
    return RetrySchedule(
        backoff_until_ms=now_ms + delay_ms if retry_after_ms is None or can_honor_retry_after else None,
        retry_after_ends_ms=0 if retry_after_ms is None else now_ms + retry_after_ms,
        read_lag_ends_ms=read_lag_ends_ms,
        can_wait_out_rate_limit=can_honor_retry_after and classified.is_rate_limit,
        can_repeat_during_read_lag=call.tool.idempotent and now_ms < read_lag_ends_ms and caller.can_wait_ms(delay_ms),
    )


def _retry_delay_ms(call: OpenedCall, request_count: int, retry_after_ms: int | None) -> int:
    """Jitter comes from the call's id, to spread out calls that fail together and keep seeded tests deterministic."""
    backoff_ms = compute_backoff_ms(call.tool, request_count)
    jitter_ms = zlib.crc32(f"{call.ref} {request_count}".encode()) % (backoff_ms // 2)
    return max(backoff_ms - jitter_ms, (retry_after_ms or 0) + jitter_ms)
