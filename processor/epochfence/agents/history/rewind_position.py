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
from epochfence.agents.history.turn_matching import match_by_user_text, prefer_same_reply
from epochfence.agents.history.unmatched_turns import can_rule_out_later_calls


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
    has_user_message = history.digests is not None
    if not has_user_message and not history.non_system_messages:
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
    return [turn.start for turn in turns if turn.may_be_first] if log.has_completed_turns else [0]


def _find_ends_by_text(
    history: RetainedHistory, log: LoggedConversation, turns: list[LoggedTurn], lower_bound: int
) -> list[int]:
    candidates = prefer_same_reply(turns, history.last_turn_digests)
    if matches := match_by_user_text(history.digests, candidates, turns):
        return _find_mid_turn_ends(history, matches) if history.ends_mid_turn else [turn.end for turn in matches]
    # No turn fits. Later calls are ruled out if the history is known to show all calls, or if the logged digests prove
    # that the retained turns after its last call (such as "Thanks", "You're welcome") made none.
    return [lower_bound] if can_rule_out_later_calls(history, log, candidates, lower_bound) else []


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
