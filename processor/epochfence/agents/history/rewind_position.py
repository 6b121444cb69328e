"""Work out which logged tool calls came after the end of a shortened chat history. No I/O.

When a user edits or regenerates a message, the application passes the messages that it keeps, and all later calls must
be undone. But a call that is absent from those messages is not necessarily later: the application may store only text,
or only the newest messages (a sliding window).

Example: the log has a numbered list of the conversation's calls. "Book seat 12" led to the call at *position* 1, and
"Add a meal" to the one at 2. The user edits the second message, so only the text of the first *turn* (a user message
and the response to it) is kept. It shows neither call, yet the result must be 1: keep the seat, undo the meal.

`rewinding.fetch_end_bookmark` reads the log and calls `find_history_end`, which works in three steps:

1. `_find_last_matched_position` finds the last call that the history does show. That is a lower bound.
2. If the end may be later, `_find_possible_ends` looks for the last kept turn among the logged turns: by its tool
   calls if the history shows any of them, and otherwise by digests of its text.
3. If no turn fits, or several that would undo different effects, the end is unknown and nothing is undone.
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

_TOOL_RESULT = MessageKind.ANSWER
_DIALOGUE_KINDS = (MessageKind.USER, MessageKind.MODEL, _TOOL_RESULT, MessageKind.RESTORED)
"""RESTORED is a call or result that the history had lost, and that epochfence added back from the log."""


class LoggedCall(NamedTuple):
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

    digests: TextTurn | None
    """One `Exchange` of digests per turn, comparable with the log's. None if there is no user text to hash.

    `request` is the newest turn, which may be unanswered, and `base` is the last answered one before it.
    """
    result_counts: Counter[ToolCallKey]
    messages: Sequence[Message[Any]]
    """Starts at the bookmarked message, if there is one. Empty if the adapter does not supply messages."""
    has_all_calls: bool = False
    """Whether the framework stored every message itself, so that no call was trimmed away."""
    bookmark_position: int | None = None
    """Set if a reply carries a *bookmark*: the position up to which the model had seen the log when it replied."""

    @property
    def dialogue(self) -> list[Message[Any]]:
        return [message for message in self.messages if message.kind in _DIALOGUE_KINDS]

    @property
    def last_kept(self) -> Exchange:
        """The last kept turn. An unanswered user message at the end does not count: it is about to be rerun."""
        return self.digests.last_retained if self.digests else Exchange(key="", text="")

    @property
    def last_turn_messages(self) -> list[Message[Any]]:
        user_indexes = [index for index, message in enumerate(self.dialogue[:-1]) if message.kind is MessageKind.USER]
        return self.dialogue[max(user_indexes, default=0) :]

    @property
    def ends_mid_turn(self) -> bool:
        """Whether the last message is a tool call or result. The turn's remaining calls are then undone."""
        if dialogue := self.dialogue:
            return bool(dialogue[-1].calls) or dialogue[-1].kind is _TOOL_RESULT
        if not self.result_counts or self.digests is None:
            return False
        # The model has responded, but without text, so its last message was a tool call.
        return not self.digests.is_unanswered and not self.digests.request.reply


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
    """Return the last position that the history covers, or None if it is unknown."""
    bookmark_position = history.bookmark_position or 0
    calls_after_bookmark = [call for call in log.calls if call.position > bookmark_position]
    call_counts = history.result_counts | _count_completed_calls(history.dialogue)
    lower_bound = _find_last_matched_position(calls_after_bookmark, call_counts, bookmark_position)
    has_nothing_to_undo = lower_bound >= max(log.effect_positions, default=0)
    if has_nothing_to_undo or _is_lower_bound_exact(history):
        return lower_bound
    if log.has_declared_turns:
        return lower_bound if history.has_all_calls else None
    ends = [max(end, lower_bound) for end in _find_possible_ends(history, log, lower_bound)]
    kept_effect_counts = {bisect_right(log.effect_positions, end) for end in ends}
    return max(ends) if len(kept_effect_counts) == 1 else None


def _is_lower_bound_exact(history: RetainedHistory) -> bool:
    """Return True if the last reply has the bookmark, or if there are no messages or digests to search by."""
    if history.bookmark_position is None:
        return history.digests is None and not history.messages
    # One user message may follow: the request to rerun. Two would mean that a kept turn lies after the bookmark.
    later_kinds = [message.kind for message in history.messages[1:]]
    return MessageKind.MODEL not in later_kinds and later_kinds.count(MessageKind.USER) <= 1


def _find_possible_ends(history: RetainedHistory, log: LoggedConversation, lower_bound: int) -> list[int]:
    """Return where the history would end in each logged turn that could be its last. Empty if nothing fits."""
    turns = [turn for turn in _reconstruct_turns(log) if turn.end >= lower_bound]
    if history.digests is None and not history.dialogue:
        return _find_ends_without_dialogue(log, turns)
    requested = _count_requested_calls(history.last_turn_messages)
    turns_sharing_call = [turn for turn in turns if any(call.tool_call_key in requested for call in turn.calls)]
    if not turns_sharing_call:
        return _find_ends_by_text(history, log, turns, lower_bound)

    matches = _filter_by_reply(turns_sharing_call, history.last_kept)
    if len(matches) > 1:  # several turns have used the same tool call id
        matches = _match_by_user_text(history, matches, turns)
    if history.ends_mid_turn:
        return _find_mid_turn_ends(history, matches)
    # A logged turn with another reply may include calls of an attempt that the user did not keep. The history may
    # then end at the last call that it shows, rather than at the turn's end.
    with_other_reply = [turn for turn in matches if turn.reply != history.last_kept.reply]
    early_ends = [_find_last_matched_position(turn.calls, requested, turn.start) for turn in with_other_reply]
    return [turn.end for turn in matches] + early_ends


def _find_mid_turn_ends(history: RetainedHistory, matches: list[_LoggedTurn]) -> list[int]:
    completed = _count_completed_calls(history.last_turn_messages)
    return [_find_last_matched_position(turn.calls, completed, turn.start) for turn in matches]


def _find_ends_without_dialogue(log: LoggedConversation, turns: list[_LoggedTurn]) -> list[int]:
    """Return the possible ends of a history that has only instructions.

    It looks like the start of the chat, but the instructions may summarize earlier turns. So it could end before any
    turn that is not known to have started from earlier messages.
    """
    starts = [turn.start for turn in turns if not (turn.receipt and turn.receipt.base)]
    return starts if log.receipts else [0]


# ---- matching by text ------------------------------------------------------------------------------------------------


def _find_ends_by_text(
    history: RetainedHistory, log: LoggedConversation, turns: list[_LoggedTurn], lower_bound: int
) -> list[int]:
    candidates = _filter_by_reply(turns, history.last_kept)
    if matches := _match_by_user_text(history, candidates, turns):
        return _find_mid_turn_ends(history, matches) if history.ends_mid_turn else [turn.end for turn in matches]

    # The turn is unknown. The lower bound is still right if no kept turn can have made a call after it.
    if history.has_all_calls:
        return [lower_bound]
    if not lower_bound or history.digests is None:
        return []
    if log.receipts:
        return [lower_bound] if _receipts_rule_out_calls(history.last_kept, log, candidates, lower_bound) else []
    return [lower_bound] if _turn_keys_rule_out_calls(history.digests, history.result_counts, log, lower_bound) else []


def _filter_by_reply(turns: list[_LoggedTurn], exchange: Exchange) -> list[_LoggedTurn]:
    """If some turn's reply matches exactly, exclude the turns that have a different one."""
    if not exchange.reply or all(turn.reply != exchange.reply for turn in turns):
        return turns
    return [turn for turn in turns if turn.reply == exchange.reply or (not turn.reply and turn.key == exchange.key)]


def _match_by_user_text(
    history: RetainedHistory, candidates: list[_LoggedTurn], turns: list[_LoggedTurn]
) -> list[_LoggedTurn]:
    """Return the candidates that could be the last kept turn.

    A turn matches if it has the same turn key, or if the turn after it started from this history.

    A sliding window can fake a match. The chat "Book", "Pay", "Book", trimmed to its last turn, has the key of its
    first turn. So unless the log rules out trimming, later turns that look alike are returned too.
    """
    digests = history.digests
    if digests is None:
        return []
    last_kept = history.last_kept
    candidates = [turn for turn in candidates if not turn.has_other_attachments(last_kept)]
    matches = [turn for turn in candidates if turn.key == last_kept.key or _started_from(turn.next_turn, digests)]
    if not matches or _is_unbroken_chain(turns[turns.index(matches[-1]) :]):
        return matches
    first = matches[0]
    later = [turn for turn in candidates if turn.end > first.end]
    return matches + [turn for turn in later if turn.has_same_user_text(last_kept) or _have_same_base(turn, first)]


def _started_from(logged: _LoggedTurn | None, digests: TextTurn) -> bool:
    """Return whether the logged turn was started with this history as its input."""
    if logged is None:
        return False
    if digests.is_unanswered and logged.key == digests.request.key:
        return True
    base = digests.base if digests.is_unanswered else digests.request
    receipt = logged.receipt
    return bool(base.key) and receipt is not None and (receipt.base, receipt.base_reply) == (base.key, base.reply)


def _is_unbroken_chain(turns: Sequence[_LoggedTurn]) -> bool:
    """Return whether each turn started from the previous turn's full history, which rules out a sliding window."""
    return all(later.receipt and later.receipt.base == earlier.key for earlier, later in pairwise(turns))


def _have_same_base(first: _LoggedTurn, second: _LoggedTurn) -> bool:
    """Return whether both started from the same history, and so may be attempts of one request.

    Their texts can still differ, because an application may add retrieved context to the user's message.
    """
    return first.receipt is not None and second.receipt is not None and first.receipt.base == second.receipt.base


def _turn_keys_rule_out_calls(
    digests: TextTurn, result_counts: Counter[ToolCallKey], log: LoggedConversation, lower_bound: int
) -> bool:
    """Without receipts, only turns with calls leave a trace. So no match means no calls, if the keys can be trusted."""
    kept_keys = {None, digests.request.key, *(exchange.key for exchange in digests.answered)}
    is_untrimmed = all(call.turn_key in kept_keys for call in log.calls if call.position <= lower_bound)
    may_show_later_call = any(call.tool_call_key in result_counts for call in log.calls if call.position > lower_bound)
    return is_untrimmed and not may_show_later_call


def _receipts_rule_out_calls(
    last_kept: Exchange, log: LoggedConversation, candidates: list[_LoggedTurn], lower_bound: int
) -> bool:
    """Return whether some turns resemble the last kept one, and each made no call and ended before the next effect."""
    same_reply = [turn for turn in candidates if turn.reply and turn.reply == last_kept.reply]
    similar = [turn for turn in same_reply if turn.has_same_user_text(last_kept)] or same_reply
    next_effect = log.effect_positions[bisect_right(log.effect_positions, lower_bound)]
    return bool(similar) and all(not turn.calls and turn.end < next_effect for turn in similar)


# ---- matching by tool call -------------------------------------------------------------------------------------------


def _find_last_matched_position(calls: Iterable[LoggedCall], call_counts: Counter[ToolCallKey], default: int) -> int:
    """Return the position of the last matching call. A reused id matches its oldest call, so this is a lower bound."""
    remaining = call_counts.copy()
    matched_ids = set()
    position = default
    for call in calls:
        _, tool = call.tool_call_key
        # A call that epochfence added back to the history may have a generated id there, instead of the model's.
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
        if calls and turns[-1].key == receipt.turn:
            turns[-1].end, turns[-1].receipt = end, receipt
        else:  # a turn without calls
            turns.append(_LoggedTurn(turns[-1].end, end, receipt.turn, receipt=receipt))
    for earlier, later in pairwise(turns):
        earlier.next_turn = later
    return turns
