"""Rebuild a conversation's turns from the log, and recognize one of them by digests of its text. No I/O.

A *turn* is a user message and the response to it. When a user edits a message, the application keeps only the turns
before it, and rewind_position.py must find the last kept one in the log. There, the conversation is a list of tool
calls, numbered by *position*. The kept messages arrive as a `HistoryDigests`, which has one `TurnDigests` per turn.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from typing import NamedTuple

from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests, digests_conflict
from epochfence.protocol.conventions.ledgers import TurnReceipt

ToolCallKey = tuple[str, str]
"""(tool_call_id, tool name). Not unique, because models reuse ids."""


class LoggedModelCall(NamedTuple):
    """A call in the conversation's list. One tool call of the model (`model_call_id`) can make several.

    `turn_key` identifies the call's turn. It is the digest of all user messages up to and including that turn's.
    """

    position: int
    call_id: str
    model_call_id: str
    tool_call_key: ToolCallKey
    turn_key: str | None


@dataclass(frozen=True)
class LoggedConversation:
    """What the log knows about the conversation, oldest first.

    The log does not store the chat. Instead, each finished turn leaves a *receipt* of digests. For the turn "Add a
    meal":

    | field | digest of |
    |---|---|
    | `turn` | "Book seat 12" and "Add a meal": the turn key |
    | `text`, `reply` | "Add a meal", and the model's final reply to it |
    | `base`, `base_reply` | "Book seat 12", and the reply to it: the history that the turn started from |
    """

    calls: Sequence[LoggedModelCall]
    receipts: Sequence[tuple[int, TurnReceipt]]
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
    key: str | None = None
    calls: Sequence[LoggedModelCall] = ()
    receipt: TurnReceipt | None = None
    next_turn: "LoggedTurn | None" = field(default=None, repr=False)

    @property
    def reply(self) -> str:
        return self.receipt.reply_digest if self.receipt else ""

    def has_other_attachments(self, exchange: TurnDigests) -> bool:
        return self.receipt is not None and digests_conflict(self.receipt.attachments_digest, exchange.attachments)

    def has_same_user_text(self, exchange: TurnDigests) -> bool:
        return self.receipt is not None and self.receipt.text_digest == exchange.text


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
        for key, group in groupby(calls, key=lambda call: call.turn_key or call.model_call_id):
            turn_calls = list(group)
            turns.append(LoggedTurn(turns[-1].end, turn_calls[-1].position, key, turn_calls))

    for calls, (end, receipt) in zip(calls_per_receipt[:-1], receipts, strict=True):
        add_turns(calls)
        if calls and turns[-1].key == receipt.turn_digest:
            turns[-1].end, turns[-1].receipt = end, receipt
        else:  # a turn without calls
            turns.append(LoggedTurn(turns[-1].end, end, receipt.turn_digest, receipt=receipt))
    add_turns(calls_per_receipt[-1])
    for earlier, later in pairwise(turns):
        earlier.next_turn = later
    return turns


def filter_by_reply(turns: list[LoggedTurn], exchange: TurnDigests) -> list[LoggedTurn]:
    """If some turn's reply matches exactly, exclude the turns that have a different one."""
    if not exchange.reply or all(turn.reply != exchange.reply for turn in turns):
        return turns
    return [turn for turn in turns if turn.reply == exchange.reply or (not turn.reply and turn.key == exchange.key)]


def match_by_user_text(
    digests: HistoryDigests | None, candidates: list[LoggedTurn], turns: list[LoggedTurn]
) -> list[LoggedTurn]:
    """Return the candidates that could be the last kept turn.

    A turn matches if it has the same turn key, or if the turn after it started from this history.

    A sliding window can fake a match. The chat "Book", "Pay", "Book", trimmed to its last turn, has the key of its
    first turn. So unless the log rules out trimming, later turns that look alike are returned too.
    """
    if digests is None:
        return []
    last_kept = digests.last_retained
    candidates = [turn for turn in candidates if not turn.has_other_attachments(last_kept)]
    matches = [turn for turn in candidates if turn.key == last_kept.key or _started_from(turn.next_turn, digests)]
    if not matches or _is_unbroken_chain(turns[turns.index(matches[-1]) :]):
        return matches
    first = matches[0]
    later = [turn for turn in candidates if turn.end > first.end]
    return matches + [turn for turn in later if turn.has_same_user_text(last_kept) or _have_same_base(turn, first)]


def _started_from(logged: LoggedTurn | None, digests: HistoryDigests) -> bool:
    """Return whether the logged turn was started with this history as its input."""
    if logged is None:
        return False
    if digests.is_unanswered and logged.key == digests.current.key:
        return True
    base = digests.base if digests.is_unanswered else digests.current
    receipt = logged.receipt
    return (
        bool(base.key)
        and receipt is not None
        and (receipt.previous_turn_digest, receipt.previous_reply_digest) == (base.key, base.reply)
    )


def _is_unbroken_chain(turns: Sequence[LoggedTurn]) -> bool:
    """Return whether each turn started from the previous turn's full history, which rules out a sliding window."""
    return all(
        later.receipt and later.receipt.previous_turn_digest == earlier.key for earlier, later in pairwise(turns)
    )


def _have_same_base(first: LoggedTurn, second: LoggedTurn) -> bool:
    """Return whether both started from the same history, and so may be attempts of one request.

    Their texts can still differ, because an application may add retrieved context to the user's message.
    """
    return (
        first.receipt is not None
        and second.receipt is not None
        and first.receipt.previous_turn_digest == second.receipt.previous_turn_digest
    )
