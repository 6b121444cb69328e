"""When a call leaves the state file under `outcomes_retention_ms`, and when its record is written again.

Kafka deletes old records of `outcomes` by their age, without tombstones. An unresolved call is spared by publishing it
again after a third of the retention. So even a failover just before that moment leaves a third to spare.
"""

from collections.abc import Sequence
from typing import NamedTuple

from epochfence.stories.story import Story

_NEVER_MS = 2**63 - 1


class Review(NamedTuple):
    is_unresolved: bool
    next_at_ms: int | None  # None: the call has expired


def get_refresh_interval_ms(retention_ms: int) -> int:
    return retention_ms // 3


def review_call(summaries: Sequence[Story], now_ms: int, retention_ms: int, log_retention_ms: int | None) -> Review:
    """Review the calls with one id and their undos. They stay while the processor may still decide about them."""
    is_unresolved = any(summary.state.is_open for summary in summaries)
    # A file from before release 0.8.0 learns the processor's retention only with the next decision.
    if is_unresolved or log_retention_ms is None:
        return Review(is_unresolved, next_at_ms=now_ms + get_refresh_interval_ms(retention_ms))
    changed_at_ms = max((summary.changed_at_ms for summary in summaries), default=0)
    expires_at_ms = min(changed_at_ms + max(retention_ms, log_retention_ms), _NEVER_MS)
    return Review(is_unresolved=False, next_at_ms=expires_at_ms if expires_at_ms > now_ms else None)
