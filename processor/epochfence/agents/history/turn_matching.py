"""Recognize the last turn of a shortened chat history among the logged turns, by digests of its text. No I/O.

A *turn* is a user message and the response to it. When a user edits a message, the application retains only the turns
before it. The log does not store the chat, but each completed turn leaves a *receipt* of digests. For the second turn
of the chat "Book seat 12", "Add a meal":

    text_digest             "Add a meal"
    turn_digest             "Book seat 12" and "Add a meal": all user messages so far
    previous_turn_digest    "Book seat 12": the history that the turn started from

`HistoryDigests` has the same digests for each turn of the retained history. If that ends with an unanswered "Pay",
then "Pay" is `current` and will be rerun. "Add a meal" is `last_retained`, the turn to find. If it got a reply, it is
also `last_answered`. In a history that ends with a reply, `last_retained` is `current`.
"""

from collections.abc import Sequence
from itertools import pairwise

from epochfence.agents.history.logged_turns import LoggedTurn
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests


def filter_by_reply(turns: list[LoggedTurn], retained: TurnDigests) -> list[LoggedTurn]:
    """Keep the turns with the retained reply, or all if none has it. If a turn logged no reply, compare its digest."""
    if not retained.reply or all(turn.reply != retained.reply for turn in turns):
        return turns
    return [
        turn
        for turn in turns
        if turn.reply == retained.reply or (not turn.reply and turn.turn_digest == retained.turn_digest)
    ]


def match_by_user_text(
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
    if digests.is_unanswered:  # the history ends with a user message, as after Edit or Regenerate
        if logged.turn_digest == digests.current.turn_digest:  # an earlier attempt at that same message
            return True
        last_answered = digests.last_answered
    else:
        last_answered = digests.current
    has_answered_turn = bool(last_answered.turn_digest)
    return has_answered_turn and logged.receipt is not None and last_answered.directly_precedes(logged.receipt)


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
