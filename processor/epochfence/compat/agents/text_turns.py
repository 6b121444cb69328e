"""Infers the turns of a conversation from its texts, for programs that declare no ids. These are pure functions.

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

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from hashlib import sha256
from itertools import pairwise
from typing import Any, NamedTuple

from epochfence.agents.history.rules import HEADING, ContentReader, Item, Message, MessageKind
from epochfence.compat.agents.attachments import digest_of_attachments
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
    attachments: str = ""
    """They count only where both sides have them, because an application may store a message without them."""
    message_id: str = ""
    """The framework's id of the user's message."""


@dataclass(frozen=True)
class TextTurn:
    """The newest turn of a history. Only a `salted` turn may be stored, or compared with the log."""

    request: Exchange
    answered: Sequence[Exchange]
    """The messages that the model has answered before this turn, oldest first."""
    is_unanswered: bool
    """Whether the model has said nothing since the request. Only then may calls be inserted before it."""
    previous: Exchange | None = None
    """The message before the request, answered or not."""

    def with_reply(self, text: str) -> "TextTurn":
        """This turn after the model's final reply."""
        return replace(self, request=self.request._replace(reply=_digest_if_any(text)))

    def salted(self, conversation: str) -> "TextTurn":
        """This turn with short digests that match in no other conversation."""

        def salt(digest: str) -> str:
            return digest and _digest(f"{conversation}\n{digest}")[:8]

        request, *answered = (Exchange(*map(salt, exchange)) for exchange in (self.request, *self.answered))
        previous = self.previous and Exchange(*map(salt, self.previous))
        return TextTurn(request, answered, self.is_unanswered, previous)

    def without_older(self) -> "TextTurn":
        """This turn with only its `base` as answered, which is all that the log stores."""
        return replace(self, answered=self.answered[-1:])

    def to_fields(self) -> dict[str, str]:
        """The fields that name this turn in the entry of a call."""
        request = self.request
        fields = {"turn": request.key, "message": request.message_id, "attachments": request.attachments}
        return {name: digest for name, digest in fields.items() if digest}

    def receipt(self, bookmark: str | None) -> Receipt:
        """The receipt for the end of this turn. `bookmark` is that of its last request."""
        return Receipt(
            turn=self.request.key,
            text=self.request.text,
            base=self.base.key,
            bookmark=bookmark,
            reply=self.request.reply,
            tool_call=self.request.tool_call,
            base_reply=self.base.reply,
            attachments=self.request.attachments,
            message=self.request.message_id,
        )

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


class _ExchangesOnDemand(Sequence[Exchange]):
    """Digests an exchange when it is read. A turn without a fault reads only the newest ones."""

    def __init__(self, starts: Sequence[int], exchange_at: Callable[[int], Exchange]) -> None:
        self._starts = starts
        self._exchange_at = exchange_at

    def __len__(self) -> int:
        return len(self._starts)

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return [self._exchange_at(start) for start in self._starts[index]]
        return self._exchange_at(self._starts[index])


def text_turn_of(messages: Sequence[Message[Item]], content: ContentReader[Item]) -> TextTurn | None:
    """The newest turn. None if no message is the user's."""
    kinds = [message.kind for message in messages]
    starts = [at for at, kind in enumerate(kinds) if kind is MessageKind.USER]
    if not starts:
        return None
    ends = dict(pairwise([*starts, len(messages)]))
    texts = {start: _digest(content.text(messages[start].item).partition(HEADING)[0].strip()) for start in starts}
    keys = {starts[0]: texts[starts[0]]}

    @cache
    def exchange_at(start: int) -> Exchange:
        reply, tool_call_id = _response_in(messages[start + 1 : ends[start]])
        said = "" if reply is None else _digest_if_any(content.text(reply.item))
        message_id = content.id(messages[start].item) or ""
        return Exchange(keys[start], texts[start], said, _digest_if_any(tool_call_id), attached(start), message_id)

    def attached(start: int) -> str:
        return digest_of_attachments(content.attachments(messages[start].item))

    answered = []
    previous = None
    for before, start in pairwise(starts):
        if MessageKind.MODEL in kinds[before:start]:
            answered.append(before)
        elif texts[before] == texts[start] and not differ(attached(before), attached(start)):
            keys[start] = keys[before]  # to send an unanswered message again begins no new turn
            continue
        previous = before
        keys[start] = _digest(keys[before] + texts[start])
    return TextTurn(
        exchange_at(starts[-1]),
        _ExchangesOnDemand(answered, exchange_at),
        is_unanswered=MessageKind.MODEL not in kinds[starts[-1] :],
        previous=None if previous is None else exchange_at(previous),
    )


def _response_in(messages: Sequence[Message[Item]]) -> tuple[Message[Item] | None, str | None]:
    """The model's last message, and the id of the last call that has an answer."""
    reply = None
    tool_call_id = None
    for message in messages:
        if message.kind is MessageKind.MODEL:
            reply = message
        elif message.kind is MessageKind.ANSWER:
            tool_call_id = message.answers
    return reply, tool_call_id


def receipt_for(turn: TextTurn, newest_first: Sequence[Receipt]) -> Receipt | None:
    """Rules 1 and 2: the receipt whose bookmark the history may take. A window matches only by a message's text."""
    replies = {receipt.reply for receipt in newest_first if receipt.reply}
    is_verbatim = any(exchange.reply in replies for exchange in turn.answered)
    for exchange in reversed(turn.answered):
        exact = [receipt for receipt in newest_first if receipt.turn == exchange.key]
        by_id = [receipt for receipt in newest_first if receipt.message and receipt.message == exchange.message_id]
        similar = [receipt for receipt in newest_first if receipt.text == exchange.text]
        for receipt in (*exact, *by_id, *similar):
            if differ(receipt.attachments, exchange.attachments):
                continue
            is_replaced = is_verbatim and receipt.reply not in ("", exchange.reply)
            if not is_replaced and receipt.base not in (turn.base.key, exchange.key):
                return receipt
    return None


def is_base_of(turn: TextTurn, newest: Receipt) -> bool:
    """Whether the history ends with the newest turn, so that rule 1 needs no older receipt."""
    return bool(newest.reply) and newest.reply == turn.base.reply and receipt_for(turn, [newest]) is newest


def revocation(turn: TextTurn, newest_first: Sequence[Receipt], bookmark: str | None) -> Receipt | None:
    """Rule 2: if the newest turn begins again, a receipt that sets it back to the history's `bookmark`."""
    if newest_first and newest_first[0].turn == turn.request.key and newest_first[0].bookmark != bookmark:
        return replace(newest_first[0], bookmark=bookmark)
    return None


def last_ended(turn: TextTurn, newest_first: Sequence[Receipt]) -> Receipt | None:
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
        (shown.attachments, earlier.attachments, later.attachments),
    ]
    return shown.text == earlier.text and any(own and other and own == same != other for own, same, other in parts)


def is_of_earlier_turn(
    entry: Mapping[str, Any], turn: TextTurn, *, has_turn_ended: bool, has_older_bookmark: bool
) -> bool:
    """Rule 4, for the entry of a call. An entry without a turn counts as earlier."""
    if entry.get("turn") != turn.request.key or differ(entry.get("attachments", ""), turn.request.attachments):
        return True
    has_same_id = entry.get("message") == turn.request.message_id
    return has_turn_ended and not (has_older_bookmark or has_same_id)


def differ(one: str, other: str) -> bool:
    """Whether two digests are both known, and not equal."""
    return bool(one and other) and one != other


def _digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()


def _digest_if_any(text: object) -> str:
    """Empty for a missing text. A message that only calls tools may have None as its text."""
    return _digest(text.strip()) if isinstance(text, str) and text.strip() else ""
