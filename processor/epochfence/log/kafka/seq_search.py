"""The arithmetic of `PointLookup`'s search for the offset of a decision. Does no I/O.

Clients refer to a decision by `seq`, its consecutive number in the partition, but Kafka can only seek to an offset.
Offsets grow faster, because transaction markers use them too. So the search interpolates: if earlier reads saw seq 100
at offset 150 and seq 900 at offset 1350 (two *anchors*), then seq 500 is probably near offset 750.
"""

from bisect import bisect_right, insort
from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple

from epochfence.log.interface import Bounds

_LINEAR_SCAN_LIMIT = 60
"""Scanning this many decisions is cheaper than another seek."""
_MAX_ANCHORS = 2_000


class SeqAnchor(NamedTuple):
    seq: int
    offset: int


class SeqSearch:
    """The offsets [low, high) in which the decision `seq` can still be. `anchors` must be sorted."""

    def __init__(self, seq: int, anchors: list[SeqAnchor], bounds: Bounds) -> None:
        low, high = bounds
        self._seq = seq
        self._before, self._after = _find_bracketing_anchors(anchors, seq, low, high)
        self.low = max(low, self._before.offset)
        self.high = high if self._after is None else self._after.offset

    def iter_guesses(self) -> Iterator[int]:
        """Yield offsets to read from, until the range is empty. The caller must narrow it after each."""
        attempt = 0
        while self.low < self.high:
            should_bisect = attempt > 0 and attempt % 2 == 0  # bounds the worst case
            yield (self.low + self.high - 1) // 2 if should_bisect else self._interpolate()
            attempt += 1

    def _interpolate(self) -> int:
        before, after = self._before, self._after
        target_seq = self._seq - _LINEAR_SCAN_LIMIT // 4  # aim slightly early, since scans only go forward
        distance = target_seq - before.seq
        if after is not None:
            distance = distance * (after.offset - before.offset) // (after.seq - before.seq)
        return min(max(before.offset + distance, self.low), self.high - 1)

    def should_scan_from(self, anchor: SeqAnchor) -> bool:
        return 0 <= self._seq - anchor.seq <= _LINEAR_SCAN_LIMIT

    def narrow(self, guess: int, anchor: SeqAnchor) -> None:
        """Rule out one side of `anchor`, the first decision at or after `guess`."""
        if anchor.seq <= self._seq:
            self._before = anchor
            self.low = anchor.offset + 1
        else:
            self._after = anchor
            self.high = guess


def _find_bracketing_anchors(
    anchors: list[SeqAnchor], seq: int, low: int, high: int
) -> tuple[SeqAnchor, SeqAnchor | None]:
    """Return the nearest anchors at or before `seq` and after it. The first defaults to the start of the log."""
    index = bisect_right(anchors, seq, key=attrgetter("seq"))
    before = SeqAnchor(0, min(low - 1, 0))  # an imaginary decision before seq 1, at an offset below `low`
    if index and low <= anchors[index - 1].offset < high:
        before = anchors[index - 1]
    # Check the offset too, since the seqs of a torn transaction are used again, which puts its anchors out of order.
    has_after = index < len(anchors) and before.offset < anchors[index].offset < high
    return before, anchors[index] if has_after else None


def add_anchor(anchors: list[SeqAnchor], anchor: SeqAnchor) -> None:
    if len(anchors) >= _MAX_ANCHORS:
        del anchors[::2]
    insort(anchors, anchor)
