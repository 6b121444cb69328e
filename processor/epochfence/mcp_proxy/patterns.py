"""Matches the config's regular expressions within a time limit.

One daemon serves all clients of a config. A pattern such as `(\\w+\\s?)+$` backtracks for years on some texts, and
would stop all of them.
"""

import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache

from epochfence.logger import Log

log = Log()

_LIMIT_S = 0.2
"""Processor time for one match."""
_HARD_TEXTS = (
    "The request could not be completed, because it failed again and again." * 2,
    "a" * 60 + "!",
    "1" * 60 + "!",
)


class TooSlowError(Exception):
    """A pattern has used up its time."""


def find(pattern: str, text: str, *, whole: bool = False) -> re.Match[str] | None:
    """Search the text, or match all of it. Raises TooSlowError."""
    compiled = re.compile(pattern)
    with _limited():
        return compiled.fullmatch(text) if whole else compiled.search(text)


def matches(pattern: str | None, text: str, *, whole: bool = False, if_slow: bool = False) -> bool:
    """Whether there is a pattern and it matches. `if_slow`: the result if the pattern uses up its time."""
    try:
        return pattern is not None and find(pattern, text, whole=whole) is not None
    except TooSlowError:
        log.warning("a pattern of the config is too slow, and was stopped", pattern=pattern)
        return if_slow


@lru_cache(maxsize=1_000)
def is_slow(pattern: str) -> bool:
    """Whether the pattern uses up its time on one of a few ordinary texts."""
    try:
        for text in _HARD_TEXTS:
            find(pattern, text)
    except TooSlowError:
        return True
    return False


@contextmanager
def _limited() -> Iterator[None]:
    """Raise TooSlowError in a block that uses more processor time than the limit. In other threads there is no limit.

    `re` holds the interpreter while it matches, but it runs signal handlers. Only the main thread gets signals.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    earlier = signal.signal(signal.SIGVTALRM, _stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, _LIMIT_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, earlier)


def _stop(*_: object) -> None:
    """The handler of the timer's signal. It ends the match that is running."""
    raise TooSlowError
