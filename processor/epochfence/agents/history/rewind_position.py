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
   calls if the history shows any of them, and otherwise by the digests of its text that a finished turn leaves in the
   log, its *receipt* (logged_turns.py).
3. If no turn fits, or several that would undo different effects, the end is unknown and nothing is undone.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from epochfence.agents.history.logged_turns import (
    LoggedConversation,
    LoggedModelCall,
    LoggedTurn,
    ToolCallKey,
    filter_by_reply,
    match_by_user_text,
    reconstruct_turns,
)
from epochfence.agents.history.restored_ids import list_restored_ids
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests

_TOOL_RESULT = MessageKind.TOOL_RESULT
_DIALOGUE_KINDS = (MessageKind.USER, MessageKind.MODEL, _TOOL_RESULT, MessageKind.RESTORED)
"""RESTORED is a call or result that the history had lost, and that epochfence added back from the log."""


@dataclass(frozen=True)
class RetainedHistory:
    """The messages that the application keeps after the rewind."""

    digests: HistoryDigests | None
    """One `TurnDigests` per turn, comparable with the log's. None if there is no user text to hash.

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
    def last_kept(self) -> TurnDigests:
        """The last kept turn. An unanswered user message at the end does not count: it is about to be rerun."""
        return self.digests.last_retained if self.digests else TurnDigests(key="", text="")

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
        return not self.digests.is_unanswered and not self.digests.current.reply


def find_history_end(history: RetainedHistory, log: LoggedConversation) -> int | None:
    """Return the last position that the history covers, or None if it is unknown."""
    bookmark_position = history.bookmark_position or 0
    calls_after_bookmark = [call for call in log.calls if call.position > bookmark_position]
    call_counts = history.result_counts | _count_completed_calls(history.dialogue)
    lower_bound = _find_last_matched_position(calls_after_bookmark, call_counts, bookmark_position)
    has_nothing_to_undo = lower_bound >= max(log.effect_positions, default=0)
    if has_nothing_to_undo or _is_lower_bound_exact(history):
        return lower_bound
    if log.has_declared_turns:  # the application supplied turn ids, so the log has no digests to search
        return lower_bound if history.has_all_calls else None
    ends = [max(end, lower_bound) for end in _find_possible_ends(history, log, lower_bound)]
    all_undo_same_effects = len({bisect_right(log.effect_positions, end) for end in ends}) == 1
    return max(ends) if all_undo_same_effects else None


def _is_lower_bound_exact(history: RetainedHistory) -> bool:
    """Return True if the last reply has the bookmark, or if there are no messages or digests to search by."""
    if history.bookmark_position is None:
        return history.digests is None and not history.messages
    # One user message may follow: the request to rerun. Two would mean that a kept turn lies after the bookmark.
    later_kinds = [message.kind for message in history.messages[1:]]
    return MessageKind.MODEL not in later_kinds and later_kinds.count(MessageKind.USER) <= 1


def _find_possible_ends(history: RetainedHistory, log: LoggedConversation, lower_bound: int) -> list[int]:
    """Return where the history would end in each logged turn that could be its last. Empty if nothing fits."""
    turns = [turn for turn in reconstruct_turns(log) if turn.end >= lower_bound]
    if history.digests is None and not history.dialogue:
        return _find_ends_without_dialogue(log, turns)
    requested = _count_requested_calls(history.last_turn_messages)
    turns_sharing_call = [turn for turn in turns if any(call.tool_call_key in requested for call in turn.calls)]
    if not turns_sharing_call:
        return _find_ends_by_text(history, log, turns, lower_bound)

    matches = filter_by_reply(turns_sharing_call, history.last_kept)
    if len(matches) > 1:  # several turns have used the same tool call id
        matches = match_by_user_text(history.digests, matches, turns)
    if history.ends_mid_turn:
        return _find_mid_turn_ends(history, matches)
    # A logged turn with another reply may include calls of an attempt that the user did not keep. The history may
    # then end at the last call that it shows, rather than at the turn's end.
    with_other_reply = [turn for turn in matches if turn.reply != history.last_kept.reply]
    early_ends = [_find_last_matched_position(turn.calls, requested, turn.start) for turn in with_other_reply]
    return [turn.end for turn in matches] + early_ends


def _find_mid_turn_ends(history: RetainedHistory, matches: list[LoggedTurn]) -> list[int]:
    completed = _count_completed_calls(history.last_turn_messages)
    return [_find_last_matched_position(turn.calls, completed, turn.start) for turn in matches]


def _find_ends_without_dialogue(log: LoggedConversation, turns: list[LoggedTurn]) -> list[int]:
    """Return the possible ends of a history that has only instructions.

    It looks like the start of the chat, but the instructions may summarize earlier turns. So it could end before any
    turn that is not known to have started from earlier messages.
    """
    starts = [turn.start for turn in turns if not (turn.receipt and turn.receipt.previous_turn_digest)]
    return starts if log.receipts else [0]


# ---- matching by text ------------------------------------------------------------------------------------------------


def _find_ends_by_text(
    history: RetainedHistory, log: LoggedConversation, turns: list[LoggedTurn], lower_bound: int
) -> list[int]:
    candidates = filter_by_reply(turns, history.last_kept)
    if matches := match_by_user_text(history.digests, candidates, turns):
        return _find_mid_turn_ends(history, matches) if history.ends_mid_turn else [turn.end for turn in matches]
    return [lower_bound] if _can_rule_out_later_calls(history, log, candidates, lower_bound) else []


def _can_rule_out_later_calls(
    history: RetainedHistory, log: LoggedConversation, candidates: list[LoggedTurn], lower_bound: int
) -> bool:
    """Whether no kept turn can have made a call after the lower bound, although the last kept turn was not found."""
    if history.has_all_calls:
        return True
    shows_logged_call = lower_bound != 0
    if not shows_logged_call or history.digests is None:
        return False
    if log.receipts:
        return _receipts_rule_out_calls(history.last_kept, log, candidates, lower_bound)
    return _turn_keys_rule_out_calls(history.digests, history.result_counts, log, lower_bound)


def _turn_keys_rule_out_calls(
    digests: HistoryDigests, result_counts: Counter[ToolCallKey], log: LoggedConversation, lower_bound: int
) -> bool:
    """Without receipts, only turns with calls leave a trace, so a turn that was not found made no call.

    That holds only for an untrimmed history, because a turn is found by its key, a digest of all user messages so far.
    """
    kept_keys = {None, digests.current.key, *(exchange.key for exchange in digests.answered)}
    is_untrimmed = all(call.turn_key in kept_keys for call in log.calls if call.position <= lower_bound)
    may_show_later_call = any(call.tool_call_key in result_counts for call in log.calls if call.position > lower_bound)
    return is_untrimmed and not may_show_later_call


def _receipts_rule_out_calls(
    last_kept: TurnDigests, log: LoggedConversation, candidates: list[LoggedTurn], lower_bound: int
) -> bool:
    """Return whether some turns resemble the last kept one, and each made no call and ended before the next effect."""
    same_reply = [turn for turn in candidates if turn.reply and turn.reply == last_kept.reply]
    similar = [turn for turn in same_reply if turn.has_same_user_text(last_kept)] or same_reply
    next_effect = log.effect_positions[bisect_right(log.effect_positions, lower_bound)]
    return bool(similar) and all(not turn.calls and turn.end < next_effect for turn in similar)


# ---- matching by tool call -------------------------------------------------------------------------------------------


def _find_last_matched_position(
    calls: Iterable[LoggedModelCall], call_counts: Counter[ToolCallKey], default: int
) -> int:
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
            if message.tool_call_id in (None, tool_call_id):  # None: the message is not a tool result
                completed[tool_call_id, tool] += pending.pop((tool_call_id, tool))
    return completed
