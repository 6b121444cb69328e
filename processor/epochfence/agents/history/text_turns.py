"""Work out which logged turns a chat history contains, for applications that supply no turn ids. No I/O.

A turn is a user message and everything up to the model's final reply. Suppose the log has a booking from the turn
"Book seat 12", but the history that the application passes in has no such tool call. If the application saves only
text, nothing is wrong. If it crashed before saving the turn, the call must be added back, or the model may book again.

To tell these cases apart, each completed turn leaves a *fingerprint* in the log, before the application saves it:

    text_digest, reply_digest    its user message, and the model's reply
    turn_digest                  all user messages up to and including its own
    previous_turn_digest         the `turn_digest` of the last answered turn in the history that it started from
    bookmark                     the log position that the model had seen; calls before it need not be added back

Digests of its attachments, message id and last tool call id break ties. A missing part has the digest "", as does the
predecessor of a first turn. The history's turns are hashed likewise, as `HistoryDigests`.
"""

from collections.abc import Sequence
from dataclasses import replace

from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests, both_set_and_different
from epochfence.protocol.conventions.ledgers import TurnFingerprint
from epochfence.protocol.conventions.request_metadata import RequestMetadata


def find_last_saved(history: HistoryDigests, newest_first: Sequence[TurnFingerprint]) -> TurnFingerprint | None:
    """Return the fingerprint of the latest answered turn in the history that has one.

    A wrong match would hide lost calls behind its bookmark, so reject a fingerprint that may be from another turn.
    """
    replies = {fingerprint.reply_digest for fingerprint in newest_first if fingerprint.reply_digest}
    # A different reply rules out a fingerprint, unless the application edits replies before saving them.
    saves_exact_replies = any(turn.reply in replies for turn in history.replied_turns)
    for turn in reversed(history.replied_turns):
        for fingerprint in _list_candidates(turn, newest_first):
            if both_set_and_different(fingerprint.attachments_digest, turn.attachments):
                continue
            has_other_reply = saves_exact_replies and fingerprint.reply_digest not in ("", turn.reply)
            if not has_other_reply and not _may_be_later_turn(fingerprint, turn, history):
                return fingerprint
    return None


def _list_candidates(turn: TurnDigests, fingerprints: Sequence[TurnFingerprint]) -> list[TurnFingerprint]:
    """Return the best matches first. Dropping old messages changes `turn_digest`, so also try the id and text."""
    by_turn_digest = [logged for logged in fingerprints if _is_same_turn(logged, turn)]
    by_id = [logged for logged in fingerprints if turn.message_id and logged.message_id_digest == turn.message_id]
    by_text = [logged for logged in fingerprints if logged.text_digest == turn.text]
    return by_turn_digest + by_id + by_text


def _is_same_turn(fingerprint: TurnFingerprint, turn: TurnDigests) -> bool:
    return fingerprint.turn_digest == turn.turn_digest


def _may_be_later_turn(fingerprint: TurnFingerprint, turn: TurnDigests, history: HistoryDigests) -> bool:
    """Return whether the fingerprint's turn seems to have started after `turn`, or after the whole saved history.

    Suppose the user says "Book another" twice, and the second is lost. Its fingerprint has the same text as the first
    turn, but names that one as its previous turn.
    """
    return fingerprint.previous_turn_digest in (history.last_replied.turn_digest, turn.turn_digest)


def matches_last_reply(history: HistoryDigests, newest: TurnFingerprint) -> bool:
    """Return whether the last answered turn has the newest fingerprint, so that older fingerprints need not be read."""
    return (
        bool(newest.reply_digest)
        and newest.reply_digest == history.last_replied.reply
        and find_last_saved(history, [newest]) is newest
    )


def copy_unsaved_attempt(
    history: HistoryDigests, newest_first: Sequence[TurnFingerprint], bookmark: str | None
) -> TurnFingerprint | None:
    """Copy the newest fingerprint with this `bookmark`, if it is from an earlier attempt at the current turn."""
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

    If the history ends in A, the fingerprints [C after A, B after A, A] prove that two turns were lost. "After A" means
    that the fingerprint names A's turn digest and reply as its predecessor's. Collect those until A's own is reached.

    A must be distinguishable from B and C: if an application keeps only one turn, and each is "Next", "Done", the
    history looks the same whether or not the last turn was saved.
    """
    maybe_lost: list[TurnFingerprint] = []
    for fingerprint in newest_first:
        if maybe_lost and all(_is_better_match(last_saved, fingerprint, than=later) for later in maybe_lost):
            return len(maybe_lost)  # this is A, and `maybe_lost` is [C, B]
        started_from_last_saved = last_saved.directly_precedes(fingerprint)
        # A turn without reply text is not provably lost: the application may have omitted it deliberately.
        if not started_from_last_saved or not fingerprint.reply_digest:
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
    if turn.text != fingerprint.text_digest:
        return False
    return any(actual == logged and both_set_and_different(actual, other) for actual, logged, other in digests)


def is_from_earlier_turn(
    entry: RequestMetadata, history: HistoryDigests, *, has_turn_ended: bool, has_older_bookmark: bool
) -> bool:
    """Return whether a logged call, whose digests are in `entry`, belongs before the current turn.

    If a turn has ended since the call, the same text may be a new request. It counts as a replay of the old one only if
    the message has the same id, or the history carries a bookmark from before the call.
    """
    if entry.turn_digest != history.current.turn_digest:
        return True
    if both_set_and_different(entry.attachments_digest, history.current.attachments):
        return True
    is_replay = has_older_bookmark or entry.message_digest == history.current.message_id
    return has_turn_ended and not is_replay
