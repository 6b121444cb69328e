"""Work out which logged turns a chat history contains, for applications that supply no turn ids.

A turn is a user message and everything up to the model's final reply. Suppose the log has a booking from the turn
"Book seat 12", but the history that the application passes in has no such tool call. If the application saves only
text, nothing is wrong. If it crashed before saving the turn, the call must be added back, or the model may book again.

To tell these cases apart, each finished turn leaves a *receipt* in the log (`TextTurn.to_receipt`). It holds digests of
the turn's messages, and a *bookmark*: the position in the conversation's list of calls up to which the model has seen
them. The receipt is written before the application saves the turn, so it does not prove that the turn was saved.

Before a model request, `build_text_turn` hashes the history. `TextReceipts` then calls, as needed:

1. `find_matching_receipt`, unless the history carries a bookmark itself. It finds the history's latest saved turn,
   whose bookmark says which calls need not be added back. `directly_follows` is a shortcut for the usual case.
2. `build_revocation`, which corrects the receipt of a lost turn that is now being retried.
3. `find_last_finished` and `is_from_earlier_turn`, which decide where each missing call goes: into the current turn if
   that retries the call's request, and otherwise before it.

Without clear evidence, a call is added back as part of an earlier turn. The model then learns of it, but does not
take it for the answer to a new request.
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
    """Identifies the turn: a hash chain of all user messages up to this one."""
    text: str
    """This user message alone."""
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
        """Keep only the last answered exchange, which is all that a receipt needs."""
        return replace(self, answered=self.answered[-1:])

    def to_fields(self) -> dict[str, str]:
        """Return the digests to log with each call of this turn."""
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
        """The last answered exchange before the request: where the history ended when this turn started."""
        return self.answered[-1] if self.answered else Exchange("", "")

    @property
    def last_retained(self) -> Exchange:
        """The last exchange to keep when rolling back to this history. An unanswered request will be rerun."""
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

    def attachments_at(start: int) -> str:
        return hash_attachments(content.attachments(messages[start].item))

    def has_reply(start: int) -> bool:
        return MessageKind.MODEL in kinds[start : ends[start]]

    def is_resend(prior_start: int, start: int) -> bool:
        repeats_unanswered = text_digests[prior_start] == text_digests[start] and not has_reply(prior_start)
        return repeats_unanswered and not digests_conflict(attachments_at(prior_start), attachments_at(start))

    keys = {starts[0]: text_digests[starts[0]]}
    previous_turn_start = None
    for prior_start, start in pairwise(starts):
        if is_resend(prior_start, start):  # still the same turn
            keys[start] = keys[prior_start]
        else:
            keys[start] = _digest(keys[prior_start] + text_digests[start])
            previous_turn_start = prior_start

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

    return TextTurn(
        request=exchange_at(starts[-1]),
        answered=_LazyExchanges(list(filter(has_reply, starts[:-1])), exchange_at),
        is_unanswered=not has_reply(starts[-1]),
        previous=None if previous_turn_start is None else exchange_at(previous_turn_start),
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
    """Return the receipt of the latest answered exchange in the history that has one.

    A wrong match would hide lost calls behind its bookmark, so reject a receipt that may be from another turn.
    """
    replies = {receipt.reply for receipt in newest_first if receipt.reply}
    # Some applications edit replies before saving them. A different reply is evidence only if this one does not.
    saves_exact_replies = any(exchange.reply in replies for exchange in turn.answered)
    for exchange in reversed(turn.answered):
        for receipt in _list_candidates(exchange, newest_first):
            if digests_conflict(receipt.attachments, exchange.attachments):
                continue
            has_other_reply = saves_exact_replies and receipt.reply not in ("", exchange.reply)
            if not has_other_reply and not _may_be_later_turn(receipt, exchange, turn):
                return receipt
    return None


def _list_candidates(exchange: Exchange, receipts: Sequence[TurnReceipt]) -> list[TurnReceipt]:
    """Match by key first. An application that drops old messages changes the keys, so also try the id and the text."""
    by_key = [receipt for receipt in receipts if _has_same_key(receipt, exchange)]
    by_id = [receipt for receipt in receipts if receipt.message and receipt.message == exchange.message_id]
    by_text = [receipt for receipt in receipts if receipt.text == exchange.text]
    return by_key + by_id + by_text


def _has_same_key(receipt: TurnReceipt, exchange: Exchange) -> bool:
    return receipt.turn == exchange.key


def _may_be_later_turn(receipt: TurnReceipt, exchange: Exchange, turn: TextTurn) -> bool:
    """Return whether the receipt's turn seems to have started after `exchange`, or after the whole saved history.

    Suppose the user says "Book another" twice, and the second turn is lost. Its receipt has the same text as the first
    exchange, but names that exchange as its base.
    """
    return receipt.base in (turn.base.key, exchange.key)


def directly_follows(turn: TextTurn, newest: TurnReceipt) -> bool:
    """Return whether the turn's base matches the newest receipt, so that older receipts need not be read."""
    return bool(newest.reply) and newest.reply == turn.base.reply and find_matching_receipt(turn, [newest]) is newest


def build_revocation(turn: TextTurn, newest_first: Sequence[TurnReceipt], bookmark: str | None) -> TurnReceipt | None:
    """If the request repeats the newest receipt's turn, return a copy of that receipt with the history's `bookmark`.

    The original's bookmark covers calls that this history has lost. The caller appends the copy, so that later
    searches find it first and do not skip those calls.
    """
    if newest_first and _has_same_key(newest_first[0], turn.request) and newest_first[0].bookmark != bookmark:
        return replace(newest_first[0], bookmark=bookmark)
    return None


def find_last_finished(turn: TextTurn, newest_first: Sequence[TurnReceipt]) -> TurnReceipt | None:
    """Return the newest receipt, skipping provably lost attempts at the current request.

    Those attempts count as unfinished, so the retry takes over their calls instead of making them again.
    """
    lost_count = _count_lost_turns(turn.base, newest_first)
    for index, receipt in enumerate(newest_first):
        is_lost_attempt = index < lost_count and _has_same_key(receipt, turn.request)
        if not is_lost_attempt:
            return receipt
    return None


def _count_lost_turns(last_exchange: Exchange, newest_first: Sequence[TurnReceipt]) -> int:
    """Count the most recent turns that are provably missing from a history ending in `last_exchange`.

    For a history that ends in A, these receipts prove that two turns were lost:

        index 0: turn C, with base A
        index 1: turn B, with base A
        index 2: turn A, which the history's last exchange matches, while it differs from B and C

    The bases alone are no proof. If an application keeps only one exchange, and each is "Next", "Done", the history
    looks the same whether or not the last turn was saved.
    """
    for index, receipt in enumerate(newest_first):
        maybe_lost = newest_first[:index]
        if maybe_lost and all(_matches_only_earlier(last_exchange, receipt, later) for later in maybe_lost):
            return len(maybe_lost)
        started_from_this_history = (receipt.base, receipt.base_reply) == (last_exchange.key, last_exchange.reply)
        # The application may have deliberately omitted a turn that has no reply text.
        if not started_from_this_history or not receipt.reply:
            break
    return 0


def _matches_only_earlier(last_exchange: Exchange, earlier: TurnReceipt, later: TurnReceipt) -> bool:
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
    """Return whether a logged call, whose digests are in `entry`, belongs before the current turn.

    If a turn has ended since the call, the same text may be a new request. It counts as a replay of the old one only if
    the message has the same id, or the history carries a bookmark from before the call.
    """
    if entry.turn_digest != turn.request.key or digests_conflict(entry.attachments_digest, turn.request.attachments):
        return True
    has_same_id = entry.message_digest == turn.request.message_id
    is_replay = has_older_bookmark or has_same_id
    return has_turn_ended and not is_replay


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
