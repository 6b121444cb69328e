"""Identify the turns of a chat history by hashing its text, for applications that supply no turn ids.

A turn is a user message and everything up to the model's final reply. Before each model request, `hash_history`
reduces every turn to its `TurnDigests`, so that the log never holds the text:

    user: "Find a flight"   model: "LH 400"     `last_replied`
    user: "Book seat 12"    (no reply)          `previous`
    user: "Add a meal"                          `current`

When a turn ends, its digests are logged as a `TurnFingerprint`, which reveals later whether the turn was saved.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from hashlib import sha256
from itertools import pairwise
from typing import Any, NamedTuple

from epochfence.agents.history.rules import NOTE_HEADER, ContentReader, Item, Message, MessageKind
from epochfence.protocol.conventions.ledgers import TurnFingerprint
from epochfence.protocol.conventions.request_metadata import build_digest_metadata

_PER_REQUEST_FIELDS = frozenset({"cache_control", "detail"})
_SIGNED_URL = re.compile(r"(https?://[^?]*)\?(?:.*[&-])?(?:signature|sig|token)=", re.IGNORECASE)
_GENERATED_ID = re.compile(r"lc_[0-9a-f-]{36}")
"""LangChain gives each new content block such an id."""


class TurnDigests(NamedTuple):
    """Digests of one user message and the model's response. A missing part has an empty digest."""

    turn_digest: str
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

    def directly_precedes(self, fingerprint: TurnFingerprint) -> bool:
        """Return whether the fingerprint's turn started from a history whose last turn with a reply was this one."""
        return fingerprint.previous_turn_digest == self.turn_digest and fingerprint.previous_reply_digest == self.reply


@dataclass(frozen=True)
class HistoryDigests:
    """Digests of a history's turns. Apply `with_salt` before storing them or comparing them with the log."""

    current: TurnDigests
    replied_turns: Sequence[TurnDigests]
    """The earlier turns that have a model reply, oldest first."""
    awaits_reply: bool
    """Whether the model has yet to reply to `current`."""
    previous: TurnDigests | None = None
    """The turn before `current`, with or without a reply."""

    def with_reply(self, text: str) -> "HistoryDigests":
        return replace(self, current=self.current._replace(reply=_digest_or_empty(text)))

    def with_salt(self, conversation: str) -> "HistoryDigests":
        """Return a copy with shortened digests that are specific to this conversation."""

        def salt(turn: TurnDigests) -> TurnDigests:
            return TurnDigests(*[digest and _digest(f"{conversation}\n{digest}")[:8] for digest in turn])

        current, *replied = map(salt, (self.current, *self.replied_turns))
        previous = self.previous and salt(self.previous)
        return HistoryDigests(current, replied, self.awaits_reply, previous)

    def without_older_turns(self) -> "HistoryDigests":
        """Drop the turns before `last_replied`, so that `with_salt` need not hash them."""
        return replace(self, replied_turns=self.replied_turns[-1:])

    def to_call_metadata(self) -> dict[str, str]:
        """Return the digests to log with each call of this turn."""
        return build_digest_metadata(self.current.turn_digest, self.current.message_id, self.current.attachments)

    def to_receipt(self, bookmark: str | None) -> TurnFingerprint:
        """Build the current turn's fingerprint. `bookmark` says how much of the log the model has been told about."""
        return TurnFingerprint(
            turn_digest=self.current.turn_digest,
            text_digest=self.current.text,
            previous_turn_digest=self.last_replied.turn_digest,
            bookmark=bookmark,
            reply_digest=self.current.reply,
            tool_call_digest=self.current.tool_call,
            previous_reply_digest=self.last_replied.reply,
            attachments_digest=self.current.attachments,
            message_id_digest=self.current.message_id,
        )

    @property
    def last_replied(self) -> TurnDigests:
        """The last turn with a reply before the current one: where the history ended when this turn started."""
        return self.replied_turns[-1] if self.replied_turns else TurnDigests("", "")

    @property
    def last_retained(self) -> TurnDigests:
        """The last turn to keep when rolling back to this history. An unanswered `current` will be rerun."""
        if self.awaits_reply:
            return self.previous or self.last_replied
        return self.current


class _LazyTurnDigests(Sequence[TurnDigests]):
    """Hashes turns on access. Normally only the most recent ones are read."""

    def __init__(self, starts: Sequence[int], hash_turn_at: Callable[[int], TurnDigests]) -> None:
        self._starts = starts
        self._hash_turn_at = hash_turn_at

    def __len__(self) -> int:
        return len(self._starts)

    def __getitem__(self, index: int | slice) -> Any:
        if isinstance(index, slice):
            return [self._hash_turn_at(start) for start in self._starts[index]]
        return self._hash_turn_at(self._starts[index])


def hash_history(messages: Sequence[Message[Item]], content: ContentReader[Item]) -> HistoryDigests | None:
    """Return None if there is no user message. Below, a turn is addressed by `start`, its user message's index."""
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
        return repeats_unanswered and not both_set_and_different(attachments_at(prior_start), attachments_at(start))

    turn_digests = {starts[0]: text_digests[starts[0]]}
    previous_turn_start = None
    for prior_start, start in pairwise(starts):
        if is_resend(prior_start, start):  # still the same turn
            turn_digests[start] = turn_digests[prior_start]
        else:
            turn_digests[start] = _digest(turn_digests[prior_start] + text_digests[start])
            previous_turn_start = prior_start

    @cache
    def hash_turn_at(start: int) -> TurnDigests:
        reply, tool_call_id = _find_response(messages[start + 1 : ends[start]])
        return TurnDigests(
            turn_digest=turn_digests[start],
            text=text_digests[start],
            reply="" if reply is None else _digest_or_empty(content.text(reply.item)),
            message_id=content.id(messages[start].item) or "",
            tool_call=_digest_or_empty(tool_call_id),
            attachments=attachments_at(start),
        )

    return HistoryDigests(
        current=hash_turn_at(starts[-1]),
        replied_turns=_LazyTurnDigests(list(filter(has_reply, starts[:-1])), hash_turn_at),
        awaits_reply=not has_reply(starts[-1]),
        previous=None if previous_turn_start is None else hash_turn_at(previous_turn_start),
    )


def _find_response(messages: Sequence[Message[Item]]) -> tuple[Message[Item] | None, str | None]:
    """Return the model's last message and the tool_call_id of the last result."""
    reply = None
    tool_call_id = None
    for message in messages:
        if message.kind is MessageKind.MODEL:
            reply = message
        elif message.kind is MessageKind.ANSWER:
            tool_call_id = message.answers
    return reply, tool_call_id


def both_set_and_different(first: str, second: str) -> bool:
    return bool(first and second) and first != second


def _digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()


def _digest_user_text(text: str) -> str:
    without_note, _, _ = text.partition(NOTE_HEADER)  # epochfence may have appended a note
    return _digest(without_note.strip())


def _digest_or_empty(text: object) -> str:
    """Return "" for blank text, or for the None that a message with only tool calls may have."""
    return _digest(text.strip()) if isinstance(text, str) and text.strip() else ""


def hash_attachments(parts: Sequence[Any]) -> str:
    """Hash the images and files in a user message, to recognize the message when it is resent.

    Anything that can vary between sends is ignored: order, per-request options, URL signatures and generated ids.

    Return a digest of content blocks (dicts or SDK objects), or "" if there are none.
    """
    if not parts:
        return ""
    digests = sorted(sha256(value).digest() for value in _iter_stable_values(parts))
    return sha256(b"".join(digests)).hexdigest()


def _iter_stable_values(part: Any) -> Iterator[bytes]:
    if isinstance(part, bytes):
        yield part
    elif isinstance(part, str):
        signed = _SIGNED_URL.match(part)
        if not _GENERATED_ID.fullmatch(part):
            yield (signed[1] if signed else part).encode(errors="replace")
    elif isinstance(part, Sequence):
        for item in part:
            yield from _iter_stable_values(item)
    else:
        fields = part if isinstance(part, Mapping) else getattr(part, "__dict__", {})
        for name, value in fields.items():
            if name not in _PER_REQUEST_FIELDS and not str(name).startswith("_"):
                yield from _iter_stable_values(value)
