"""Identify chat turns by digests of their text, for applications that supply no turn ids.

A logged call that is missing from a chat history was either lost in a crash, and must be *restored* (added back), or
dropped on purpose. Telling which requires knowing the turns that the history has seen.

A turn is a user message and everything up to the model's final reply. Its *key* is a digest of all user messages so
far, and its *base* is the last answered exchange before it. After "Book seat 12", "Done", "Add a meal", the key covers
both user messages and the base is the booking exchange.

A finished turn leaves a *receipt* in the log with these digests and a *bookmark*, a cursor past the calls that the
model has seen. The receipt is written before the application saves the turn, so a crash can still lose the turn. A
receipt is therefore trusted only if the history confirms it:

1. A history without a bookmark uses that of its latest answered turn, so calls that the application dropped on purpose
   are not restored. If the history stores replies verbatim, the reply must match too.
2. A history that ends at a turn's base may have lost that turn, even if it has an identical answered message.
3. It has definitely lost the turn if its last exchange matches the preceding turn and differs from this one. Sending
   the same request is then a retry, and the turn counts as unfinished.
4. A call belongs to the current turn only if it has the same key and no turn has finished since. The key alone is
   enough for a replay, which has a bookmark from before the call, or the same message id.

If no rule applies, the call is restored as part of an earlier turn, so it is neither hidden nor mistaken for a new one.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from hashlib import sha256
from itertools import pairwise
from typing import Any, NamedTuple

from epochfence.agents.history.attachments import hash_attachments
from epochfence.agents.history.rules import NOTICE_HEADER, ContentReader, Item, Message, MessageKind
from epochfence.protocol.conventions.ledgers import TurnReceipt
from epochfence.protocol.conventions.request_metadata import RequestMetadata, build_digest_metadata


class Exchange(NamedTuple):
    """Digests of one user message and the model's response. A missing part has an empty digest."""

    key: str
    """Covers all user messages up to and including this one; `text` covers only this one."""
    text: str
    reply: str = ""
    """The model's last text."""
    tool_call: str = ""
    """The id of the last tool call that has a result."""
    attachments: str = ""
    """Compared only if both sides have one, because applications may store messages without attachments."""
    message_id: str = ""
    """The framework's id of the user's message."""


@dataclass(frozen=True)
class TextTurn:
    """Digests of a history's current turn. Apply `with_salt` before storing them or comparing them with the log."""

    request: Exchange
    answered: Sequence[Exchange]
    """The earlier exchanges that have a model reply, oldest first."""
    is_unanswered: bool
    """Whether the model has yet to reply to `request`."""
    previous: Exchange | None = None
    """The exchange before `request`, with or without a reply."""

    def with_reply(self, text: str) -> "TextTurn":
        return replace(self, request=self.request._replace(reply=_digest_or_empty(text)))

    def with_salt(self, conversation: str) -> "TextTurn":
        """Return a copy with shortened digests that are specific to this conversation."""

        def salt(digest: str) -> str:
            return digest and _digest(f"{conversation}\n{digest}")[:8]

        request, *answered = (Exchange(*map(salt, exchange)) for exchange in (self.request, *self.answered))
        previous = self.previous and Exchange(*map(salt, self.previous))
        return TextTurn(request, answered, self.is_unanswered, previous)

    def trim_to_base(self) -> "TextTurn":
        """Drop the exchanges before `base`, which the log does not store."""
        return replace(self, answered=self.answered[-1:])

    def to_fields(self) -> dict[str, str]:
        """Return the fields that tag a call's ledger entry with this turn."""
        return build_digest_metadata(self.request.key, self.request.message_id, self.request.attachments)

    def to_receipt(self, bookmark: str | None) -> TurnReceipt:
        """Build the turn's receipt. `bookmark` comes from its last model request."""
        return TurnReceipt(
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
        return self.answered[-1] if self.answered else Exchange("", "")

    @property
    def last_retained(self) -> Exchange:
        """The last exchange that a rewind keeps. An unanswered request is excluded, as it is about to be rerun."""
        if self.is_unanswered:
            return self.previous or self.base
        return self.request


class _LazyExchanges(Sequence[Exchange]):
    """Hashes exchanges on access. Normally only the most recent ones are read."""

    def __init__(self, starts: Sequence[int], exchange_at: Callable[[int], Exchange]) -> None:
        self._starts = starts
        self._exchange_at = exchange_at

    def __len__(self) -> int:
        return len(self._starts)

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return [self._exchange_at(start) for start in self._starts[index]]
        return self._exchange_at(self._starts[index])


def build_text_turn(messages: Sequence[Message[Item]], content: ContentReader[Item]) -> TextTurn | None:
    """Return the digests of the current turn, or None if there is no user message."""
    kinds = [message.kind for message in messages]
    starts = [index for index, kind in enumerate(kinds) if kind is MessageKind.USER]
    if not starts:
        return None
    ends = dict(pairwise([*starts, len(messages)]))
    text_digests = {start: _digest_user_text(content.text(messages[start].item)) for start in starts}
    keys = {starts[0]: text_digests[starts[0]]}

    @cache
    def exchange_at(start: int) -> Exchange:
        reply, tool_call_id = _find_response(messages[start + 1 : ends[start]])
        return Exchange(
            key=keys[start],
            text=text_digests[start],
            reply="" if reply is None else _digest_or_empty(content.text(reply.item)),
            message_id=content.id(messages[start].item) or "",
            tool_call=_digest_or_empty(tool_call_id),
            attachments=attachments_at(start),
        )

    def attachments_at(start: int) -> str:
        return hash_attachments(content.attachments(messages[start].item))

    answered = []
    previous = None
    for prior_start, start in pairwise(starts):
        has_same_text = text_digests[prior_start] == text_digests[start]
        if MessageKind.MODEL in kinds[prior_start:start]:
            answered.append(prior_start)
        elif has_same_text and not digests_conflict(attachments_at(prior_start), attachments_at(start)):
            # Resending an unanswered message does not start a new turn.
            keys[start] = keys[prior_start]
            continue
        previous = prior_start
        keys[start] = _digest(keys[prior_start] + text_digests[start])
    return TextTurn(
        exchange_at(starts[-1]),
        _LazyExchanges(answered, exchange_at),
        is_unanswered=MessageKind.MODEL not in kinds[starts[-1] :],
        previous=None if previous is None else exchange_at(previous),
    )


def _find_response(messages: Sequence[Message[Item]]) -> tuple[Message[Item] | None, str | None]:
    """Return the model's last message and the tool_call_id of the last result."""
    reply = None
    tool_call_id = None
    for message in messages:
        if message.kind is MessageKind.MODEL:
            reply = message
        elif message.kind is MessageKind.ANSWER:  # a tool result
            tool_call_id = message.answers
    return reply, tool_call_id


def find_matching_receipt(turn: TextTurn, newest_first: Sequence[TurnReceipt]) -> TurnReceipt | None:
    """Return the receipt whose bookmark the history may use (rules 1 and 2).

    A sliding window changes the keys, so fall back to matching by message id and then by message text.
    """
    replies = {receipt.reply for receipt in newest_first if receipt.reply}
    is_verbatim = any(exchange.reply in replies for exchange in turn.answered)
    for exchange in reversed(turn.answered):
        by_key = [receipt for receipt in newest_first if receipt.turn == exchange.key]
        by_id = [receipt for receipt in newest_first if receipt.message and receipt.message == exchange.message_id]
        by_text = [receipt for receipt in newest_first if receipt.text == exchange.text]
        for receipt in (*by_key, *by_id, *by_text):
            if digests_conflict(receipt.attachments, exchange.attachments):
                continue
            is_replaced = is_verbatim and receipt.reply not in ("", exchange.reply)  # rule 1
            may_be_lost = receipt.base in (turn.base.key, exchange.key)  # rule 2
            if not is_replaced and not may_be_lost:
                return receipt
    return None


def directly_follows(turn: TextTurn, newest: TurnReceipt) -> bool:
    """Return whether the turn's base matches the newest receipt, so that older receipts need not be read."""
    return bool(newest.reply) and newest.reply == turn.base.reply and find_matching_receipt(turn, [newest]) is newest


def build_revocation(turn: TextTurn, newest_first: Sequence[TurnReceipt], bookmark: str | None) -> TurnReceipt | None:
    """If the newest turn is being retried, return its receipt reset to the history's `bookmark` (rule 2)."""
    if newest_first and newest_first[0].turn == turn.request.key and newest_first[0].bookmark != bookmark:
        return replace(newest_first[0], bookmark=bookmark)
    return None


def find_last_finished(turn: TextTurn, newest_first: Sequence[TurnReceipt]) -> TurnReceipt | None:
    """Return the newest receipt that is not from a lost attempt of the current turn (rule 3)."""
    lost_count = _count_lost_turns(turn.base, newest_first)
    for index, receipt in enumerate(newest_first):
        if index == lost_count or receipt.turn != turn.request.key:
            return receipt
    return None


def _count_lost_turns(last_exchange: Exchange, newest_first: Sequence[TurnReceipt]) -> int:
    """Count the most recent turns that are provably missing from a history ending in `last_exchange`."""
    for index, receipt in enumerate(newest_first):
        if index and all(_matches_only_earlier(last_exchange, receipt, later) for later in newest_first[:index]):
            return index
        has_same_base = (receipt.base, receipt.base_reply) == (last_exchange.key, last_exchange.reply)
        # The application may have deliberately omitted a turn that has no reply text.
        if not has_same_base or not receipt.reply:
            break
    return 0


def _matches_only_earlier(last_exchange: Exchange, earlier: TurnReceipt, later: TurnReceipt) -> bool:
    """Return whether the exchange matches `earlier`, and at least one digest rules out `later`."""
    digests = [
        (last_exchange.text, earlier.text, later.text),
        (last_exchange.reply, earlier.reply, later.reply),
        (last_exchange.tool_call, earlier.tool_call, later.tool_call),
        (last_exchange.attachments, earlier.attachments, later.attachments),
    ]
    rules_out_later = any(actual == old and digests_conflict(actual, new) for actual, old, new in digests)
    return last_exchange.text == earlier.text and rules_out_later


def is_from_earlier_turn(
    entry: RequestMetadata, turn: TextTurn, *, has_turn_ended: bool, has_older_bookmark: bool
) -> bool:
    """Apply rule 4 to a call's ledger entry. An entry without a turn key counts as earlier."""
    if entry.turn_digest != turn.request.key or digests_conflict(entry.attachments_digest, turn.request.attachments):
        return True
    has_same_id = entry.message_digest == turn.request.message_id
    return has_turn_ended and not (has_older_bookmark or has_same_id)


def digests_conflict(first: str, second: str) -> bool:
    return bool(first and second) and first != second


def _digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()


def _digest_user_text(text: str) -> str:
    without_notice, _, _ = text.partition(NOTICE_HEADER)  # epochfence may have appended a notice
    return _digest(without_notice.strip())


def _digest_or_empty(text: object) -> str:
    """Return "" for blank text, or for the None that a message with only tool calls may have."""
    return _digest(text.strip()) if isinstance(text, str) and text.strip() else ""
