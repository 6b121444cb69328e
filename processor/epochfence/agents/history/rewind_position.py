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
   tool calls if the history shows any, and otherwise by digests of its text. A logged turn covers the positions
   (start, end].
3. If no turn fits, or several that would undo different calls, the end is unknown and nothing is undone. The
   exception is a turn that was not found but provably made no further call: then the lower bound is the end.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable

from epochfence.agents.history.logged_turns import (
    LoggedConversation,
    LoggedModelCall,
    LoggedTurn,
    ToolCallKey,
    reconstruct_turns,
)
from epochfence.agents.history.restored_ids import list_restored_ids
from epochfence.agents.history.retained_history import RetainedHistory, count_completed_calls, count_requested_calls
from epochfence.agents.history.rules import MessageKind
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests
from epochfence.agents.history.turn_matching import match_by_user_text, prefer_same_reply


def find_history_end(history: RetainedHistory, log: LoggedConversation) -> int | None:
    """Return the last position that the history covers, or None if it is unknown."""
    # A saved reply may carry a bookmark: a position that the history is known to cover.
    bookmark_position = history.bookmark_position or 0
    calls_after_bookmark = [call for call in log.calls if call.position > bookmark_position]
    # An adapter may supply result counts, messages or both, so take the higher count of each call.
    call_counts = history.result_counts | count_completed_calls(history.non_system_messages)
    lower_bound = _find_last_shown_position(calls_after_bookmark, call_counts, bookmark_position)
    has_nothing_to_undo = lower_bound >= max(log.live_effect_positions, default=0)
    if has_nothing_to_undo or not _has_turn_to_search_for(history):
        return lower_bound
    if log.has_explicit_turn_ids:  # such turns log no digests to search
        # Only an adapter whose framework stored every message itself can promise that no call was trimmed away.
        return lower_bound if history.has_all_calls else None
    ends = [max(end, lower_bound) for end in _find_possible_ends(history, log, lower_bound)]
    all_undo_same_effects = len({bisect_right(log.live_effect_positions, end) for end in ends}) == 1
    return max(ends) if all_undo_same_effects else None


def _has_turn_to_search_for(history: RetainedHistory) -> bool:
    """With a bookmark, a retained turn must follow it. Without one, any text or message can be searched for."""
    if history.bookmark_position is None:
        return history.digests is not None or bool(history.messages)
    # `messages[0]` has the bookmark. A single user message after it will be rerun, so it is no retained turn.
    later_kinds = [message.kind for message in history.messages[1:]]
    return MessageKind.MODEL in later_kinds or later_kinds.count(MessageKind.USER) > 1


def _find_possible_ends(history: RetainedHistory, log: LoggedConversation, lower_bound: int) -> list[int]:
    """Return where the history would end in each logged turn that could be its last. Empty if nothing fits."""
    turns = [turn for turn in reconstruct_turns(log) if turn.end >= lower_bound]
    if history.digests is None and not history.non_system_messages:  # no user message, and no reply or result
        return _find_ends_of_system_only_history(log, turns)
    requested = count_requested_calls(history.last_turn_messages)
    turns_sharing_call = [turn for turn in turns if any(call.tool_call_key in requested for call in turn.calls)]
    if not turns_sharing_call:
        return _find_ends_by_text(history, log, turns, lower_bound)

    # If no logged turn has the retained reply, all are kept. A turn that logged no reply may be kept too.
    matches = prefer_same_reply(turns_sharing_call, history.last_turn_digests)
    if len(matches) > 1:  # several turns have used the same tool call id
        matches = match_by_user_text(history.digests, matches, turns)
    if history.ends_mid_turn:  # with a tool call or result, before the final reply
        return _find_mid_turn_ends(history, matches)
    # A logged turn with another reply may include calls of an attempt that the user did not keep. The history may
    # then end at the last call that it shows, rather than at the turn's end.
    with_other_reply = [turn for turn in matches if not turn.has_same_reply(history.last_turn_digests)]
    early_ends = [_find_last_shown_position(turn.calls, requested, turn.start) for turn in with_other_reply]
    return [turn.end for turn in matches] + early_ends


def _find_mid_turn_ends(history: RetainedHistory, matches: list[LoggedTurn]) -> list[int]:
    completed = count_completed_calls(history.last_turn_messages)
    return [_find_last_shown_position(turn.calls, completed, turn.start) for turn in matches]


def _find_ends_of_system_only_history(log: LoggedConversation, turns: list[LoggedTurn]) -> list[int]:
    """Return the possible ends of a history that has only a system prompt.

    The prompt may summarize earlier turns, so the history could end before any turn that logged no predecessor. If no
    turn has completed, there is nothing to summarize, and it ends at position 0.
    """
    return [turn.start for turn in turns if turn.may_be_first] if log.fingerprints else [0]


def _find_ends_by_text(
    history: RetainedHistory, log: LoggedConversation, turns: list[LoggedTurn], lower_bound: int
) -> list[int]:
    candidates = prefer_same_reply(turns, history.last_turn_digests)
    if matches := match_by_user_text(history.digests, candidates, turns):
        return _find_mid_turn_ends(history, matches) if history.ends_mid_turn else [turn.end for turn in matches]
    return [lower_bound] if _can_rule_out_later_calls(history, log, candidates, lower_bound) else []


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


def _can_rule_out_later_calls(
    history: RetainedHistory, log: LoggedConversation, candidates: list[LoggedTurn], lower_bound: int
) -> bool:
    """Return whether the retained turns made no call after `lower_bound`, although the last one is not in the log.

    Say the history shows the call for "Book seat 12", and ends with "Thanks", "You're welcome". Undoing all later calls
    is right only if "Thanks" made none. `candidates` are the logged turns that the last reply does not rule out.
    """
    if history.has_all_calls:  # the framework stored every message, so any later call would show
        return True
    shows_logged_call = lower_bound != 0
    if not shows_logged_call or history.digests is None:
        return False
    if log.fingerprints:  # empty if no turn has completed, or if the adapter does not report the ends of turns
        return _replies_rule_out_calls(history.last_turn_digests, log, candidates, lower_bound)
    return _turn_digests_rule_out_calls(history.digests, history.result_counts, log, lower_bound)


def _replies_rule_out_calls(
    last_retained: TurnDigests, log: LoggedConversation, candidates: list[LoggedTurn], lower_bound: int
) -> bool:
    """Return True if turns with the retained reply exist, and all made no call and ended before the next effect.

    Each would then undo the same effects as `lower_bound`. Replies are compared because trimming does not change them.
    """
    same_reply = [turn for turn in candidates if turn.reply_digest and turn.has_same_reply(last_retained)]
    similar = [turn for turn in same_reply if turn.has_same_user_text(last_retained)] or same_reply
    next_effect = log.live_effect_positions[bisect_right(log.live_effect_positions, lower_bound)]  # one exists
    return bool(similar) and all(not turn.calls and turn.end < next_effect for turn in similar)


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
