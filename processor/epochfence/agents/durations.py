"""Read the time options of the agent API: seconds, milliseconds if the name ends in `_ms`, or a timedelta."""

from datetime import timedelta
from numbers import Real
from typing import cast

from epochfence.errors import UsageError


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
