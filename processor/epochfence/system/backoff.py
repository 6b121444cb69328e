"""Exponential backoff, in whatever time unit the caller uses."""

from collections.abc import Iterator
from itertools import count
from typing import TypeVar

Delay = TypeVar("Delay", int, float)

_MAX_DOUBLINGS = 62


def backoff(earlier_delays: int, first: Delay, cap: Delay) -> Delay:
    """Return `initial * 2**retry_count`, limited to `cap`."""
    return min(first * (1 << min(earlier_delays, _MAX_DOUBLINGS)), cap)


def backoffs(first: Delay, cap: Delay) -> Iterator[Delay]:
    """Yield successive delays forever."""
    return (backoff(earlier_delays, first, cap) for earlier_delays in count())
