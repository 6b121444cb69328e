"""Detects a long duration, such as a retention, that was given in seconds where milliseconds are expected."""

from epochfence.text.formatting import pluralize


def explain_wrong_unit(name: str, value_ms: int) -> str | None:
    """Return a warning if the value is round as seconds but not as milliseconds, or is below 100.

    86400 is one day or 86.4 seconds, so it gets a warning. Deliberately short times, such as 500 or 120000, get none.
    """
    if value_ms % 86_400 == 0 and value_ms % 60_000:
        intended = pluralize(value_ms // 86_400, "day")
    elif value_ms % 3_600 == 0 and value_ms % 1_000:
        intended = pluralize(value_ms // 3_600, "hour")
    elif value_ms < 100 or (value_ms < 1_000 and value_ms % 60 == 0):
        intended = pluralize(value_ms, "second")
    else:
        return None
    return (
        f"{name} is in milliseconds, so {value_ms} means {value_ms / 1000:g} seconds. "
        f"If you meant {intended}, write {value_ms * 1000}"
    )
