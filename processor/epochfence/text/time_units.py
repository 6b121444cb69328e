"""Recognize a duration that was probably written in the wrong unit, such as `timeout_ms=30` or `timeout=30000`.

The functions return the text of a warning, or None for a plausible value. Callers log it once and use the value as
written, because it may be intended.
"""

_UNITS = (("day", 86_400), ("hour", 3_600), ("minute", 60), ("second", 1))


def suspect_seconds(name: str, value_ms: float, *, min_plausible_ms: int = 100) -> str | None:
    """Check an option that takes milliseconds. Zero means the same in both units."""
    if not 0 < value_ms < min_plausible_ms:
        return None
    actual = f"{name}={value_ms:.15g} is {_format_seconds(value_ms / 1000)}, because the unit is milliseconds"
    return f"{actual}. For {_format_seconds(value_ms)}, write {name}={value_ms * 1000:.15g}"


def suspect_round_seconds(name: str, value_ms: int) -> str | None:
    """Check a long duration, such as a retention. It is also suspect if it is round only when read as seconds.

    86400 is one day or 86.4 seconds, so it gets a warning. Deliberately short times, such as 500 or 120000, get none.
    """
    is_days = value_ms % 86_400 == 0 and value_ms % 60_000 != 0
    is_hours = value_ms % 3_600 == 0 and value_ms % 1_000 != 0
    is_minutes = value_ms % 60 == 0 and value_ms < 1_000
    if is_days or is_hours or is_minutes:
        return suspect_seconds(name, value_ms, min_plausible_ms=value_ms + 1)
    return suspect_seconds(name, value_ms)


def suspect_milliseconds(name: str, value_s: float) -> str | None:
    """Check an option that takes seconds. Round thousands are suspect, unless they are whole hours, such as 36000."""
    if value_s < 1000 or value_s % 1000 != 0 or value_s % 3600 == 0:
        return None
    actual = f"{name}={value_s:.15g} is {_format_seconds(value_s)}, because the unit is seconds"
    return f"{actual}. For {_format_seconds(value_s / 1000)}, write {name}={value_s / 1000:.15g}"


def _format_seconds(seconds: float) -> str:
    for unit, unit_s in _UNITS:
        if seconds >= unit_s:
            count = round(seconds / unit_s, 1)
            return f"1 {unit}" if count == 1 else f"{count:g} {unit}s"
    return f"{seconds * 1000:g} ms"
