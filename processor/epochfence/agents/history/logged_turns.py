"""Rebuild a conversation's turns from the log. No I/O.

A *turn* is a user message and the response to it. The log does not store the chat. It has a list of the conversation's
tool calls, numbered by *position*, and for each completed turn a *receipt*, which holds digests of its messages. Calls
and receipts both carry a `turn_digest`, the hash of all user messages up to and including their turn's.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from typing import NamedTuple

from epochfence.agents.history.turn_digests import TurnDigests, digests_conflict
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
    receipts: Sequence[tuple[int, TurnFingerprint]]
    """(position at which the turn ended, its receipt)."""
    effect_positions: Sequence[int]
    """Positions of the model's calls whose effects may still exist."""
    has_declared_turns: bool = False
    """Whether the application supplied turn ids. Such turns leave no text digests to match."""


@dataclass(eq=False)
class LoggedTurn:
    """One attempt of a turn, covering positions (start, end]. An interrupted attempt has no receipt."""

    start: int
    end: int
    turn_digest: str | None = None
    calls: Sequence[LoggedModelCall] = ()
    receipt: TurnFingerprint | None = None
    next_turn: "LoggedTurn | None" = field(default=None, repr=False)

    @property
    def reply(self) -> str:
        return self.receipt.reply_digest if self.receipt else ""

    def has_other_attachments(self, retained: TurnDigests) -> bool:
        return self.receipt is not None and digests_conflict(self.receipt.attachments_digest, retained.attachments)

    def has_same_user_text(self, retained: TurnDigests) -> bool:
        return self.receipt is not None and self.receipt.text_digest == retained.text


def reconstruct_turns(log: LoggedConversation) -> list[LoggedTurn]:
    """Group calls and receipts into turns. The first turn is an empty sentinel for the conversation's start."""
    receipts = sorted(log.receipts, key=lambda pair: pair[0])
    ends = [end for end, _ in receipts]
    # The extra list takes the calls after the last receipt.
    calls_per_receipt: list[list[LoggedModelCall]] = [[] for _ in range(len(ends) + 1)]
    for call in log.calls:
        calls_per_receipt[bisect_left(ends, call.position)].append(call)

    turns = [LoggedTurn(start=0, end=0)]

    def add_turns(calls: list[LoggedModelCall]) -> None:
        # Without a digest, each tool call of the model counts as a turn of its own.
        for turn_digest, group in groupby(calls, key=lambda call: call.turn_digest or call.model_call_id):
            turn_calls = list(group)
            turns.append(LoggedTurn(turns[-1].end, turn_calls[-1].position, turn_digest, turn_calls))

    for calls, (end, receipt) in zip(calls_per_receipt[:-1], receipts, strict=True):
        add_turns(calls)
        if calls and turns[-1].turn_digest == receipt.turn_digest:
            turns[-1].end, turns[-1].receipt = end, receipt
        else:  # a turn without calls
            turns.append(LoggedTurn(turns[-1].end, end, receipt.turn_digest, receipt=receipt))
    add_turns(calls_per_receipt[-1])
    for earlier, later in pairwise(turns):
        earlier.next_turn = later
    return turns
