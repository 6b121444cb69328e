"""The report of what a model has missed about its tool calls, as `fence.missed` returns it.

Suppose a crash kept the answer of `book` out of the chat history, and an earlier `order_meal` has since been undone:

    Missed(
        calls=[MissedCall(tool="book", answer="seat 12 is yours", note="book(seat=12) was done. (call 1a2b3c4d)", …)],
        news=[PendingUpdate(note="order_meal() was undone. (call 5e6f7a8b)", mark="(call 5e6f7a8b)", …)],
        bookmark=…,  # how far the log has been read; the next report starts there
    )

A note may be appended to a user message, so it omits the strings in a call's arguments and answer, which are untrusted.
`@explain_fields` only improves the error message for a wrong attribute name.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from epochfence.agents.history.model_messages import NotDone
from epochfence.calls.record_hints import explain_fields
from epochfence.protocol.conventions.request_metadata import ModelCallRef

IsKnown = Callable[[str, str], bool]
"""Takes a tool_call_id and a tool name, and returns whether the history has an answer for that call."""
CallPath = Sequence[ModelCallRef]
"""The model tool calls that led to a call: [plan_trip, book] if the sub-agent behind `plan_trip` called `book`."""


def assume_known(_tool_call_id: str, _name: str) -> bool:
    """The default `IsKnown`. A call then counts as missed only if its answer never reached the calling code."""
    return True


@explain_fields
@dataclass(frozen=True)
class MissedCall:
    """A call that is missing from the history and whose effect exists or may exist.

    `call_id` and `tool` name it in the log. `name` and `tool_call_id` are as the model sent them.
    """

    call_id: str
    tool: str
    name: str
    tool_call_id: str
    arguments: dict[str, Any]
    answer: Any
    """What the tool returned, unless `error` is set."""
    error: NotDone | None
    """Why there is no answer, for example a timeout. Its text is written for the model."""
    is_direct: bool
    """Whether the model requested it directly. Report a call made inside a tool or sub-agent only through `note`."""
    note: str
    is_earlier: bool = False
    """Whether it predates the latest user message. If so, do not present it as the response to that message."""
    is_closed: bool = False
    """Whether the history has closed the call with another answer, such as "Stopped". A note links the two."""


class Audience(Enum):
    """Which histories should receive an update."""

    EVERY = auto()
    HAS_CALL = auto()
    """Those that contain the call or a note about it."""
    HAS_NOTE = auto()
    """Those that contain a note about the call."""


@explain_fields
@dataclass(frozen=True)
class PendingUpdate:
    """A one-line update on a call's state.

    - `tool_call_id`: the model call that led to it, if any.
    - `mark`: ends both texts, and identifies the call.
    - `note`: the text with string arguments redacted.
    - `for_a_tool`: the unredacted text, allowed only in a tool's answer.
    - `answered`: the call with its answer, if it has now succeeded. Adding it to the history replaces the note.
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
    """For adapters, when a turn is retried: the successful calls of its earlier tries that are still in effect."""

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
    """Whether its effect still stands, or may."""
    outer: str | None
    """The call_id of the tool call or transaction that encloses it."""
