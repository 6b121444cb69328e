"""Ledger entries that describe chat turns. A turn is a user message and all that the agent does to answer it.

When a user edits a message, the tool calls of that turn and all later ones are rolled back. To find them, turns are
recorded in ledgers (append-only lists in the log): by id, in a `TurnMark`.

A *bookmark* is a position in the conversation's list of tool calls.
"""

from dataclasses import dataclass
from typing import Annotated, Any, Self

from epochfence.calls.ledgers.base import Ledger, PrivateFields, drop_none
from epochfence.calls.ledgers.json_mapping import Fields, JsonKey, MappedEntry
from epochfence.wire.call_names import fit_into_label


@dataclass(frozen=True, slots=True)
class TurnMark:
    """The start or end of one run of a chat turn. `turn` and `previous_turn` are digests of turn ids."""

    turn: str
    agent: str
    previous_turn: str | None = None
    """The turn that this one follows in the saved chat history."""
    is_declared: bool = False
    """Whether the application supplied the ids. If not, `turn` is the framework's and `previous_turn` is unknown."""
    is_end: bool = False
    bookmark: str | None = None
    """On end marks: the position up to which the model had seen the calls."""
    adopted_call_ids: tuple[str, ...] = ()
    """Calls that were logged without a turn id, and count as part of this turn from now on."""
    run_id: str | None = None
    """A random id, set if this run supersedes the earlier exclusive runs in its conversation."""
    turn_run_id: str | None = None
    """Set instead if it supersedes only the earlier runs of its turn."""
    unstored_turns: tuple[str, ...] | None = None
    """On end marks, if known: the turns with earlier calls that the application may not have stored."""

    def to_fields(self) -> dict[str, Any]:
        fields = drop_none(agent=self.agent, after=self.previous_turn, declared=self.is_declared or None)
        fields |= drop_none(bookmark=self.bookmark, adopts=self.adopted_call_ids or None, run=self.run_id)
        fields |= drop_none(turn_run=self.turn_run_id, unstored=self.unstored_turns)
        return {"ends" if self.is_end else "begins": self.turn, **fields}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        return cls(
            turn=fields.get("ends") or fields["begins"],
            agent=fields["agent"],
            previous_turn=fields.get("after"),
            is_declared=fields.get("declared", False),
            is_end="ends" in fields,
            bookmark=fields.get("bookmark"),
            adopted_call_ids=tuple(fields.get("adopts", ())),
            run_id=fields.get("run"),
            turn_run_id=fields.get("turn_run"),
            unstored_turns=None if fields.get("unstored") is None else tuple(fields["unstored"]),
        )


@dataclass(frozen=True, slots=True)
class TurnFingerprint(MappedEntry):
    """The fingerprint that formats 3 to 9 stored for a completed turn without an id.

    If the user wrote "Book a flight" and then "Add a meal", the second turn's `turn_digest` covers both messages,
    `text_digest` only the second, and `previous_turn_digest` only the first.
    """

    turn_digest: Annotated[str, JsonKey("turn")]
    text_digest: Annotated[str, JsonKey("text")]
    previous_turn_digest: Annotated[str, JsonKey("base")]
    bookmark: str | None = None
    """The position up to which the model had seen the calls."""
    end_bookmark: Annotated[str | None, JsonKey("end")] = None
    """The position at the end of the turn, which may include a call that the model never saw."""
    reply_digest: Annotated[str, JsonKey("reply")] = ""
    """The model's final text."""
    tool_call_digest: Annotated[str, JsonKey("tool_call")] = ""
    """The id of the turn's last tool call."""
    previous_reply_digest: Annotated[str, JsonKey("base_reply")] = ""
    """The model's last reply before this turn."""
    attachments_digest: Annotated[str, JsonKey("attachments")] = ""
    message_id_digest: Annotated[str, JsonKey("message")] = ""
    """The framework's id for the user message."""


def receipts(agent: str, conversation_id: str) -> Ledger[TurnFingerprint]:
    return Ledger(f"receipts/{agent}{fit_into_label(conversation_id)}", TurnFingerprint.from_fields)


@dataclass(frozen=True, slots=True)
class HistoryAddition(MappedEntry):
    """Messages, such as "the booking was undone", that the model was sent but the chat history cannot store."""

    history_digest: Annotated[str, JsonKey("after")]
    """Identifies the history that the messages were appended to."""
    items: Annotated[list[Any], JsonKey(parse=list)]
    replaces: bool = False
    """Whether this supersedes earlier additions with the same `history_digest`."""


def history_additions(agent: str, conversation_id: str) -> Ledger[HistoryAddition]:
    private = PrivateFields(("after", "items"), conversation=conversation_id)
    return Ledger(f"added/{agent}{fit_into_label(conversation_id)}", HistoryAddition.from_fields, private=private)


# Only for pickles: see stored/classes.py.
TurnReceipt = TurnFingerprint
