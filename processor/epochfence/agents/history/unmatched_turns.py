"""Decide whether a chat can be rolled back safely although its last retained turn was not found in the log. No I/O.

The retained history shows the call for "Book seat 12", and then ends with "Thanks", "You're welcome". That call's
position in the log is a `lower_bound` for the history's end. Undoing everything after it is right only if the turn
"Thanks" made no call. The history cannot prove that, because an application may save only text.

The log has two kinds of evidence. A completed turn leaves a fingerprint, with digests of its messages. And each call
has a `turn_digest`, the hash of all user messages before it.
"""

from bisect import bisect_right
from collections import Counter

from epochfence.agents.history.logged_turns import (
    LoggedConversation,
    LoggedTurn,
    ToolCallKey,
)
from epochfence.agents.history.retained_history import RetainedHistory
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests


def can_rule_out_later_calls(
    history: RetainedHistory, log: LoggedConversation, candidates: list[LoggedTurn], lower_bound: int
) -> bool:
    """Return whether the retained turns made no call after `lower_bound`. The log must have an effect after it.

    `candidates` are the logged turns that the last retained reply does not rule out.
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
    next_effect = log.live_effect_positions[bisect_right(log.live_effect_positions, lower_bound)]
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
