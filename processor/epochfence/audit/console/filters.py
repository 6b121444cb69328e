"""The filter that a page's address holds, as in `find?tool=charge&tenant=acme&since=2027-01-05T10:00:00Z`.

The console has one time zone, UTC, for what it shows and for what it reads.
"""

from collections.abc import Mapping
from datetime import UTC, datetime
from enum import StrEnum
from typing import NamedTuple
from urllib.parse import urlencode

from epochfence.audit.time_ranges import format_timestamp, parse_time_ms
from epochfence.errors import UsageError
from epochfence.stories.states import State, parse_state

Query = Mapping[str, str]


class Happening(StrEnum):
    """What a call must have done between Since and Until."""

    ACTIVE = ""
    BEGAN = "began"
    UNDO_FAILED = "undo-failed"
    ESCALATED = "escalated"


class PageFilter(NamedTuple):
    """The defaults match every call."""

    text: str = ""
    anywhere: bool = False
    """Whether the text also counts inside longer words, although some call has it as a whole word."""
    tool: str | None = None
    tenant: str | None = None
    state: State | None = None
    not_done: bool = False
    problem: str | None = None
    """A `Problem.key`."""
    unanswered: bool = False
    finished: bool = False
    since_ms: int | None = None
    until_ms: int | None = None
    happening: Happening = Happening.ACTIVE


def parse_filter(query: Query) -> PageFilter:
    """An empty value counts as none, because forms send those. Raises UsageError."""
    values = {name: value.strip() for name, value in query.items() if value.strip()}
    since_ms, until_ms = (
        parse_time_ms(values[name], zone=UTC) if name in values else None for name in ("since", "until")
    )
    if since_ms is not None and until_ms is not None and until_ms <= since_ms:
        raise UsageError(f"Since ({format_timestamp(since_ms)}) must be before Until ({format_timestamp(until_ms)})")
    if values.get("at", "") not in list(Happening):
        raise UsageError(f"invalid at={values['at']!r:.40}: use began, undo-failed or escalated")
    outcome = values.get("outcome")
    return PageFilter(
        text=values.get("text", ""),
        anywhere="anywhere" in values,
        tool=values.get("tool"),
        tenant=query["tenant"] if "tenant" in values else None,  # a name may end in a space
        state=None if outcome in (None, "not-done") else parse_state(values["outcome"]),
        not_done=outcome == "not-done",
        problem=values.get("problem"),
        unanswered="unanswered" in values,
        finished="finished" in values,
        since_ms=since_ms,
        until_ms=until_ms,
        happening=Happening(values.get("at", "")),
    )


def build_address(path: str, query: Query, /, **changes: object) -> str:
    """Return a relative link. A change to None or "" removes a parameter, and one that ends in `_ms` is a time."""
    values: dict[str, object] = dict(query)
    for name, value in changes.items():
        if name.endswith("_ms") and isinstance(value, int):
            values[name.removesuffix("_ms")] = _format_time(value)
        else:
            values[name] = value
    parameters = urlencode({name: value for name, value in values.items() if value not in (None, "")})
    return f"{path}?{parameters}" if parameters else path


def _format_time(time_ms: int) -> str:
    precision = "milliseconds" if time_ms % 1000 else "seconds"
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat(timespec=precision).replace("+00:00", "Z")
