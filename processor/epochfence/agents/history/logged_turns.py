"""Rebuild a conversation's turns from the log. No I/O.

A *turn* is a user message and the response to it. The log does not store the chat. It has a list of the conversation's
tool calls, numbered by *position*, and for each completed turn a *fingerprint*, which holds digests of its messages.
Calls and fingerprints both carry a `turn_digest`, the hash of all user messages up to and including their turn's.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from typing import NamedTuple

from epochfence.agents.history.turn_digests import TurnDigests, both_set_and_different
from epochfence.protocol.conventions.ledgers import TurnFingerprint

ToolCallKey = tuple[str, str]
"""(tool_call_id, tool name). Not unique, because models reuse ids."""


class LoggedModelCall(NamedTuple):
    """A logged call that was made on behalf of a model."""

    position: int
    call_id: str
    model_call_id: str
    """Unique per tool call of the model. If its `plan_trip` books a flight and a hotel, both calls share this id."""
    tool_call_key: ToolCallKey
    """How that tool call of the model appears in a chat history."""
    turn_digest: str | None


@dataclass(frozen=True)
class LoggedConversation:
    """What the log knows about the conversation, oldest first."""

    calls: Sequence[LoggedModelCall]
    fingerprints: Sequence[tuple[int, TurnFingerprint]]
    """(position at which the turn ended, its fingerprint)."""
    live_effect_positions: Sequence[int]
    """Positions of the model's calls whose effects may still exist."""
    has_explicit_turn_ids: bool = False
    """Whether the application supplied turn ids. Such turns leave no text digests to match."""


@dataclass(eq=False)
class LoggedTurn:
    """One attempt of a turn, covering positions (start, end]. An interrupted attempt has no fingerprint."""

    start: int
    end: int
    turn_digest: str | None = None
    calls: Sequence[LoggedModelCall] = ()
    fingerprint: TurnFingerprint | None = None
    next_turn: "LoggedTurn | None" = field(default=None, repr=False)

    @property
    def reply_digest(self) -> str:
        return self.fingerprint.reply_digest if self.fingerprint else ""

    @property
    def may_be_first(self) -> bool:
        return self.fingerprint is None or not self.fingerprint.previous_turn_digest

    def has_same_reply(self, retained: TurnDigests) -> bool:
        return self.reply_digest == retained.reply

    def has_other_attachments(self, retained: TurnDigests) -> bool:
        logged = self.fingerprint.attachments_digest if self.fingerprint else ""
        return both_set_and_different(logged, retained.attachments)

    def has_same_user_text(self, retained: TurnDigests) -> bool:
        return self.fingerprint is not None and self.fingerprint.text_digest == retained.text


def reconstruct_turns(log: LoggedConversation) -> list[LoggedTurn]:
    """Group calls and fingerprints into turns. The first turn is an empty sentinel for the conversation's start."""
    fingerprints = sorted(log.fingerprints, key=lambda pair: pair[0])
    ends = [end for end, _ in fingerprints]
    # The extra list takes the calls after the last fingerprint.
    calls_per_fingerprint: list[list[LoggedModelCall]] = [[] for _ in range(len(ends) + 1)]
    for call in log.calls:
        calls_per_fingerprint[bisect_left(ends, call.position)].append(call)

    turns = [LoggedTurn(start=0, end=0)]

    def add_turns(calls: list[LoggedModelCall]) -> None:
        # Without a digest, each tool call of the model counts as a turn of its own.
        for turn_digest, group in groupby(calls, key=lambda call: call.turn_digest or call.model_call_id):
            turn_calls = list(group)
            turns.append(LoggedTurn(turns[-1].end, turn_calls[-1].position, turn_digest, turn_calls))

    for calls, (end, fingerprint) in zip(calls_per_fingerprint[:-1], fingerprints, strict=True):
        add_turns(calls)
        if calls and turns[-1].turn_digest == fingerprint.turn_digest:
            turns[-1].end, turns[-1].fingerprint = end, fingerprint
        else:  # a turn without calls
            turns.append(LoggedTurn(turns[-1].end, end, fingerprint.turn_digest, fingerprint=fingerprint))
    add_turns(calls_per_fingerprint[-1])
    for earlier, later in pairwise(turns):
        earlier.next_turn = later
    return turns
