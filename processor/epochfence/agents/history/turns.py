"""Relates a history to the turns of its conversation, as pure functions.

A turn begins with a user message and ends with the model's final reply. Its end leaves a *receipt* in the log, with the
bookmark of the last request. A turn is known by digests of the user's texts, because even a text-only history has them.

1. A history without a bookmark takes the one of the newest turn that it shows as answered. So the calls that an
   application has dropped on purpose are not restored.
2. A history that ends where a turn began may have lost that turn, even if it shows an equal message as answered.
3. A call belongs to the present turn only if it was made after the same user texts, and no turn has ended since.
   For a replay of that turn the texts suffice. A replay has a bookmark from before the call, or the same message id.

Where no rule applies, a call is restored and marked as earlier. It is then neither hidden nor taken for a new answer.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, NamedTuple

from epochfence.agents.history.rules import HEADING, MessageKind
from epochfence.protocol.conventions.ledgers import Receipt


class UserMessage(NamedTuple):
    """Digests of a user message: `text` of the message alone, `key` of all user messages up to it."""

    key: str
    text: str


@dataclass(frozen=True)
class Turn:
    """The newest turn of a history."""

    request: UserMessage
    answered: Sequence[UserMessage]
    """The messages that the model has answered before this turn, oldest first."""
    is_unanswered: bool
    """Whether the model has said nothing since the request. Only then may calls be inserted before it."""
    message_id: str | None = None
    """The id of the request, if the framework gives it one."""

    def to_fields(self) -> dict[str, str]:
        """The fields that name this turn in the entry of a call."""
        if self.message_id is None:
            return {"turn": self.request.key}
        return {"turn": self.request.key, "message": _digest(self.message_id)}

    @property
    def base(self) -> str:
        """The key of the history on which this turn builds."""
        return self.answered[-1].key if self.answered else ""


def turn_of(messages: Iterable[tuple[MessageKind, str]]) -> Turn | None:
    """The newest turn, from the kind and the text of each message. None if no message is the user's."""
    requests: list[UserMessage] = []
    key = ""
    answered = 0
    answered_before_turn = 0
    for kind, text in messages:
        if kind is MessageKind.MODEL:
            answered = len(requests)
        elif kind is MessageKind.USER:
            without_note = text.partition(HEADING)[0].strip()
            if answered < len(requests) and requests[-1].text == _digest(without_note):
                continue  # a message that got no reply is sent again, which begins no new turn
            key = _digest(key + without_note)
            requests.append(UserMessage(key, _digest(without_note)))
            answered_before_turn = answered
    if not requests:
        return None
    return Turn(requests[-1], requests[:answered_before_turn], is_unanswered=answered < len(requests))


def receipt_for(turn: Turn, newest_first: Sequence[Receipt]) -> Receipt | None:
    """Rules 1 and 2: the receipt whose bookmark the history may take. A window matches only by a message's text."""
    for message in reversed(turn.answered):
        exact = [receipt for receipt in newest_first if receipt.turn == message.key]
        similar = [receipt for receipt in newest_first if receipt.text == message.text]
        for receipt in (*exact, *similar):
            if receipt.base not in (turn.base, message.key):
                return receipt
    return None


def is_of_earlier_turn(entry: Mapping[str, Any], turn: Turn, *, has_turn_ended: bool, has_older_bookmark: bool) -> bool:
    """Rule 3, for the entry of a call. An entry without a turn counts as earlier."""
    if entry.get("turn") != turn.request.key:
        return True
    has_same_id = turn.message_id is not None and entry.get("message") == _digest(turn.message_id)
    return has_turn_ended and not (has_older_bookmark or has_same_id)


def _digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()[:8]
