"""Exponential backoff. The delays have the unit of the arguments."""

from collections.abc import Iterator
from itertools import count
from typing import TypeVar

Delay = TypeVar("Delay", int, float)

_MAX_DOUBLINGS = 62


def backoff(earlier_delays: int, first: Delay, cap: Delay) -> Delay:
    """The next delay: `first`, doubled for each earlier delay, and at most `cap`."""
    return min(first * (1 << min(earlier_delays, _MAX_DOUBLINGS)), cap)


def backoffs(first: Delay, cap: Delay) -> Iterator[Delay]:
    """All delays in turn, without end."""
    return (backoff(earlier_delays, first, cap) for earlier_delays in count())
