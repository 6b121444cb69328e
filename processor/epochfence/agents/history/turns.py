"""Relates a history to the turns of its conversation, as pure functions.

A turn begins with a user message and ends with the model's final reply. Its end leaves a *receipt* in the log, with the
bookmark of the last request. A turn is known by digests of its texts, because even a text-only history has them. An
adapter writes the receipt before the application stores the turn, so only the history can confirm a receipt.

1. A history without a bookmark takes the one of the newest turn that it shows as answered. So the calls that an
   application has dropped on purpose are not restored. If it keeps replies verbatim, another reply is no answer.
2. A history that ends where a turn began may have lost that turn, even if it shows an equal message as answered.
3. It has lost that turn if its last exchange is the turn before, and differs from that turn. If it then has the same
   request, it is a retry, and the turn has not ended.
4. A call belongs to the present turn only if it was made after the same user texts, and no turn has ended since.
   For a replay of that turn the texts suffice. A replay has a bookmark from before the call, or the same message id.

Where no rule applies, a call is restored and marked as earlier. It is then neither hidden nor taken for a new answer.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, NamedTuple

from epochfence.agents.history.rules import HEADING, Item, Message, MessageKind
from epochfence.protocol.conventions.ledgers import Receipt


class Exchange(NamedTuple):
    """Digests of a user message and of the model's response. A digest is empty if the history lacks that part."""

    key: str
    """All user messages up to this one."""
    text: str
    reply: str = ""
    """The model's last text."""
    tool_call: str = ""
    """The id of the last tool call that has an answer."""


@dataclass(frozen=True)
class Turn:
    """The newest turn of a history. Only a `salted` turn may be stored, or compared with the log."""

    request: Exchange
    answered: Sequence[Exchange]
    """The messages that the model has answered before this turn, oldest first."""
    is_unanswered: bool
    """Whether the model has said nothing since the request. Only then may calls be inserted before it."""
    message_id: str | None = None
    """The id of the request, if the framework gives it one."""
    previous: Exchange | None = None
    """The message before the request, answered or not."""

    def with_reply(self, text: str) -> "Turn":
        """This turn after the model's final reply."""
        return replace(self, request=self.request._replace(reply=_digest_if_any(text)))

    def salted(self, conversation: str) -> "Turn":
        """This turn with short digests that match in no other conversation."""

        def salt(digest: str) -> str:
            return digest and _digest(f"{conversation}\n{digest}")[:8]

        request, *answered = (Exchange(*map(salt, exchange)) for exchange in (self.request, *self.answered))
        previous = self.previous and Exchange(*map(salt, self.previous))
        return Turn(request, answered, self.is_unanswered, self.message_id and salt(self.message_id), previous)

    def to_fields(self) -> dict[str, str]:
        """The fields that name this turn in the entry of a call."""
        if not self.message_id:
            return {"turn": self.request.key}
        return {"turn": self.request.key, "message": self.message_id}

    def receipt(self, bookmark: str | None) -> Receipt:
        """The receipt for the end of this turn. `bookmark` is that of its last request."""
        key, text, reply, tool_call = self.request
        return Receipt(key, text, self.base.key, bookmark, reply=reply, tool_call=tool_call, base_reply=self.base.reply)

    @property
    def base(self) -> Exchange:
        """The last exchange of the history on which this turn builds."""
        return self.answered[-1] if self.answered else Exchange("", "")

    @property
    def last_shown(self) -> Exchange:
        """The last exchange that a rewind keeps. An unanswered request is about to be answered again."""
        if self.is_unanswered:
            return self.previous or self.base
        return self.request


def turn_of(messages: Iterable[tuple[MessageKind, str]]) -> Turn | None:
    """The newest turn, from the kind and the text of each message. None if no message is the user's."""
    return turn_of_messages((Message(kind, text) for kind, text in messages), lambda text: text)


def turn_of_messages(messages: Iterable[Message[Item]], text_of: Callable[[Item], str]) -> Turn | None:
    """`turn_of` for messages whose tool calls have ids. These tell equal turns apart."""
    answered: list[Exchange] = []
    newest: Exchange | None = None
    previous: Exchange | None = None
    is_answered = False
    for message in messages:
        if message.kind is MessageKind.USER:
            text = _digest(text_of(message.item).partition(HEADING)[0].strip())
            if newest is None:
                newest = Exchange(text, text)
            elif is_answered or newest.text != text:  # to send an unanswered message again begins no new turn
                if is_answered:
                    answered.append(newest)
                previous = newest
                newest = Exchange(_digest(newest.key + text), text)
            is_answered = False
        elif newest is not None and message.kind is MessageKind.MODEL:
            is_answered = True
            newest = newest._replace(reply=_digest_if_any(text_of(message.item)))
        elif newest is not None and message.kind is MessageKind.ANSWER:
            newest = newest._replace(tool_call=_digest_if_any(message.answers))
    if newest is None:
        return None
    return Turn(newest, answered, is_unanswered=not is_answered, previous=previous)


def receipt_for(turn: Turn, newest_first: Sequence[Receipt]) -> Receipt | None:
    """Rules 1 and 2: the receipt whose bookmark the history may take. A window matches only by a message's text."""
    replies = {receipt.reply for receipt in newest_first if receipt.reply}
    is_verbatim = any(exchange.reply in replies for exchange in turn.answered)
    for exchange in reversed(turn.answered):
        exact = [receipt for receipt in newest_first if receipt.turn == exchange.key]
        similar = [receipt for receipt in newest_first if receipt.text == exchange.text]
        for receipt in (*exact, *similar):
            is_replaced = is_verbatim and receipt.reply not in ("", exchange.reply)
            if not is_replaced and receipt.base not in (turn.base.key, exchange.key):
                return receipt
    return None


def revocation(turn: Turn, newest_first: Sequence[Receipt], bookmark: str | None) -> Receipt | None:
    """Rule 2: if the newest turn begins again, a receipt that sets it back to the history's `bookmark`."""
    if newest_first and newest_first[0].turn == turn.request.key and newest_first[0].bookmark != bookmark:
        return replace(newest_first[0], bookmark=bookmark)
    return None


def last_ended(turn: Turn, newest_first: Sequence[Receipt]) -> Receipt | None:
    """Rule 3: the receipt of the newest turn that has ended, apart from lost tries of the present one."""
    lost = _number_of_lost_turns(turn.base, newest_first)
    for number, receipt in enumerate(newest_first):
        if number == lost or receipt.turn != turn.request.key:
            return receipt
    return None


def _number_of_lost_turns(shown: Exchange, newest_first: Sequence[Receipt]) -> int:
    """How many of the newest receipts a history evidently lacks, whose last exchange is `shown`."""
    for number, receipt in enumerate(newest_first):
        if number and all(_is_shown_instead(shown, receipt, later) for later in newest_first[:number]):
            return number
        began_here = (receipt.base, receipt.base_reply) == (shown.key, shown.reply)
        if not began_here or not receipt.reply:  # a turn without a text may be left out on purpose
            break
    return 0


def _is_shown_instead(shown: Exchange, earlier: Receipt, later: Receipt) -> bool:
    """Whether an exchange is the `earlier` turn, and has a part by which it cannot be the `later` one."""
    parts = [
        (shown.text, earlier.text, later.text),
        (shown.reply, earlier.reply, later.reply),
        (shown.tool_call, earlier.tool_call, later.tool_call),
    ]
    return shown.text == earlier.text and any(own and other and own == same != other for own, same, other in parts)


def is_of_earlier_turn(entry: Mapping[str, Any], turn: Turn, *, has_turn_ended: bool, has_older_bookmark: bool) -> bool:
    """Rule 4, for the entry of a call. An entry without a turn counts as earlier."""
    if entry.get("turn") != turn.request.key:
        return True
    has_same_id = bool(turn.message_id) and entry.get("message") == turn.message_id
    return has_turn_ended and not (has_older_bookmark or has_same_id)


def _digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()


def _digest_if_any(text: object) -> str:
    """Empty for a missing text. A message that only calls tools may have None as its text."""
    return _digest(text.strip()) if isinstance(text, str) and text.strip() else ""
