"""The filter that a page's address holds, as in `find?tool=charge&tenant=acme&since=2027-01-05T10:00:00Z`.

Every page takes the whole filter, and each of its links is that filter with some changes. So a count and the page
behind it select the same calls. The console has one time zone, UTC, for what it shows and for what it reads.
"""

from collections.abc import Mapping
from datetime import UTC, datetime
from enum import StrEnum
from typing import NamedTuple
from urllib.parse import urlencode

from epochfence.audit.time_ranges import format_timestamp, parse_time_ms
from epochfence.errors import UsageError
from epochfence.stories.causes import has_cause
from epochfence.stories.sentences import matches_tool_name
from epochfence.stories.states import State, parse_state
from epochfence.stories.story import Story

Query = Mapping[str, str]

_NAME_PARAMETERS = ("tool", "tenant", "cause")
_PARAMETERS = (*_NAME_PARAMETERS, "text", "anywhere", "outcome", "problem", "unanswered", "finished")
_TIME_PARAMETERS = ("at", "since", "until")


class Happening(StrEnum):
    """What a call must have done between Since and Until."""

    ACTIVE = ""
    BEGAN = "began"
    UNDO_FAILED = "undo-failed"
    UNDO_SUCCEEDED = "undo-succeeded"
    ESCALATED = "escalated"


class PageFilter(NamedTuple):
    """The defaults match the calls of the console's window, and older ones that are still open."""

    parameters: tuple[tuple[str, str], ...] = ()
    """The filter as it was typed, so that `since=1h` keeps moving."""
    text: str = ""
    anywhere: bool = False
    """Whether the text also counts inside longer words, although some call has it as a whole word."""
    tool: str | None = None
    is_tool_exact: bool = False
    """As in `resolve`, `charge` stands for `shop/charge` only if no tool has the very name `charge`."""
    tenant: str | None = None
    cause: str | None = None
    state: State | None = None
    not_done: bool = False
    problem: str | None = None
    """A `Problem.key`."""
    unanswered: bool = False
    finished: bool = False
    since_ms: int | None = None
    until_ms: int | None = None
    happening: Happening = Happening.ACTIVE

    def link(self, path: str, /, **changes: object) -> str:
        return build_address(path, dict(self.parameters), **changes)

    @property
    def has_only_names(self) -> bool:
        """Whether `matches_names` is the whole filter, so that open calls can be selected before the index is ready."""
        return all(name in _NAME_PARAMETERS for name, _ in self.parameters)

    def matches_names(self, call: Story) -> bool:
        return (
            (self.tool in (None, call.tool) or (not self.is_tool_exact and matches_tool_name(call.tool, self.tool)))
            and self.tenant in (None, call.tenant)
            and (self.cause is None or (call.state is State.NEEDS_A_PERSON and has_cause(call, self.cause)))
        )


def parse_filter(query: Query) -> PageFilter:
    """An empty value counts as none, because forms send those. Raises UsageError."""
    values = {name: query[name].strip() for name in _PARAMETERS + _TIME_PARAMETERS if query.get(name, "").strip()}
    values |= {name: query[name] for name in ("tenant", "problem") if name in values}  # they may end in a space
    if values.get("until", "").lower() == "now":
        del values["until"]
    since_ms, until_ms = (
        parse_time_ms(values[name], zone=UTC) if name in values else None for name in ("since", "until")
    )
    if since_ms is not None and until_ms is not None and until_ms <= since_ms:
        raise UsageError(f"Since ({format_timestamp(since_ms)}) must be before Until ({format_timestamp(until_ms)})")
    if values.get("at", "") not in list(Happening):
        raise UsageError(f"invalid at={values['at']!r:.40}: use one of {', '.join(filter(None, Happening))}")
    outcome = values.get("outcome")
    return PageFilter(
        parameters=tuple(values.items()),
        text=values.get("text", ""),
        anywhere="anywhere" in values,
        tool=values.get("tool"),
        tenant=values.get("tenant"),
        cause=values.get("cause"),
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
