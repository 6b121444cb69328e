"""Work out which logged tool calls came after the end of a shortened chat history. No I/O.

When a user edits or regenerates a message, the application passes the messages to retain, and all later calls must
be undone. But a call that is absent from those messages is not necessarily later: the application may store only text,
or only the newest messages (a sliding window).

Example: the log has a numbered list of the conversation's calls. "Book seat 12" led to the call at *position* 1, and
"Add a meal" to the one at 2. The user edits the second message, so only the text of the first *turn* (a user message
and the response to it) is retained. It shows neither call, yet the result must be 1: keep the seat, undo the meal.

`find_history_end` works in three steps:

1. `_find_last_shown_position` finds the last call that the history does show. That is a lower bound.
2. If the end may be later, `_find_possible_ends` looks for the last retained turn among the logged turns: by its
   tool calls if the history shows any, and otherwise by the digests of its text that a completed turn leaves in the
   log, its *receipt*.
3. If no turn fits, or several that would undo different effects, the end is unknown and nothing is undone.

The receipt of the turn "Add a meal" has a digest of the model's reply, and these:

    text_digest             "Add a meal"
    turn_digest             "Book seat 12" and "Add a meal": all user messages so far
    previous_turn_digest    "Book seat 12": the history that the turn started from

`HistoryDigests` hashes the retained turns likewise. `current` is the newest, and `last_replied` the last one before it
with a reply. `last_retained` is the turn to find: `current`, or its predecessor if `current` still awaits a reply.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from epochfence.agents.history.logged_turns import (
    LoggedConversation,
    LoggedModelCall,
    LoggedTurn,
    ToolCallKey,
    reconstruct_turns,
)
from epochfence.agents.history.restored_ids import list_restored_ids
from epochfence.agents.history.rules import Message, MessageKind
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests

_DIALOGUE_KINDS = (MessageKind.USER, MessageKind.MODEL, MessageKind.ANSWER, MessageKind.RESTORED)
"""ANSWER is a tool result. RESTORED is a lost call or result that epochfence added back from the log."""


@dataclass(frozen=True)
class RetainedHistory:
    """The retained messages. A `ToolCallKey` is (tool_call_id, tool name). Models reuse ids, so keys are counted."""

    digests: HistoryDigests | None
    """None if there is no user message."""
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
    def last_retained(self) -> TurnDigests:
        return self.digests.last_retained if self.digests else TurnDigests(turn_digest="", text="")

    @property
    def last_turn_messages(self) -> list[Message[Any]]:
        user_indexes = [index for index, message in enumerate(self.dialogue[:-1]) if message.kind is MessageKind.USER]
        return self.dialogue[max(user_indexes, default=0) :]

    @property
    def ends_mid_turn(self) -> bool:
        """Whether the last message is a tool call or result. The turn's remaining calls are then undone."""
        if dialogue := self.dialogue:
            return bool(dialogue[-1].calls) or dialogue[-1].kind is MessageKind.ANSWER
        if not self.result_counts or self.digests is None:
            return False
        # The model has responded, but without text, so its last message was a tool call.
        return not self.digests.awaits_reply and not self.digests.current.reply


def _find_last_shown_position(calls: Iterable[LoggedModelCall], call_counts: Counter[ToolCallKey], default: int) -> int:
    """Return the position of the last logged call that the history shows, going by `call_counts`.

    A reused key matches its oldest call, so this is a lower bound. One tool call of the model can make several logged
    calls. They share a `model_call_id`, and use up only one count together.
    """
    remaining = call_counts.copy()
    shown_model_call_ids = set()
    position = default
    for call in calls:
        _, tool = call.tool_call_key
        # A call that epochfence added back to the history may have a generated id there, instead of the model's.
        restored_keys = [(restored_id, tool) for restored_id in list_restored_ids(call.call_id)]
        key = next((key for key in (*restored_keys, call.tool_call_key) if remaining[key]), None)
        if key is not None and call.model_call_id not in shown_model_call_ids:
            remaining[key] -= 1
            shown_model_call_ids.add(call.model_call_id)
        if call.model_call_id in shown_model_call_ids:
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


def find_history_end(history: RetainedHistory, log: LoggedConversation) -> int | None:
    """Return the last position that the history covers, or None if it is unknown."""
    bookmark_position = history.bookmark_position or 0
    calls_after_bookmark = [call for call in log.calls if call.position > bookmark_position]
    call_counts = history.result_counts | _count_completed_calls(history.dialogue)
    lower_bound = _find_last_shown_position(calls_after_bookmark, call_counts, bookmark_position)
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
    # `messages[0]` has the bookmark. One user message may follow, to be rerun. Two would mean another retained turn.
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

    matches = _filter_by_reply(turns_sharing_call, history.last_retained)
    if len(matches) > 1:  # several turns have used the same tool call id
        matches = _match_by_user_text(history.digests, matches, turns)
    if history.ends_mid_turn:
        return _find_mid_turn_ends(history, matches)
    # A logged turn with another reply may include calls of an attempt that the user did not keep. The history may
    # then end at the last call that it shows, rather than at the turn's end.
    with_other_reply = [turn for turn in matches if turn.reply != history.last_retained.reply]
    early_ends = [_find_last_shown_position(turn.calls, requested, turn.start) for turn in with_other_reply]
    return [turn.end for turn in matches] + early_ends


def _find_mid_turn_ends(history: RetainedHistory, matches: list[LoggedTurn]) -> list[int]:
    completed = _count_completed_calls(history.last_turn_messages)
    return [_find_last_shown_position(turn.calls, completed, turn.start) for turn in matches]


def _find_ends_without_dialogue(log: LoggedConversation, turns: list[LoggedTurn]) -> list[int]:
    """Return the possible ends of a history that has only instructions.

    It looks like the start of the chat, but the instructions may summarize earlier turns. So it could end before any
    turn that also looks like a first one.
    """
    return [turn.start for turn in turns if _may_be_first_turn(turn)] if log.receipts else [0]


def _may_be_first_turn(turn: LoggedTurn) -> bool:
    return turn.receipt is None or not turn.receipt.previous_turn_digest


def _find_ends_by_text(
    history: RetainedHistory, log: LoggedConversation, turns: list[LoggedTurn], lower_bound: int
) -> list[int]:
    candidates = _filter_by_reply(turns, history.last_retained)
    if matches := _match_by_user_text(history.digests, candidates, turns):
        return _find_mid_turn_ends(history, matches) if history.ends_mid_turn else [turn.end for turn in matches]
    return [lower_bound] if _can_rule_out_later_calls(history, log, candidates, lower_bound) else []


def _can_rule_out_later_calls(
    history: RetainedHistory, log: LoggedConversation, candidates: list[LoggedTurn], lower_bound: int
) -> bool:
    """Return whether the lower bound is safe to use, although the last retained turn was not found in the log.

    It is if the retained turns after it made no calls. Example: the history shows the call for "Book seat 12", and then
    ends with "Thanks", "You're welcome".
    """
    if history.has_all_calls:  # the framework stored every message, so any later call would show
        return True
    shows_logged_call = lower_bound != 0
    if not shows_logged_call or history.digests is None:
        return False
    if log.receipts:  # empty if no turn has completed, or if the adapter does not report the ends of turns
        return _receipts_rule_out_calls(history.last_retained, log, candidates, lower_bound)
    return _turn_digests_rule_out_calls(history.digests, history.result_counts, log, lower_bound)


def _turn_digests_rule_out_calls(
    digests: HistoryDigests, result_counts: Counter[ToolCallKey], log: LoggedConversation, lower_bound: int
) -> bool:
    """Return True if the retained turns after `lower_bound` made no calls, going by the calls' turn digests.

    The caller found no call with the digest of "Thanks". That is proof only if the history is untrimmed.
    """
    retained_digests = {turn.turn_digest for turn in (digests.current, *digests.replied_turns)}
    logged_digests = {call.turn_digest for call in log.calls if call.position <= lower_bound} - {None}
    is_untrimmed = logged_digests <= retained_digests
    may_show_later_call = any(call.tool_call_key in result_counts for call in log.calls if call.position > lower_bound)
    return is_untrimmed and not may_show_later_call


def _receipts_rule_out_calls(
    last_retained: TurnDigests, log: LoggedConversation, candidates: list[LoggedTurn], lower_bound: int
) -> bool:
    """Return True if turns with the retained reply exist, and all made no call and ended before the next effect.

    Each would then undo the same effects as `lower_bound`. Replies are compared because trimming does not change them.
    """
    same_reply = [turn for turn in candidates if turn.reply and turn.reply == last_retained.reply]
    similar = [turn for turn in same_reply if turn.has_same_user_text(last_retained)] or same_reply
    next_effect = log.effect_positions[bisect_right(log.effect_positions, lower_bound)]
    return bool(similar) and all(not turn.calls and turn.end < next_effect for turn in similar)


def _filter_by_reply(turns: list[LoggedTurn], retained: TurnDigests) -> list[LoggedTurn]:
    """Keep the turns with the retained reply, or all if none has it. If a turn logged no reply, compare its digest."""
    if not retained.reply or all(turn.reply != retained.reply for turn in turns):
        return turns
    return [
        turn
        for turn in turns
        if turn.reply == retained.reply or (not turn.reply and turn.turn_digest == retained.turn_digest)
    ]


def _match_by_user_text(
    digests: HistoryDigests | None, candidates: list[LoggedTurn], all_turns: list[LoggedTurn]
) -> list[LoggedTurn]:
    """Return those `candidates`, a subset of `all_turns` (oldest first), that could be the last retained turn.

    A turn matches if it has the same `turn_digest`, or if the turn after it started from this history.

    A sliding window can fake a match. The chat "Book", "Pay", "Book", trimmed to its last turn, has the digest of its
    first turn. So unless the log rules out trimming, later turns that look alike are returned too.
    """
    if digests is None:
        return []
    last_retained = digests.last_retained
    candidates = [turn for turn in candidates if not turn.has_other_attachments(last_retained)]
    matches = [
        turn
        for turn in candidates
        if turn.turn_digest == last_retained.turn_digest or _started_from(turn.next_turn, digests)
    ]
    if not matches or _is_unbroken_chain(all_turns[all_turns.index(matches[-1]) :]):
        return matches
    first = matches[0]
    later = [turn for turn in candidates if turn.end > first.end]
    return matches + [
        turn for turn in later if turn.has_same_user_text(last_retained) or _have_same_predecessor(turn, first)
    ]


def _started_from(logged: LoggedTurn | None, digests: HistoryDigests) -> bool:
    """Return whether the logged turn was started with this history as its input."""
    if logged is None:
        return False
    if digests.awaits_reply:  # the history ends with a user message, as after Edit or Regenerate
        if logged.turn_digest == digests.current.turn_digest:  # an earlier attempt at that same message
            return True
        last_replied = digests.last_replied
    else:
        last_replied = digests.current
    has_replied_turn = bool(last_replied.turn_digest)
    return has_replied_turn and logged.receipt is not None and last_replied.directly_precedes(logged.receipt)


def _is_unbroken_chain(turns: Sequence[LoggedTurn]) -> bool:
    """Return whether each turn started from the previous turn's full history, which rules out a sliding window."""
    return all(
        later.receipt and later.receipt.previous_turn_digest == earlier.turn_digest
        for earlier, later in pairwise(turns)
    )


def _have_same_predecessor(first: LoggedTurn, second: LoggedTurn) -> bool:
    """Return whether both started from the same history, and so may be attempts of one request.

    Their texts can still differ, because an application may add retrieved context to the user's message.
    """
    return (
        first.receipt is not None
        and second.receipt is not None
        and first.receipt.previous_turn_digest == second.receipt.previous_turn_digest
    )
