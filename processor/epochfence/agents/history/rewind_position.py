"""Locate the end of a truncated chat history in the conversation's ledger, for a rewind.

When a user edits or regenerates a message, the application passes the messages it keeps, and all later calls are
undone. A call that is absent from those messages is not necessarily later: the history may be a sliding window, or text
only. So its last *exchange* (a user message and the response) is located by the first of these that applies:

1. a bookmark (ledger cursor) on its last reply
2. the ids of its tool calls
3. its *key*, the digest of all user messages so far

Each finished turn leaves a *receipt* with its key, a digest of its reply, and its *base*: the key of the history it
started from. Positions are entry numbers in the ledger. If no position matches, or the matches would undo different
calls, the end is unknown.

Example: "Book seat 12" led to entry 1 and "Add a meal" to entry 2. The user edits the second message, and only the text
of the first exchange is kept. Its key matches the first receipt, so the history ends at 1 and the meal is undone.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from itertools import groupby, pairwise
from typing import Any, NamedTuple

from epochfence.agents.history.restored_ids import list_restored_ids
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.history.text_turns import Exchange, TextTurn, digests_conflict
from epochfence.protocol.conventions.ledgers import TurnReceipt

ToolCallKey = tuple[str, str]
"""(tool_call_id, tool name). Not unique, because models reuse ids."""

_DIALOGUE_KINDS = (MessageKind.USER, MessageKind.MODEL, MessageKind.ANSWER, MessageKind.RESTORED)


class LoggedCall(NamedTuple):
    """A ledger entry for a fenced call. One model tool call (`model_call_id`) can make several."""

    position: int
    call_id: str
    model_call_id: str
    tool_call_key: ToolCallKey
    turn_key: str | None


@dataclass(frozen=True)
class LoggedConversation:
    """The ledger data needed for the search, oldest first."""

    calls: Sequence[LoggedCall]
    receipts: Sequence[tuple[int, TurnReceipt]]
    """(position at which the turn ended, its receipt)."""
    effect_positions: Sequence[int]
    """Positions of the model's calls whose effects may still exist."""
    has_declared_turns: bool = False
    """Whether the application supplied turn ids. Such turns leave no text digests to match."""


@dataclass(frozen=True)
class RetainedHistory:
    """The messages that the application keeps after the rewind."""

    turn: TextTurn | None
    """Digests, salted like the log's: `request` is the last exchange, and `base` the answered one before it."""
    result_counts: Counter[ToolCallKey]
    messages: Sequence[Message[Any]]
    """Starts at the bookmarked message, if there is one. Empty if the adapter does not supply messages."""
    has_all_calls: bool = False
    """Whether the framework stored every message itself, so that no call was trimmed away."""
    bookmark_position: int | None = None

    @property
    def dialogue(self) -> list[Message[Any]]:
        return [message for message in self.messages if message.kind in _DIALOGUE_KINDS]

    @property
    def ends_mid_turn(self) -> bool:
        """Whether the last message is a tool call or result. The turn's remaining calls are then undone."""
        if dialogue := self.dialogue:
            return bool(dialogue[-1].calls) or dialogue[-1].kind is MessageKind.ANSWER
        turn = self.turn
        return bool(self.result_counts) and turn is not None and not turn.is_unanswered and not turn.request.reply


@dataclass(eq=False)
class _LoggedTurn:
    """One attempt of a turn, covering positions (start, end]. An interrupted attempt has no receipt."""

    start: int
    end: int
    key: str | None = None
    calls: Sequence[LoggedCall] = ()
    receipt: TurnReceipt | None = None
    next_turn: "_LoggedTurn | None" = field(default=None, repr=False)

    @property
    def reply(self) -> str:
        return self.receipt.reply if self.receipt else ""

    def has_other_attachments(self, exchange: Exchange) -> bool:
        return self.receipt is not None and digests_conflict(self.receipt.attachments, exchange.attachments)

    def has_same_user_text(self, exchange: Exchange) -> bool:
        return self.receipt is not None and self.receipt.text == exchange.text


def find_history_end(history: RetainedHistory, log: LoggedConversation) -> int | None:
    """Return the position of the last ledger entry that the history covers, or None if it is unknown."""
    bookmark_position = history.bookmark_position or 0
    unseen = [call for call in log.calls if call.position > bookmark_position]
    # The history reaches at least as far as the last call that it contains.
    call_counts = history.result_counts | _count_completed_calls(history.dialogue)
    lower_bound = _find_last_matched_position(unseen, call_counts, bookmark_position)
    if lower_bound >= max(log.effect_positions, default=0) or _is_lower_bound_exact(history):
        return lower_bound
    if log.has_declared_turns:
        return lower_bound if history.has_all_calls else None
    ends = [max(end, lower_bound) for end in _find_candidate_ends(history, log, lower_bound)]
    # Several candidates are acceptable as long as they all retain the same effects.
    retained_effect_counts = {bisect_right(log.effect_positions, end) for end in ends}
    return max(ends) if len(retained_effect_counts) == 1 else None


def _is_lower_bound_exact(history: RetainedHistory) -> bool:
    """Return True if the last reply has the bookmark, or if there are no messages or digests to search by."""
    if history.bookmark_position is None:
        return history.turn is None and not history.messages
    later_kinds = [message.kind for message in history.messages[1:]]
    return MessageKind.MODEL not in later_kinds and later_kinds.count(MessageKind.USER) <= 1


def _find_candidate_ends(history: RetainedHistory, log: LoggedConversation, lower_bound: int) -> list[int]:
    """Return where the history would end in each logged turn that could be its last exchange."""
    turns = [turn for turn in _reconstruct_turns(log) if turn.end >= lower_bound]
    # Only instructions remain. They may hold a summary, so any turn that started without a base could be next.
    if history.turn is None and not history.dialogue:
        without_base = [turn.start for turn in turns if not (turn.receipt and turn.receipt.base)]
        return without_base if log.receipts else [0]

    messages = _slice_last_exchange(history.dialogue)
    exchange = history.turn.last_retained if history.turn else Exchange(key="", text="")
    requested = _count_requested_calls(messages)
    call_matches = [turn for turn in turns if any(call.tool_call_key in requested for call in turn.calls)]
    candidates = _filter_by_reply(call_matches or turns, exchange)
    matches = candidates if call_matches and len(candidates) == 1 else _match_by_text(history, candidates, turns)
    if not matches:
        is_confirmed = history.has_all_calls or _has_no_later_calls(history, log, candidates, lower_bound)
        return [lower_bound] if is_confirmed and not call_matches else []

    if history.ends_mid_turn:
        completed = _count_completed_calls(messages)
        return [_find_last_matched_position(turn.calls, completed, turn.start) for turn in matches]
    ends = [turn.end for turn in matches]
    # If the reply differs, the turn's other calls may belong to another attempt, so offer both positions.
    if call_matches:
        with_other_reply = [turn for turn in matches if turn.reply != exchange.reply]
        ends += [_find_last_matched_position(turn.calls, requested, turn.start) for turn in with_other_reply]
    return ends


# ---- matching by text ------------------------------------------------------------------------------------------------


def _filter_by_reply(turns: list[_LoggedTurn], exchange: Exchange) -> list[_LoggedTurn]:
    """If some turn's reply matches exactly, exclude the turns that have a different one."""
    if not exchange.reply or all(turn.reply != exchange.reply for turn in turns):
        return turns
    return [turn for turn in turns if turn.reply == exchange.reply or (not turn.reply and turn.key == exchange.key)]


def _match_by_text(
    history: RetainedHistory, candidates: list[_LoggedTurn], turns: list[_LoggedTurn]
) -> list[_LoggedTurn]:
    """Return the turns that match the history's key, plus later turns that a sliding window makes look the same."""
    if history.turn is None:
        return []
    exchange = history.turn.last_retained  # skips an unanswered request, which is about to be rerun
    candidates = [turn for turn in candidates if not turn.has_other_attachments(exchange)]
    matches = [turn for turn in candidates if turn.key == exchange.key or _started_from(turn.next_turn, history.turn)]
    if not matches or _is_unbroken_chain(turns[turns.index(matches[-1]) :]):
        return matches
    first = matches[0]
    later = [turn for turn in candidates if turn.end > first.end]
    return matches + [turn for turn in later if turn.has_same_user_text(exchange) or _have_same_base(turn, first)]


def _started_from(logged: _LoggedTurn | None, turn: TextTurn) -> bool:
    """Return whether the logged turn was started with this history as its input."""
    if logged is None:
        return False
    if turn.is_unanswered and logged.key == turn.request.key:
        return True
    base = turn.base if turn.is_unanswered else turn.request
    receipt = logged.receipt
    return bool(base.key) and receipt is not None and (receipt.base, receipt.base_reply) == (base.key, base.reply)


def _is_unbroken_chain(turns: Sequence[_LoggedTurn]) -> bool:
    """Return whether each turn started from the previous turn's full history, which rules out a sliding window."""
    return all(later.receipt and later.receipt.base == earlier.key for earlier, later in pairwise(turns))


def _have_same_base(first: _LoggedTurn, second: _LoggedTurn) -> bool:
    """Return whether two turns could be attempts of one request that differ only in retrieved context."""
    return first.receipt is not None and second.receipt is not None and first.receipt.base == second.receipt.base


def _has_no_later_calls(
    history: RetainedHistory, log: LoggedConversation, candidates: list[_LoggedTurn], lower_bound: int
) -> bool:
    """Return whether the log confirms that the history's turns after `lower_bound` made no calls."""
    turn = history.turn
    if not lower_bound or turn is None:
        return False
    # A call from one of those turns would carry the turn's key, and the caller found no such match.
    if not log.receipts:
        keys = {None, turn.request.key, *(exchange.key for exchange in turn.answered)}
        later_calls = [call for call in log.calls if call.position > lower_bound]
        is_reused = any(call.tool_call_key in history.result_counts for call in later_calls)
        return not is_reused and all(call.turn_key in keys for call in log.calls if call.position <= lower_bound)
    # Every turn that resembles the last exchange must be free of calls, and end before the next effect.
    last_exchange = turn.last_retained
    same_reply = [logged for logged in candidates if logged.reply and logged.reply == last_exchange.reply]
    similar = [logged for logged in same_reply if logged.has_same_user_text(last_exchange)] or same_reply
    next_effect = log.effect_positions[bisect_right(log.effect_positions, lower_bound)]
    return bool(similar) and all(not logged.calls and logged.end < next_effect for logged in similar)


# ---- matching by tool call -------------------------------------------------------------------------------------------


def _find_last_matched_position(calls: Iterable[LoggedCall], call_counts: Counter[ToolCallKey], default: int) -> int:
    """Return the position of the last matching call. A reused id matches its oldest call, so this is a lower bound."""
    remaining = call_counts.copy()
    matched_ids = set()
    position = default
    for call in calls:
        _, tool = call.tool_call_key
        restored_keys = [(restored_id, tool) for restored_id in list_restored_ids(call.call_id)]
        key = next((key for key in (*restored_keys, call.tool_call_key) if remaining[key]), None)
        if key is not None and call.model_call_id not in matched_ids:
            remaining[key] -= 1
            matched_ids.add(call.model_call_id)
        if call.model_call_id in matched_ids:
            position = call.position
    return position


def _count_requested_calls(messages: Iterable[Message[Any]]) -> Counter[ToolCallKey]:
    replies = (message for message in messages if message.kind is MessageKind.MODEL)
    return Counter((call.tool_call_id, call.name) for reply in replies for call in reply.calls)


def _count_completed_calls(dialogue: Sequence[Message[Any]]) -> Counter[ToolCallKey]:
    """Count the calls followed by a result or a later message. Calls still pending at the end are excluded."""
    completed: Counter[ToolCallKey] = Counter()
    pending: Counter[ToolCallKey] = Counter()
    for message in dialogue:
        if message.calls:
            pending.update(_count_requested_calls([message]))
            continue
        for tool_call_id, tool in list(pending):
            if message.answers in (None, tool_call_id):  # None: the message is not a tool result
                completed[tool_call_id, tool] += pending.pop((tool_call_id, tool))
    return completed


def _slice_last_exchange(dialogue: Sequence[Message[Any]]) -> Sequence[Message[Any]]:
    """Return the messages from the last user message on, not counting a trailing unanswered one as the start."""
    user_indexes = [index for index, message in enumerate(dialogue[:-1]) if message.kind is MessageKind.USER]
    return dialogue[max(user_indexes, default=0) :]


def _reconstruct_turns(log: LoggedConversation) -> list[_LoggedTurn]:
    """Group calls and receipts into turns. The first turn is an empty sentinel for the conversation's start."""
    receipts = sorted(log.receipts, key=lambda pair: pair[0])
    ends = [end for end, _ in receipts]
    # The extra list takes the calls after the last receipt.
    calls_per_receipt: list[list[LoggedCall]] = [[] for _ in range(len(ends) + 1)]
    for call in log.calls:
        calls_per_receipt[bisect_left(ends, call.position)].append(call)

    turns = [_LoggedTurn(start=0, end=0)]
    for calls, (end, receipt) in zip(calls_per_receipt, [*receipts, (0, None)], strict=True):
        for key, group in groupby(calls, key=lambda call: call.turn_key or call.model_call_id):
            turn_calls = list(group)
            turns.append(_LoggedTurn(turns[-1].end, turn_calls[-1].position, key, turn_calls))
        if receipt is None:
            break
        # If the last group of calls has the receipt's key, merge the two into one finished turn.
        turn_calls = list(turns.pop().calls) if calls and turns[-1].key == receipt.turn else []
        turns.append(_LoggedTurn(turns[-1].end, end, receipt.turn, turn_calls, receipt))
    for earlier, later in pairwise(turns):
        earlier.next_turn = later
    return turns
