"""Find the logged turns whose text matches the last turn of a shortened chat history. No I/O.

A turn is a user message and the response to it. The log does not store its text, but a completed turn leaves a
*fingerprint*. In the chat "Book seat 12", "Add a meal", the second one has a digest of the model's reply, and these:

    text_digest             "Add a meal"
    turn_digest             "Book seat 12" and "Add a meal": all user messages so far
    previous_turn_digest    "Book seat 12": the history that the turn started from

`HistoryDigests` hashes the history's turns likewise. The turn to find is its `last_retained`.
"""

from collections.abc import Sequence
from itertools import pairwise

from epochfence.agents.history.logged_turns import LoggedTurn
from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests


def prefer_same_reply(turns: list[LoggedTurn], retained: TurnDigests) -> list[LoggedTurn]:
    """Keep the turns with the retained reply, or all if none has it. If one logged no reply, go by `turn_digest`."""
    if not retained.reply or not any(turn.has_same_reply(retained) for turn in turns):
        return turns
    return [
        turn
        for turn in turns
        if turn.has_same_reply(retained) or (not turn.reply_digest and turn.turn_digest == retained.turn_digest)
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
    if digests.awaits_reply:  # the history ends with a user message, as after Edit or Regenerate
        if logged.turn_digest == digests.current.turn_digest:  # an earlier attempt at that same message
            return True
        last_replied = digests.last_replied
    else:
        last_replied = digests.current
    has_replied_turn = bool(last_replied.turn_digest)
    return has_replied_turn and logged.fingerprint is not None and last_replied.directly_precedes(logged.fingerprint)


def _is_unbroken_chain(turns: Sequence[LoggedTurn]) -> bool:
    """Return whether each turn started from the previous turn's full history, which rules out a sliding window."""
    return all(
        later.fingerprint and later.fingerprint.previous_turn_digest == earlier.turn_digest
        for earlier, later in pairwise(turns)
    )


def _have_same_predecessor(first: LoggedTurn, second: LoggedTurn) -> bool:
    """Return whether both started from the same history, and so may be attempts of one request.

    Their texts can still differ, because an application may add retrieved context to the user's message.
    """
    return (
        first.fingerprint is not None
        and second.fingerprint is not None
        and first.fingerprint.previous_turn_digest == second.fingerprint.previous_turn_digest
    )
