"""Matches the config's regular expressions within a time limit.

One daemon serves all clients of a config. A pattern such as `(\\w+\\s?)+$` backtracks for years on some texts, and
would stop all of them.
"""

import re
from functools import lru_cache

from epochfence.logger import Log
from epochfence.system.cpu_limit import TooSlowError as TooSlowError
from epochfence.system.cpu_limit import cpu_limit

log = Log()

_LIMIT_S = 0.2
"""Processor time for one match."""
_HARD_TEXTS = (
    "The request could not be completed, because it failed again and again." * 2,
    "a" * 60 + "!",
    "1" * 60 + "!",
)


def find(pattern: str, text: str, *, whole: bool = False) -> re.Match[str] | None:
    """Search the text, or match all of it. Raises TooSlowError."""
    compiled = re.compile(pattern)
    with cpu_limit(_LIMIT_S):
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
