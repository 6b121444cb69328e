"""Hash the user's messages as formats 3 to 9 did for a turn without an id. Stored digests depend on every byte.

A *turn digest* is a hash chain of all user messages up to the turn's own. `unnamed_turn` compares it with stored calls.
It is also part of the call ids of a `ToolLoop` that needs no turn id, such as a sub-agent.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from itertools import pairwise, takewhile
from typing import Any, NamedTuple

from epochfence.agents.history.rules import NOTE_HEADER, ContentReader, Item, Message, MessageKind

_PER_REQUEST_FIELDS = frozenset({"cache_control", "detail"})
_SIGNED_URL = re.compile(r"(https?://[^?]*)\?(?:.*[&-])?(?:signature|sig|token)=", re.IGNORECASE)
_GENERATED_ID = re.compile(r"lc_[0-9a-f-]{36}")
"""LangChain gives each new content block such an id."""


class TurnDigests(NamedTuple):
    """Digests of one user message and the model's last reply to it. A missing part has an empty digest."""

    turn: str
    text: str
    attachments: str
    reply: str


def hash_turns(messages: Sequence[Message[Item]], content: ContentReader[Item], conversation: str) -> list[TurnDigests]:
    """Return the digests for each user message, oldest first, salted with the conversation's id like stored ones."""
    starts = [index for index, message in enumerate(messages) if message.kind is MessageKind.USER]
    turns: list[TurnDigests] = []
    is_unanswered = False
    for start, end in pairwise([*starts, len(messages)]):
        text = _digest_user_text(content.text(messages[start].item))
        attachments = hash_attachments(content.attachments(messages[start].item))
        if not turns:
            chain = text
        elif is_unanswered and _is_same_message(turns[-1], text, attachments):  # a resend continues the turn
            chain = turns[-1].turn
        else:
            chain = _digest(turns[-1].turn + text)
        replies = [message.item for message in messages[start:end] if message.kind is MessageKind.MODEL]
        is_unanswered = not replies
        reply = "" if is_unanswered else _digest_or_empty(content.text(replies[-1]))
        turns.append(TurnDigests(chain, text, attachments, reply))
    return [TurnDigests(*(_salt(digest, conversation) for digest in turn)) for turn in turns]


def list_equal_messages(turns: Sequence[TurnDigests]) -> list[TurnDigests]:
    """Return the newest user message, and the equal ones directly before it, newest first."""
    newest = turns[-1]
    return list(takewhile(lambda turn: _is_same_message(turn, newest.text, newest.attachments), reversed(turns)))


def _is_same_message(turn: TurnDigests, text: str, attachments: str) -> bool:
    return turn.text == text and not has_other_attachments(turn, attachments)


def has_other_attachments(turn: TurnDigests, attachments: str) -> bool:
    """Applications may store a message without its attachments, so a missing digest differs from none."""
    return bool(turn.attachments and attachments) and turn.attachments != attachments


def _salt(digest: str, conversation: str) -> str:
    return digest and _digest(f"{conversation}\n{digest}")[:8]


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
