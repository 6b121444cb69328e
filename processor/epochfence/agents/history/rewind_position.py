"""Work out which logged tool calls came after the end of a shortened chat history. No I/O.

When a user edits or regenerates a message, the application passes the messages to retain, and all later calls must
be undone. But a call that is absent from those messages is not necessarily later: the application may store only text,
or only the newest messages (a sliding window).

Example: the log has a numbered list of the conversation's calls. "Book seat 12" led to the call at *position* 1, and
"Add a meal" to the one at 2. The user edits the second message, so only the text of the first *turn* (a user message
and the response to it) is retained. It shows neither call, yet the result must be 1: keep the seat, undo the meal.

`find_history_end` works in three steps:

1. `find_last_shown_position` finds the last call that the history does show. That is a lower bound.
2. If the end may be later, `_find_possible_ends` looks for the last retained turn among the logged turns: by its
   tool calls if the history shows any, and otherwise by the digests of its text that a completed turn leaves in the
   log, its *receipt*.
3. If no turn fits, or several that would undo different effects, the end is unknown and nothing is undone.

`history.messages` starts at the reply with a *bookmark* (the position that the model had seen), if there is one.
`dialogue` omits instructions. `digests` has hashes of each turn's text, and `last_retained` those of the turn to find.
"""

from bisect import bisect_right
from collections import Counter

from epochfence.agents.history.logged_turns import (
    LoggedConversation,
    LoggedTurn,
    ToolCallKey,
    reconstruct_turns,
)
from epochfence.agents.history.retained_history import (
    RetainedHistory,
    count_completed_calls,
    count_requested_calls,
    find_last_shown_position,
)
from epochfence.agents.history.rules import MessageKind
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests
from epochfence.agents.history.turn_matching import filter_by_reply, match_by_user_text


def find_history_end(history: RetainedHistory, log: LoggedConversation) -> int | None:
    """Return the last position that the history covers, or None if it is unknown."""
    bookmark_position = history.bookmark_position or 0
    calls_after_bookmark = [call for call in log.calls if call.position > bookmark_position]
    call_counts = history.result_counts | count_completed_calls(history.dialogue)
    lower_bound = find_last_shown_position(calls_after_bookmark, call_counts, bookmark_position)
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
    requested = count_requested_calls(history.last_turn_messages)
    turns_sharing_call = [turn for turn in turns if any(call.tool_call_key in requested for call in turn.calls)]
    if not turns_sharing_call:
        return _find_ends_by_text(history, log, turns, lower_bound)

    matches = filter_by_reply(turns_sharing_call, history.last_retained)
    if len(matches) > 1:  # several turns have used the same tool call id
        matches = match_by_user_text(history.digests, matches, turns)
    if history.ends_mid_turn:
        return _find_mid_turn_ends(history, matches)
    # A logged turn with another reply may include calls of an attempt that the user did not keep. The history may
    # then end at the last call that it shows, rather than at the turn's end.
    with_other_reply = [turn for turn in matches if turn.reply != history.last_retained.reply]
    early_ends = [find_last_shown_position(turn.calls, requested, turn.start) for turn in with_other_reply]
    return [turn.end for turn in matches] + early_ends


def _find_mid_turn_ends(history: RetainedHistory, matches: list[LoggedTurn]) -> list[int]:
    completed = count_completed_calls(history.last_turn_messages)
    return [find_last_shown_position(turn.calls, completed, turn.start) for turn in matches]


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
    candidates = filter_by_reply(turns, history.last_retained)
    if matches := match_by_user_text(history.digests, candidates, turns):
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
    if log.receipts:
        return _receipts_rule_out_calls(history.last_retained, log, candidates, lower_bound)
    return _turn_digests_rule_out_calls(history.digests, history.result_counts, log, lower_bound)


def _turn_digests_rule_out_calls(
    digests: HistoryDigests, result_counts: Counter[ToolCallKey], log: LoggedConversation, lower_bound: int
) -> bool:
    """Calls are logged with their turn's digest. `match_by_user_text` found none for "Thanks", so it made no call.

    That holds only for an untrimmed history, because the digest covers all user messages so far.
    """
    retained_digests = {turn.turn_digest for turn in (digests.current, *digests.answered_turns)}
    logged_digests = {call.turn_digest for call in log.calls if call.position <= lower_bound} - {None}
    is_untrimmed = logged_digests <= retained_digests
    may_show_later_call = any(call.tool_call_key in result_counts for call in log.calls if call.position > lower_bound)
    return is_untrimmed and not may_show_later_call


def _receipts_rule_out_calls(
    last_retained: TurnDigests, log: LoggedConversation, candidates: list[LoggedTurn], lower_bound: int
) -> bool:
    """Find the "Thanks" turn by its reply alone, which is the same even if the history was trimmed.

    Several turns may have that reply. If all made no call and ended before the next effect, it does not matter which is
    the right one: each would undo the same effects as the lower bound.
    """
    same_reply = [turn for turn in candidates if turn.reply and turn.reply == last_retained.reply]
    similar = [turn for turn in same_reply if turn.has_same_user_text(last_retained)] or same_reply
    next_effect = log.effect_positions[bisect_right(log.effect_positions, lower_bound)]
    return bool(similar) and all(not turn.calls and turn.end < next_effect for turn in similar)
