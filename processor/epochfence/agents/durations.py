"""Read the time options of the agent API, and warn about a number that looks like the wrong unit.

A number means seconds, or milliseconds if the option's name ends in `_ms`. A timedelta is never suspect. A suspect
number is used as written: it makes the fence wait longer or refuse sooner, and changes no result. The warning is
logged, because `warnings.warn` would stop a program that runs with `-W error`.
"""

from datetime import timedelta
from numbers import Real
from typing import cast

from epochfence.clients.misuse import warn_of_unit
from epochfence.errors import UsageError
from epochfence.text.time_units import suspect_milliseconds, suspect_seconds


def to_seconds(option: str, value: object) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not isinstance(value, int | float) or isinstance(value, bool):
        raise UsageError(
            f"{option} is {value!r:.60}: it must be a number of seconds, or a timedelta, as in {option}=30"
        )
    return value


def to_milliseconds(option: str, value_ms: int | timedelta) -> int:
    if not isinstance(cast(object, value_ms), Real | timedelta) or isinstance(value_ms, bool):
        raise UsageError(f"{option} must be a number of milliseconds, or a timedelta. Write {option}=60_000")
    return value_ms // timedelta(milliseconds=1) if isinstance(value_ms, timedelta) else value_ms


def warn_if_wrong_unit(owner: str, **values_by_option: object) -> None:
    """Warn once per owner and option. `owner` is the tool or function that the options were given to."""
    for option, value in values_by_option.items():
        find_problem = suspect_seconds if option.endswith("_ms") else suspect_milliseconds
        if isinstance(value, int | float) and (problem := find_problem(option, value)):
            warn_of_unit(f"{owner}: {option}", f"{owner}: {problem}. If the value is intended, pass it as a timedelta")
