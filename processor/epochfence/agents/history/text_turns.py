"""Work out which logged turns a chat history contains, for applications that supply no turn ids. No I/O.

A turn is a user message and everything up to the model's final reply. Suppose the log has a booking from the turn
"Book seat 12", but the history that the application passes in has no such tool call. If the application saves only
text, nothing is wrong. If it crashed before saving the turn, the call must be added back, or the model may book again.

To tell these cases apart, each completed turn leaves a *fingerprint* in the log, before the application saves it:

    text_digest, reply_digest    its user message, and the model's reply
    turn_digest                  all user messages up to and including its own
    previous_turn_digest         the `turn_digest` of the last answered turn in the history that it started from
    bookmark                     the log position that the model had seen; calls before it need not be added back

The functions here compare fingerprints with the history's `TurnDigests`, whose `text` and `reply` are digests too.
"""

from collections.abc import Sequence
from dataclasses import replace

from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests, digests_conflict
from epochfence.protocol.conventions.ledgers import TurnFingerprint
from epochfence.protocol.conventions.request_metadata import RequestMetadata


def find_matching_fingerprint(
    history: HistoryDigests, newest_first: Sequence[TurnFingerprint]
) -> TurnFingerprint | None:
    """Return the fingerprint of the latest answered turn in the history that has one.

    A wrong match would hide lost calls behind its bookmark, so reject a fingerprint that may be from another turn.
    """
    replies = {fingerprint.reply_digest for fingerprint in newest_first if fingerprint.reply_digest}
    # A different reply rules out a fingerprint, unless the application edits replies before saving them.
    saves_exact_replies = any(turn.reply in replies for turn in history.replied_turns)
    for turn in reversed(history.replied_turns):
        for fingerprint in _list_candidates(turn, newest_first):
            if digests_conflict(fingerprint.attachments_digest, turn.attachments):
                continue
            has_other_reply = saves_exact_replies and fingerprint.reply_digest not in ("", turn.reply)
            if not has_other_reply and not _may_be_later_turn(fingerprint, turn, history):
                return fingerprint
    return None


def _list_candidates(turn: TurnDigests, fingerprints: Sequence[TurnFingerprint]) -> list[TurnFingerprint]:
    """Return the best matches first. Dropping old messages changes `turn_digest`, so also try the id and text."""
    by_turn_digest = [fingerprint for fingerprint in fingerprints if _is_same_turn(fingerprint, turn)]
    by_id = [
        fingerprint
        for fingerprint in fingerprints
        if fingerprint.message_id_digest and fingerprint.message_id_digest == turn.message_id
    ]
    by_text = [fingerprint for fingerprint in fingerprints if fingerprint.text_digest == turn.text]
    return by_turn_digest + by_id + by_text


def _is_same_turn(fingerprint: TurnFingerprint, turn: TurnDigests) -> bool:
    return fingerprint.turn_digest == turn.turn_digest


def _may_be_later_turn(fingerprint: TurnFingerprint, turn: TurnDigests, history: HistoryDigests) -> bool:
    """Return whether the fingerprint's turn seems to have started after `turn`, or after the whole saved history.

    Suppose the user says "Book another" twice, and the second is lost. Its fingerprint has the same text as the first
    turn, but names that one as its previous turn.
    """
    return fingerprint.previous_turn_digest in (history.last_replied.turn_digest, turn.turn_digest)


def directly_follows(history: HistoryDigests, newest: TurnFingerprint) -> bool:
    """Return whether the last answered turn has the newest fingerprint, so that older fingerprints need not be read."""
    return (
        bool(newest.reply_digest)
        and newest.reply_digest == history.last_replied.reply
        and find_matching_fingerprint(history, [newest]) is newest
    )


def rewind_bookmark(
    history: HistoryDigests, newest_first: Sequence[TurnFingerprint], bookmark: str | None
) -> TurnFingerprint | None:
    """If the newest fingerprint is from an earlier attempt at the current turn, copy it with the history's `bookmark`.

    The original's bookmark covers calls that this history has lost. The caller appends the copy, so that later
    searches find it first and do not skip those calls.
    """
    if newest_first and _is_same_turn(newest_first[0], history.current) and newest_first[0].bookmark != bookmark:
        return replace(newest_first[0], bookmark=bookmark)
    return None


def find_last_finished(history: HistoryDigests, newest_first: Sequence[TurnFingerprint]) -> TurnFingerprint | None:
    """Return the newest fingerprint, skipping provably lost attempts at the current turn.

    Those attempts count as unfinished, so the retry takes over their calls instead of making them again.
    """
    lost_count = _count_lost_turns(history.last_replied, newest_first)
    for index, fingerprint in enumerate(newest_first):
        is_lost_attempt = index < lost_count and _is_same_turn(fingerprint, history.current)
        if not is_lost_attempt:
            return fingerprint
    return None


def _count_lost_turns(last_saved: TurnDigests, newest_first: Sequence[TurnFingerprint]) -> int:
    """Count the newest fingerprints whose turns are provably missing from a history that ends in `last_saved`.

    If the history ends in A, the fingerprints [C after A, B after A, A] prove that two turns were lost. A must also be
    distinguishable from B and C: if an application keeps only one turn, and each is "Next", "Done", the history looks
    the same whether or not the last turn was saved.
    """
    maybe_lost: list[TurnFingerprint] = []
    for fingerprint in newest_first:
        is_fingerprint_of_last_saved = all(
            _is_better_match(last_saved, fingerprint, than=later) for later in maybe_lost
        )
        if maybe_lost and is_fingerprint_of_last_saved:  # reached A, having collected C and B
            return len(maybe_lost)
        # A turn without reply text is not provably lost: the application may have omitted it deliberately.
        if not last_saved.directly_precedes(fingerprint) or not fingerprint.reply_digest:
            break
        maybe_lost.append(fingerprint)
    return 0


def _is_better_match(turn: TurnDigests, fingerprint: TurnFingerprint, *, than: TurnFingerprint) -> bool:
    """Return whether `fingerprint` has the turn's user text, and some digest of the turn fits it but not `than`."""
    digests = [
        (turn.text, fingerprint.text_digest, than.text_digest),
        (turn.reply, fingerprint.reply_digest, than.reply_digest),
        (turn.tool_call, fingerprint.tool_call_digest, than.tool_call_digest),
        (turn.attachments, fingerprint.attachments_digest, than.attachments_digest),
    ]
    rules_out_other = any(actual == logged and digests_conflict(actual, other) for actual, logged, other in digests)
    return turn.text == fingerprint.text_digest and rules_out_other


def is_from_earlier_turn(
    entry: RequestMetadata, history: HistoryDigests, *, has_turn_ended: bool, has_older_bookmark: bool
) -> bool:
    """Return whether a logged call, whose digests are in `entry`, belongs before the current turn.

    If a turn has ended since the call, the same text may be a new request. It counts as a replay of the old one only if
    the message has the same id, or the history carries a bookmark from before the call.
    """
    if entry.turn_digest != history.current.turn_digest:
        return True
    if digests_conflict(entry.attachments_digest, history.current.attachments):
        return True
    has_same_id = entry.message_digest == history.current.message_id
    is_replay = has_older_bookmark or has_same_id
    return has_turn_ended and not is_replay
