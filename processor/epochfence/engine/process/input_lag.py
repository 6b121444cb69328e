"""Estimates an input's lag in seconds from periodic samples of its end offset.

If the end was 100 five seconds ago and offset 99 is still undecided, the lag is at least five seconds. This needs no
record timestamps, so it keeps growing even if the worker fetches nothing.
"""

from collections import deque
from typing import NamedTuple

_MAX_ENDS = 1_000


class _End(NamedTuple):
    offset: int
    seen_s: float


class InputLag:
    """The sampled end offsets that the worker has not reached. `decided_to` is the first undecided offset."""

    def __init__(self) -> None:
        self._ends: deque[_End] = deque()

    def note_end(self, offset: int, decided_to: int, now_s: float) -> None:
        """Record the last stable offset. A full buffer drops the sample, which can only understate the lag."""
        while self._ends and self._ends[0].offset <= decided_to:
            self._ends.popleft()
        newest = self._ends[-1].offset if self._ends else decided_to
        if offset > newest and len(self._ends) < _MAX_ENDS:
            self._ends.append(_End(offset, now_s))

    def age_s(self, decided_to: int, now_s: float) -> float:
        """Return the time since the oldest undecided record was first seen, or 0."""
        return next((now_s - end.seen_s for end in self._ends if end.offset > decided_to), 0.0)
