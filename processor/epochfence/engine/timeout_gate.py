"""Holds back a Timeout until the replies (results and compensations) that the broker received first are fetched.

An open Kafka transaction hides all later records in its partition from a read_committed consumer, even those of other
producers. A result that arrived in time could thus lose to its Timeout. Only the high watermark reveals such records,
so a Timeout waits until the consumer reaches its *barrier*: the high watermark when the Timeout was first seen. The
barrier is fixed, so a producer that always has a transaction open cannot starve the Timeout.

A frozen leader also hides records (kafka/leader_ends.py). If the known high watermark is stale when a Timeout is first
seen, the next one that is valid for that moment becomes the barrier.

Later records in `timeouts` wait too, to preserve offset order, while the other inputs continue. Nothing is persisted:
the partition's next owner simply waits again. See docs/protocol.md, "Merge order".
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
"""A placeholder above every offset, so that an unresolved barrier is never reached."""
_BY_TIMEOUTS_TO: Final = attrgetter("timeouts_to")
_BY_SEEN_S: Final = attrgetter("seen_s")


class InputEnd(NamedTuple):
    """Where fetching an input has stopped. The offsets in [fetched_to, high_watermark) are hidden."""

    fetched_to: int
    high_watermark: int
    valid_until_s: float = math.inf
    """A Timeout that is first seen after this time cannot rely on the high watermark."""


class _Barrier(NamedTuple):
    """An input's high watermark when the Timeouts before the offset `timeouts_to` were first seen."""

    timeouts_to: int
    high_watermark: int
    seen_s: float


def get_awaited_inputs(event: Event | None) -> tuple[int, ...]:
    """Return the inputs that could hold a reply for the epoch being timed out."""
    if not isinstance(event, Timeout) or event.incarnation == NO_INCARNATION:  # the latter is only a state query
        return ()
    return (RESULTS_INDEX,) if event.epoch == 1 else REPLY_INPUTS  # epoch 1 runs the tool, so only a result can reply


def may_hide_earlier_reply(*, timeout_at_ms: int, barrier: int, fetched_to: int, newest_fetched_ms: int) -> bool:
    """Whether an input may have a record that is not fetched yet and precedes a Timeout in merge order."""
    return fetched_to < barrier and newest_fetched_ms <= timeout_at_ms


class TimeoutGate:
    """The gate of one partition. `decode` decodes `timeouts` records. Times in seconds are monotonic."""

    def __init__(self, merge: Merge, decode: EventDecoder) -> None:
        self._merge = merge
        self._decode = decode
        self._barriers: dict[int, list[_Barrier]] = {}
        self._cached_offset = -1
        self._cached_inputs: tuple[int, ...] = ()
        self._expired_offset = -1
        self.waiting_since_s: float | None = None
        """When the oldest held Timeout was first seen."""

    def update(self, ends: Mapping[int, InputEnd], now_s: float, max_wait_s: float) -> int:
        """Set which Timeouts the merge holds. Return how many were just released for exceeding `max_wait_s`.

        `ends` covers the reply inputs that the merge considers fully fetched.
        """
        self._merge.hold_from(TIMEOUTS_INDEX, None)  # release all
        self.waiting_since_s = None
        timeouts = self._merge.get_records(TIMEOUTS_INDEX)
        uncertain_ends = {
            input_index: end
            for input_index, end in ends.items()
            if end.fetched_to < end.high_watermark or end.valid_until_s < now_s
        }
        if not timeouts or not uncertain_ends:
            return 0
        for input_index, end in ends.items():
            barrier = _Barrier(timeouts[-1].offset + 1, _UNKNOWN_WATERMARK, now_s)
            self._add_barrier(input_index, barrier, timeouts[0].offset)
            self._resolve_barriers(input_index, end)
        expired = 0
        for timeout in timeouts:
            since_s = self._get_wait_start_s(timeout, uncertain_ends) if timeout.offset > self._expired_offset else None
            if since_s is None:
                continue
            if now_s - since_s < max_wait_s:
                self._merge.hold_from(TIMEOUTS_INDEX, timeout.offset)
                self.waiting_since_s = since_s
                break
            self._expired_offset = timeout.offset
            expired += 1
        return expired

    def _add_barrier(self, input_index: int, barrier: _Barrier, first_undecided: int) -> None:
        barriers = self._barriers.setdefault(input_index, [])
        del barriers[: bisect_right(barriers, first_undecided, key=_BY_TIMEOUTS_TO)]
        if not barriers or barriers[-1].timeouts_to < barrier.timeouts_to:
            barriers.append(barrier)

    def _resolve_barriers(self, input_index: int, end: InputEnd) -> None:
        """Assign this high watermark to the unresolved barriers for which it is recent enough."""
        barriers = self._barriers[input_index]
        index = bisect_right(barriers, end.valid_until_s, key=_BY_SEEN_S) - 1
        while index >= 0 and barriers[index].high_watermark == _UNKNOWN_WATERMARK:
            barriers[index] = _Barrier(barriers[index].timeouts_to, end.high_watermark, barriers[index].seen_s)
            index -= 1

    def _get_wait_start_s(self, timeout: InputRecord, uncertain_ends: dict[int, InputEnd]) -> float | None:
        """Return when the Timeout was first seen, or None if it need not wait."""
        for input_index, end in uncertain_ends.items():
            barriers = self._barriers[input_index]
            barrier = barriers[bisect_right(barriers, timeout.offset, key=_BY_TIMEOUTS_TO)]
            may_hide = may_hide_earlier_reply(
                timeout_at_ms=timeout.timestamp_ms,
                barrier=barrier.high_watermark,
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
