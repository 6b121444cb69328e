"""The lag of an input in seconds. It comes from the times at which the input's end was seen to move.

So it needs no record, and also grows while the worker fetches nothing.
"""

from collections import deque
from typing import NamedTuple

_MAX_ENDS = 1_000


class _End(NamedTuple):
    offset: int
    seen_s: float


class InputLag:
    """The ends of one input that are not reached yet. `decided_to`: the offset before which everything is decided."""

    def __init__(self) -> None:
        self._ends: deque[_End] = deque()

    def note_end(self, offset: int, decided_to: int, now_s: float) -> None:
        """Take the last stable offset. An end that finds no room is noted later, so the age is never too high."""
        while self._ends and self._ends[0].offset <= decided_to:
            self._ends.popleft()
        newest = self._ends[-1].offset if self._ends else decided_to
        if offset > newest and len(self._ends) < _MAX_ENDS:
            self._ends.append(_End(offset, now_s))

    def age_s(self, decided_to: int, now_s: float) -> float:
        """The time since the oldest undecided record was first seen, or 0."""
        return next((now_s - end.seen_s for end in self._ends if end.offset > decided_to), 0.0)
