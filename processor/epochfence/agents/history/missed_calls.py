"""The types that describe what a model has missed about its tool calls. `missed_reader` builds them.

- A `MissedCall` has a result that is not in the chat history, for example because the process crashed before saving it.
- A `PendingUpdate` reports that a call's state changed since the model last saw it, such as an undone booking.

A *notice* (`note`) is text added for the model. The *bookmark* is a cursor into the conversation's log.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from epochfence.agents.history.model_messages import NotDone
from epochfence.calls.record_hints import explain_fields
from epochfence.protocol.conventions.request_metadata import ModelCallRef

IsKnown = Callable[[str, str], bool]
"""Takes a tool_call_id and a tool name, and returns whether the history has a result for that call."""
CallPath = Sequence[ModelCallRef]


def assume_known(_tool_call_id: str, _name: str) -> bool:
    """The default `IsKnown`. With it, the fence's own tracking decides which `fence.step` calls are lost."""
    return True


@explain_fields
@dataclass(frozen=True)
class MissedCall:
    """A call that is missing from the history and whose effect exists or may exist.

    `name` and `tool_call_id` are as the model sent them. Either `answer` holds the tool's result or `error` is set.
    `note` describes the call without any strings from its result or arguments. `is_direct` is False for a call made
    inside another tool or a sub-agent; the model never requested it, so report it through `note`.
    """

    call_id: str
    tool: str
    name: str
    tool_call_id: str
    arguments: dict[str, Any]
    answer: Any
    error: NotDone | None
    is_direct: bool
    note: str
    is_earlier: bool = False
    """Whether it predates the latest user message. If so, do not present it as the response to that message."""
    is_closed: bool = False
    """Whether the history has the call elsewhere, e.g. with a result such as "Stopped". A notice links the two."""


class Audience(Enum):
    """Which histories should receive an update."""

    EVERY = auto()
    HAS_CALL = auto()
    """Those that contain the call or a notice about it."""
    HAS_NOTE = auto()
    """Those that contain a notice about the call."""


@explain_fields
@dataclass(frozen=True)
class PendingUpdate:
    """A one-line update on a call's state.

    - `tool_call_id`: the model call that led to it, if any.
    - `mark`: the tag that ends both texts, such as "(call 1a2b3c4d)".
    - `note`: the text with string arguments redacted.
    - `for_a_tool`: the unredacted text, allowed only in a tool result.
    - `answered`: a pending call that has now succeeded. Adding it to the history makes the notice unnecessary.
    """

    call_id: str
    tool_call_id: str | None
    mark: str
    note: str
    for_a_tool: str
    audience: Audience
    answered: MissedCall | None = None


@explain_fields
@dataclass(frozen=True)
class Missed:
    """Everything to report to the model before its next request. Store `bookmark` with the history."""

    bookmark: str | None = None
    calls: list[MissedCall] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    """Derived from `news`: the texts of the updates that apply to every history."""
    corrections: dict[str, str] = field(default_factory=dict)
    """Derived from `news`: the other texts, by `mark`. Each applies only to a history that contains its mark."""
    news: list[PendingUpdate] = field(default_factory=list)
    """The changes in calls' states since the model last saw them."""
    of_earlier_tries: list[MissedCall] = field(default_factory=list)
    """For adapters, when a turn is retried: the successful calls of its earlier attempts that are still in effect."""

    @property
    def text(self) -> str:
        """The missed calls and `notes` as one string, empty if there is nothing to report."""
        return "\n".join([*(call.note for call in self.calls), *self.notes])


@explain_fields
class ListedCall(NamedTuple):
    """A call in a conversation. `name` and `tool_call_id` come from the model, and are empty for application calls."""

    call_id: str
    tool: str
    name: str
    tool_call_id: str
    arguments: dict[str, Any]
    stands: bool
    """Whether its effect exists or may exist."""
    outer: str | None
    """The call_id of the parent tool call or transaction."""
