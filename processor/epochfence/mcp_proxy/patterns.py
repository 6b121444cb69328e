r"""Matches user-supplied regular expressions under a CPU time limit.

One daemon serves every client of a config, so catastrophic backtracking in a pattern such as `(\w+\s?)+$` would block
them all.
"""

import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache

from epochfence.logger import Logger

log = Logger()

_MATCH_CPU_LIMIT_S = 0.2
_BACKTRACKING_SAMPLES = (
    "The request could not be completed, because it failed again and again." * 2,
    "a" * 60 + "!",
    "1" * 60 + "!",
)


class TooSlowError(Exception):
    """The block exceeded its CPU time limit."""


@contextmanager
def cpu_limit(limit_s: float) -> Iterator[None]:
    """Raise TooSlowError once the block has used `limit_s` of CPU time. Has no effect outside the main thread.

    This uses a signal because `re` holds the GIL while matching, but still runs signal handlers.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handler = signal.signal(signal.SIGVTALRM, _raise_too_slow)
    signal.setitimer(signal.ITIMER_VIRTUAL, limit_s)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous_handler)


def _raise_too_slow(*_: object) -> None:
    raise TooSlowError


def find_match(pattern: str, text: str, *, fullmatch: bool = False) -> re.Match[str] | None:
    """Like `re.search` or `re.fullmatch`, but raise TooSlowError at the CPU limit."""
    compiled = re.compile(pattern)
    with cpu_limit(_MATCH_CPU_LIMIT_S):
        return compiled.fullmatch(text) if fullmatch else compiled.search(text)


def matches(pattern: str | None, text: str, *, fullmatch: bool = False, if_slow: bool = False) -> bool:
    """Return whether the pattern is set and matches, or `if_slow` if matching hits the CPU limit."""
    try:
        return pattern is not None and find_match(pattern, text, fullmatch=fullmatch) is not None
    except TooSlowError:
        log.warning("a pattern of the config is too slow, and was stopped", pattern=pattern)
        return if_slow


@lru_cache(maxsize=1_000)
def is_slow(pattern: str) -> bool:
    """Return whether the pattern hits the CPU limit on sample texts that tend to trigger backtracking."""
    try:
        for text in _BACKTRACKING_SAMPLES:
            find_match(pattern, text)
    except TooSlowError:
        return True
    return False
