"""Read the time options of the agent API, and warn about a number that looks like the wrong unit.

A number means seconds, or milliseconds if the option's name ends in `_ms`. A timedelta is never suspect. The warning is
logged, because `warnings.warn` would stop a program that runs with `-W error`.
"""

from datetime import timedelta
from functools import lru_cache

from epochfence.errors import UsageError
from epochfence.logger import Logger
from epochfence.text.time_units import suspect_milliseconds, suspect_seconds

log = Logger()


def to_seconds(option: str, value: object) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not isinstance(value, int | float):
        raise UsageError(
            f"{option} is {value!r:.60}: it must be a number of seconds, or a timedelta, as in {option}=30"
        )
    return value


def to_milliseconds(value_ms: int | timedelta) -> int:
    return value_ms // timedelta(milliseconds=1) if isinstance(value_ms, timedelta) else value_ms


def warn_if_wrong_unit(owner: str, **values_by_option: object) -> None:
    """Warn once per suspect value. `owner` is the tool or function that the options were given to."""
    for option, value in values_by_option.items():
        find_problem = suspect_seconds if option.endswith("_ms") else suspect_milliseconds
        if isinstance(value, int | float) and (problem := find_problem(option, value)):
            _warn_once(f"{owner}: {problem}. If the value is intended, pass it as a timedelta")


@lru_cache
def _warn_once(advice: str) -> None:
    log.warning("a duration may be in the wrong unit", what_to_do=advice)
