"""Holds back a Timeout until the replies (results and compensations) that the broker received first are fetched.

`Merge` orders the input topics by timestamp, but only sees fetched records. Suppose a timely result is at offset 12,
behind another producer's open transaction at offset 10. A read_committed consumer stops at 10, so the Timeout would
win. Only the high watermark, 13, reveals the hidden records. So the scheduler keeps calling `update`:

1. Newly seen Timeouts get a *barrier*: the offset that fetching a reply topic must reach before they may pass.
2. That offset is the first up-to-date high watermark, here 13. It never moves again, so a producer that always has a
   transaction open cannot starve the Timeout.
3. The merge holds the first Timeout that must wait, and all behind it. The other inputs continue.

Nothing is persisted: the partition's next owner simply waits again. See docs/protocol.md, "Merge order".
"""

import math
from bisect import bisect_right
from collections.abc import Mapping
from operator import attrgetter
from typing import Final, NamedTuple

from epochfence.engine.merge import InputRecord, Merge
from epochfence.errors import ClusterError
from epochfence.protocol.events import NO_INCARNATION, Event, Timeout
from epochfence.wire.codec import EventDecoder
from epochfence.wire.schemas import INPUT_TOPICS

TIMEOUTS_INDEX: Final[int] = INPUT_TOPICS.index("timeouts")
RESULTS_INDEX: Final[int] = INPUT_TOPICS.index("results")
REPLY_INPUTS: Final[tuple[int, ...]] = (RESULTS_INDEX, INPUT_TOPICS.index("compensations"))
_BY_TIMEOUTS_END: Final = attrgetter("timeouts_end")


class InputEnd(NamedTuple):
    """Where fetching an input has stopped. The offsets in [fetched_to, high_watermark) are hidden.

    The watermark is known to be up to date until the time `valid_until_s`. After that it may be stale: its broker may
    hang while a new leader accepts more records.
    """

    fetched_to: int
    high_watermark: int
    valid_until_s: float = math.inf


class _Barrier:
    """What a group of Timeouts, first seen at `seen_s`, waits for. `timeouts_end` is the offset after the last one."""

    def __init__(self, timeouts_end: int, seen_s: float) -> None:
        self.timeouts_end = timeouts_end
        self.seen_s = seen_s
        self.reply_offset: int | None = None
        """The offset that fetching must reach. None until it is resolved to an up-to-date high watermark."""


class _BarrierQueue:
    """The barriers for one reply topic, oldest first.

    Two barriers with `timeouts_end` 5 and 8 cover the Timeouts at offsets up to 4, and from 5 to 7.
    """

    def __init__(self) -> None:
        self._barriers: list[_Barrier] = []
        self._resolved_count = 0  # they are resolved in order

    def get_covering(self, timeout_offset: int) -> _Barrier:
        return self._barriers[bisect_right(self._barriers, timeout_offset, key=_BY_TIMEOUTS_END)]

    def drop_before(self, timeout_offset: int) -> None:
        count = bisect_right(self._barriers, timeout_offset, key=_BY_TIMEOUTS_END)
        del self._barriers[:count]
        self._resolved_count = max(0, self._resolved_count - count)

    def extend_to(self, timeout_offset: int, now_s: float) -> None:
        """Add a barrier for the Timeouts up to this one, unless they are already covered."""
        if not self._barriers or self._barriers[-1].timeouts_end <= timeout_offset:
            self._barriers.append(_Barrier(timeout_offset + 1, now_s))

    def resolve(self, end: InputEnd) -> None:
        while self._resolved_count < len(self._barriers):
            barrier = self._barriers[self._resolved_count]
            if barrier.seen_s > end.valid_until_s:
                break  # the watermark is older than these Timeouts, so it could miss a reply that preceded them
            barrier.reply_offset = end.high_watermark
            self._resolved_count += 1


def get_awaited_inputs(event: Event | None) -> tuple[int, ...]:
    """Return the inputs that could hold a reply to the attempt (epoch) that is timing out."""
    # A Timeout with NO_INCARNATION only queries a call's state, so it competes with no reply.
    if not isinstance(event, Timeout) or event.incarnation == NO_INCARNATION:
        return ()
    return (RESULTS_INDEX,) if event.epoch == 1 else REPLY_INPUTS  # only later epochs can be compensations


class TimeoutGate:
    """The gate of one partition. `decode` decodes `timeouts` records. Times in seconds are monotonic."""

    def __init__(self, merge: Merge, decode: EventDecoder) -> None:
        self._merge = merge
        self._decode = decode
        self._barriers_by_input = [_BarrierQueue() for _ in INPUT_TOPICS]
        self._cached_offset = -1
        self._cached_inputs: tuple[int, ...] = ()
        self._last_overdue_offset = -1
        self.waiting_since_s: float | None = None
        """When the oldest held Timeout was first seen."""

    def update(self, ends: Mapping[int, InputEnd], now_s: float, max_wait_s: float) -> int:
        """Set which Timeouts the merge holds. Return how many were just released for exceeding `max_wait_s`.

        `ends` has, by input index, the reply topics that are fetched as far as possible, normally to the last stable
        offset. The merge itself waits for the others.
        """
        self._merge.hold_from(TIMEOUTS_INDEX, None)  # release all
        self.waiting_since_s = None
        timeouts = self._merge.get_records(TIMEOUTS_INDEX)
        hidden_or_stale_ends = {
            input_index: end
            for input_index, end in ends.items()
            if end.fetched_to < end.high_watermark or end.valid_until_s < now_s
        }
        if not timeouts or not hidden_or_stale_ends:
            return 0
        for input_index, end in ends.items():
            barriers = self._barriers_by_input[input_index]
            barriers.drop_before(timeouts[0].offset)
            barriers.extend_to(timeouts[-1].offset, now_s)
            barriers.resolve(end)
        overdue_count = 0
        for timeout in timeouts:
            if timeout.offset <= self._last_overdue_offset:
                continue  # already released and counted
            since_s = self._get_wait_start_s(timeout, hidden_or_stale_ends)
            if since_s is None:
                continue
            if now_s - since_s < max_wait_s:
                self._merge.hold_from(TIMEOUTS_INDEX, timeout.offset)
                self.waiting_since_s = since_s
                break
            self._last_overdue_offset = timeout.offset
            overdue_count += 1
        return overdue_count

    def _get_wait_start_s(self, timeout: InputRecord, ends: dict[int, InputEnd]) -> float | None:
        """Return when the Timeout was first seen, or None if it need not wait."""
        for input_index, end in ends.items():
            barrier = self._barriers_by_input[input_index].get_covering(timeout.offset)
            if barrier.reply_offset is not None and end.fetched_to >= barrier.reply_offset:
                continue
            if self._merge.get_newest_ms(input_index) > timeout.timestamp_ms:
                continue  # a reply newer than the Timeout was fetched, so the hidden ones are newer too
            if input_index in self._decode_awaited_inputs(timeout):
                return barrier.seen_s
        return None

    def _decode_awaited_inputs(self, timeout: InputRecord) -> tuple[int, ...]:
        if timeout.offset != self._cached_offset:
            self._cached_offset = timeout.offset
            try:
                self._cached_inputs = get_awaited_inputs(self._decode(timeout.key, timeout.value))
            except ClusterError:
                self._cached_inputs = REPLY_INPUTS  # the schema is unavailable, so assume the worst case
        return self._cached_inputs
