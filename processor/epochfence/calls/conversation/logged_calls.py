"""A tool call as seen in the log (`LoggedCall`), and the changes that the model has not seen (`ConversationUpdates`).

A chat history can lose a call in a crash, so the log keeps its own list of each conversation's requests, the *ledger*.
A *bookmark*, saved with the history, marks how much of it the model has seen.
"""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from epochfence.calls.advice.rules import AdviceInputs
from epochfence.calls.call_states import OpenedState, get_failure_kind, has_no_effect
from epochfence.calls.ledgers import CallRequested, OutcomeReported
from epochfence.calls.ledgers.request_metadata import RequestView
from epochfence.clients.outcomes import Committed
from epochfence.conventions.endings import NoEffectKind
from epochfence.protocol.events import ToolCall
from epochfence.stored.classes import unpickle_with_defaults


class LoggedCall(NamedTuple):
    """A call in a conversation: its ledger entry, opening event and current state."""

    entry: dict[str, Any]
    call: ToolCall
    state: OpenedState
    undo: OpenedState | None
    """For an undone success: the state of its undo call, or of the aborted parent or rollback that will reach it."""
    number: int = 0
    """The position of `entry` in the conversation ledger."""
    facts: AdviceInputs = AdviceInputs()
    """Details, such as whether the tool has an undo, that choose the advice for the model. Loaded on demand."""

    @property
    def request(self) -> RequestView:
        """Typed access to `entry`, which is a dict in the public API."""
        return RequestView(self.entry)

    @property
    def may_stand(self) -> bool:
        """Whether the call's effect exists or may exist."""
        return not has_no_effect(self.state) and not has_no_effect(self.undo)


@unpickle_with_defaults()
@dataclass
class ConversationUpdates:
    """The changes since a bookmark, oldest first, and the new bookmark."""

    bookmark: str | None
    lost: list[LoggedCall] = field(default_factory=list)
    """Calls missing from the history whose effect may exist."""
    lost_and_undone: list[LoggedCall] = field(default_factory=list)
    """Calls missing from the history that succeeded and were rolled back. An earlier notice may mention them."""
    taken_back: list[LoggedCall] = field(default_factory=list)
    """Successful calls whose rollback has started or completed."""
    ends: list[LoggedCall] = field(default_factory=list)
    """Calls that the history shows in an interim state, and that have since completed or been escalated."""
    made_again: set[str] = field(default_factory=set)
    """The ids in `ends` or `taken_back` that left no effect, but have a later duplicate whose effect may exist."""
    repeats: list[OutcomeReported] = field(default_factory=list)
    """The requests that got an earlier call's result, which the model could take for a new effect."""
    forgotten: list[CallRequested] = field(default_factory=list)
    """Calls missing from the history that have expired, although their effects may stand."""
    suspended: list[LoggedCall] = field(default_factory=list)
    """Calls missing from the history that have stopped to ask for input, and so have no effect."""

    def add_lost(self, lost: LoggedCall, outer: OpenedState | None) -> None:
        """Add a call that is missing from the history. `outer` is the state of a parent being undone, if any."""
        has_succeeded = isinstance(lost.state, Committed)
        if lost.may_stand:
            self.lost.append(lost._replace(undo=lost.undo or outer) if has_succeeded else lost)
        elif has_succeeded:
            self.lost_and_undone.append(lost)
        elif get_failure_kind(lost.state) is NoEffectKind.INPUT_REQUIRED:
            self.suspended.append(lost)
