"""Estimates an input's lag in seconds from periodic samples of its end offset.

If the end was 100 five seconds ago and offset 99 is still undecided, the lag is at least five seconds. This needs no
record timestamps, so it keeps growing even if the worker fetches nothing.
"""

from collections import deque
from typing import NamedTuple

_MAX_SAMPLES = 1_000


class _EndSample(NamedTuple):
    offset: int
    seen_s: float


class InputLag:
    """The sampled end offsets that the worker has not reached. `decided_to` is the first undecided offset."""

    def __init__(self) -> None:
        self._samples: deque[_EndSample] = deque()

    def add_sample(self, offset: int, decided_to: int, now_s: float) -> None:
        """Record the last stable offset. A full buffer drops the sample, which can only understate the lag."""
        while self._samples and self._samples[0].offset <= decided_to:
            self._samples.popleft()
        newest = self._samples[-1].offset if self._samples else decided_to
        if offset > newest and len(self._samples) < _MAX_SAMPLES:
            self._samples.append(_EndSample(offset, now_s))

    def get_lag_s(self, decided_to: int, now_s: float) -> float:
        """Return the time since the oldest undecided record was first seen, or 0."""
        return next((now_s - sample.seen_s for sample in self._samples if sample.offset > decided_to), 0.0)
