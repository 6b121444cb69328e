"""Exponential backoff, in whatever time unit the caller uses."""

from collections.abc import Iterator
from itertools import count
from typing import TypeVar

Delay = TypeVar("Delay", int, float)

_MAX_DOUBLINGS = 62


def backoff_delay(retry_count: int, initial: Delay, cap: Delay) -> Delay:
    """Return `initial * 2**retry_count`, limited to `cap`."""
    return min(initial * (1 << min(retry_count, _MAX_DOUBLINGS)), cap)


def grow_allowance(allowance: Delay, waited: Delay, step: Delay) -> Delay:
    """Allow twice the latest wait, but grow gradually, so that one long stall does not yield a huge lease."""
    return min(2 * waited, 2 * allowance + step)


def backoff_delays(initial: Delay, cap: Delay) -> Iterator[Delay]:
    return (backoff_delay(retry_count, initial, cap) for retry_count in count())
