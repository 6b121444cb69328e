"""Holds back a Timeout until the replies (results and compensations) that the broker received first are fetched.

`Merge` orders the input topics by timestamp, but only sees fetched records. Suppose a timely result is at offset 12,
behind another producer's open transaction at offset 10. A read_committed consumer stops at 10, so the Timeout would
win. Only the high watermark, 13, reveals the hidden records. So the scheduler keeps calling `update`:

1. `_add_barrier` gives the newly seen Timeouts a *barrier*: the offset that fetching a reply topic must reach first.
2. `_fill_in_watermarks` sets it to the high watermark, once that is known to be recent. The barrier never moves again,
   so a producer that always has a transaction open cannot starve the Timeout.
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
from epochfence.protocol.conventions.state_queries import NO_INCARNATION
from epochfence.protocol.events import Event, Timeout
from epochfence.wire.codec import EventDecoder
from epochfence.wire.schemas import INPUT_TOPICS

TIMEOUTS_INDEX: Final[int] = INPUT_TOPICS.index("timeouts")
RESULTS_INDEX: Final[int] = INPUT_TOPICS.index("results")
REPLY_INPUTS: Final[tuple[int, ...]] = (RESULTS_INDEX, INPUT_TOPICS.index("compensations"))
_UNKNOWN_WATERMARK: Final[int] = 1 << 60
"""A watermark that fetching never reaches."""
_BY_TIMEOUTS_END: Final = attrgetter("timeouts_end")
_BY_SEEN_S: Final = attrgetter("seen_s")


class InputEnd(NamedTuple):
    """Where fetching an input has stopped. The offsets in [fetched_to, high_watermark) are hidden.

    The watermark may be stale: if its broker hangs, a new leader accepts records beyond it. So it is trusted only until
    `valid_until_s`, and a Timeout that is first seen later must wait for a fresher one.
    """

    fetched_to: int
    high_watermark: int
    valid_until_s: float = math.inf


class _Barrier(NamedTuple):
    """The reply offset (`high_watermark`) that the Timeouts first seen at `seen_s` wait for.

    Two barriers with `timeouts_end` 5 and 8 cover the Timeouts at offsets up to 4, and from 5 to 7.
    """

    timeouts_end: int
    high_watermark: int
    seen_s: float


def get_awaited_inputs(event: Event | None) -> tuple[int, ...]:
    """Return the inputs that could hold a reply for the epoch being timed out."""
    if not isinstance(event, Timeout) or event.incarnation == NO_INCARNATION:  # a state query, sent as a Timeout
        return ()
    return (RESULTS_INDEX,) if event.epoch == 1 else REPLY_INPUTS  # epoch 1 runs the tool, so only a result can reply


def may_hide_earlier_reply(*, timeout_at_ms: int, watermark: int, fetched_to: int, newest_fetched_ms: int) -> bool:
    """Whether an unfetched record may precede the Timeout. None can once a record newer than it has been fetched."""
    return fetched_to < watermark and newest_fetched_ms <= timeout_at_ms


class TimeoutGate:
    """The gate of one partition. `decode` decodes `timeouts` records. Times in seconds are monotonic."""

    def __init__(self, merge: Merge, decode: EventDecoder) -> None:
        self._merge = merge
        self._decode = decode
        self._barriers: dict[int, list[_Barrier]] = {}  # by input, oldest first
        self._cached_offset = -1
        self._cached_inputs: tuple[int, ...] = ()
        self._last_overdue_offset = -1
        self.waiting_since_s: float | None = None
        """When the oldest held Timeout was first seen."""

    def update(self, ends: Mapping[int, InputEnd], now_s: float, max_wait_s: float) -> int:
        """Set which Timeouts the merge holds. Return how many were just released for exceeding `max_wait_s`.

        `ends` covers the reply inputs that the merge considers fully fetched.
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
            barrier = _Barrier(timeouts[-1].offset + 1, _UNKNOWN_WATERMARK, now_s)
            self._add_barrier(input_index, barrier, timeouts[0].offset)
            self._fill_in_watermarks(input_index, end)
        overdue_count = 0
        for timeout in timeouts:
            is_overdue = timeout.offset <= self._last_overdue_offset
            since_s = None if is_overdue else self._get_wait_start_s(timeout, hidden_or_stale_ends)
            if since_s is None:
                continue
            if now_s - since_s < max_wait_s:
                self._merge.hold_from(TIMEOUTS_INDEX, timeout.offset)
                self.waiting_since_s = since_s
                break
            self._last_overdue_offset = timeout.offset
            overdue_count += 1
        return overdue_count

    def _add_barrier(self, input_index: int, barrier: _Barrier, first_undecided: int) -> None:
        """Drop the barriers whose Timeouts are all decided, and append this one if it covers new Timeouts."""
        barriers = self._barriers.setdefault(input_index, [])
        del barriers[: bisect_right(barriers, first_undecided, key=_BY_TIMEOUTS_END)]
        has_new_timeouts = not barriers or barriers[-1].timeouts_end < barrier.timeouts_end
        if has_new_timeouts:
            barriers.append(barrier)

    def _fill_in_watermarks(self, input_index: int, end: InputEnd) -> None:
        """Assign this high watermark to the barriers that still lack one, if it is recent enough for them."""
        barriers = self._barriers[input_index]
        index = bisect_right(barriers, end.valid_until_s, key=_BY_SEEN_S) - 1
        while index >= 0 and barriers[index].high_watermark == _UNKNOWN_WATERMARK:
            barriers[index] = _Barrier(barriers[index].timeouts_end, end.high_watermark, barriers[index].seen_s)
            index -= 1

    def _get_wait_start_s(self, timeout: InputRecord, ends: dict[int, InputEnd]) -> float | None:
        """Return when the Timeout was first seen, or None if it need not wait."""
        for input_index, end in ends.items():
            barriers = self._barriers[input_index]
            barrier = barriers[bisect_right(barriers, timeout.offset, key=_BY_TIMEOUTS_END)]
            may_hide = may_hide_earlier_reply(
                timeout_at_ms=timeout.timestamp_ms,
                watermark=barrier.high_watermark,
                fetched_to=end.fetched_to,
                newest_fetched_ms=self._merge.get_newest_ms(input_index),
            )
            if may_hide and input_index in self._decode_awaited_inputs(timeout):
                return barrier.seen_s
        return None

    def _decode_awaited_inputs(self, timeout: InputRecord) -> tuple[int, ...]:
        if timeout.offset != self._cached_offset:
            self._cached_offset = timeout.offset
            try:
                self._cached_inputs = get_awaited_inputs(self._decode(timeout.key, timeout.value))
            except ClusterError:
                # The schema is unavailable, so assume the worst case.
                self._cached_inputs = REPLY_INPUTS
        return self._cached_inputs
