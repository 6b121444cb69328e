"""Work out which logged turns a chat history contains, for applications that supply no turn ids.

A turn is a user message and everything up to the model's final reply. Suppose the log has a booking from the turn
"Book seat 12", but the history that the application passes in has no such tool call. If the application saves only
text, nothing is wrong. If it crashed before saving the turn, the call must be added back, or the model may book again.

To tell these cases apart, each finished turn leaves a *receipt* in the log. It holds digests of
the turn's messages, and a *bookmark*: the position in the conversation's list of calls up to which the model has seen
them. The receipt is written before the application saves the turn, so it does not prove that the turn was saved.

A turn's `key` hashes all user messages up to it.
A turn's `base` is the last answered exchange before it. Before a model request, `TextReceipts` calls, as needed:

1. `find_matching_receipt`, unless the history carries a bookmark itself. It finds the history's latest saved turn,
   whose bookmark says which calls need not be added back. `directly_follows` is a shortcut for the usual case.
2. `build_revocation`, which corrects the receipt of a lost turn that is now being retried.
3. `find_last_finished` and `is_from_earlier_turn`, which decide where each missing call goes: into the current turn if
   that retries the call's request, and otherwise before it.

Without clear evidence, a call is added back as part of an earlier turn. The model then learns of it, but does not
take it for the answer to a new request.
"""

from collections.abc import Sequence
from dataclasses import replace

from epochfence.agents.history.turn_digests import HistoryDigests, TurnDigests, digests_conflict
from epochfence.protocol.conventions.ledgers import TurnReceipt
from epochfence.protocol.conventions.request_metadata import RequestMetadata


def find_matching_receipt(turn: HistoryDigests, newest_first: Sequence[TurnReceipt]) -> TurnReceipt | None:
    """Return the receipt of the latest answered exchange in the history that has one.

    A wrong match would hide lost calls behind its bookmark, so reject a receipt that may be from another turn.
    """
    replies = {receipt.reply_digest for receipt in newest_first if receipt.reply_digest}
    # Some applications edit replies before saving them. A different reply is evidence only if this one does not.
    saves_exact_replies = any(exchange.reply in replies for exchange in turn.answered)
    for exchange in reversed(turn.answered):
        for receipt in _list_candidates(exchange, newest_first):
            if digests_conflict(receipt.attachments_digest, exchange.attachments):
                continue
            has_other_reply = saves_exact_replies and receipt.reply_digest not in ("", exchange.reply)
            if not has_other_reply and not _may_be_later_turn(receipt, exchange, turn):
                return receipt
    return None


def _list_candidates(exchange: TurnDigests, receipts: Sequence[TurnReceipt]) -> list[TurnReceipt]:
    """Match by key first. An application that drops old messages changes the keys, so also try the id and the text."""
    by_key = [receipt for receipt in receipts if _has_same_key(receipt, exchange)]
    by_id = [
        receipt
        for receipt in receipts
        if receipt.message_id_digest and receipt.message_id_digest == exchange.message_id
    ]
    by_text = [receipt for receipt in receipts if receipt.text_digest == exchange.text]
    return by_key + by_id + by_text


def _has_same_key(receipt: TurnReceipt, exchange: TurnDigests) -> bool:
    return receipt.turn_digest == exchange.key


def _may_be_later_turn(receipt: TurnReceipt, exchange: TurnDigests, turn: HistoryDigests) -> bool:
    """Return whether the receipt's turn seems to have started after `exchange`, or after the whole saved history.

    Suppose the user says "Book another" twice, and the second turn is lost. Its receipt has the same text as the first
    exchange, but names that exchange as its base.
    """
    return receipt.previous_turn_digest in (turn.base.key, exchange.key)


def directly_follows(turn: HistoryDigests, newest: TurnReceipt) -> bool:
    """Return whether the turn's base matches the newest receipt, so that older receipts need not be read."""
    return (
        bool(newest.reply_digest)
        and newest.reply_digest == turn.base.reply
        and find_matching_receipt(turn, [newest]) is newest
    )


def build_revocation(
    turn: HistoryDigests, newest_first: Sequence[TurnReceipt], bookmark: str | None
) -> TurnReceipt | None:
    """If the request repeats the newest receipt's turn, return a copy of that receipt with the history's `bookmark`.

    The original's bookmark covers calls that this history has lost. The caller appends the copy, so that later
    searches find it first and do not skip those calls.
    """
    if newest_first and _has_same_key(newest_first[0], turn.current) and newest_first[0].bookmark != bookmark:
        return replace(newest_first[0], bookmark=bookmark)
    return None


def find_last_finished(turn: HistoryDigests, newest_first: Sequence[TurnReceipt]) -> TurnReceipt | None:
    """Return the newest receipt, skipping provably lost attempts at the current request.

    Those attempts count as unfinished, so the retry takes over their calls instead of making them again.
    """
    lost_count = _count_lost_turns(turn.base, newest_first)
    for index, receipt in enumerate(newest_first):
        is_lost_attempt = index < lost_count and _has_same_key(receipt, turn.current)
        if not is_lost_attempt:
            return receipt
    return None


def _count_lost_turns(last_exchange: TurnDigests, newest_first: Sequence[TurnReceipt]) -> int:
    """Count the most recent turns that are provably missing from a history ending in `last_exchange`.

    For a history that ends in A, these receipts prove that two turns were lost:

        index 0: turn C, with base A
        index 1: turn B, with base A
        index 2: turn A, which the history's last exchange matches, while it differs from B and C

    The bases alone are no proof. If an application keeps only one exchange, and each is "Next", "Done", the history
    looks the same whether or not the last turn was saved.
    """
    for index, receipt in enumerate(newest_first):
        maybe_lost = newest_first[:index]
        if maybe_lost and all(_matches_only_earlier(last_exchange, receipt, later) for later in maybe_lost):
            return len(maybe_lost)
        started_from_this_history = (receipt.previous_turn_digest, receipt.previous_reply_digest) == (
            last_exchange.key,
            last_exchange.reply,
        )
        # The application may have deliberately omitted a turn that has no reply text.
        if not started_from_this_history or not receipt.reply_digest:
            break
    return 0


def _matches_only_earlier(last_exchange: TurnDigests, earlier: TurnReceipt, later: TurnReceipt) -> bool:
    digests = [
        (last_exchange.text, earlier.text_digest, later.text_digest),
        (last_exchange.reply, earlier.reply_digest, later.reply_digest),
        (last_exchange.tool_call, earlier.tool_call_digest, later.tool_call_digest),
        (last_exchange.attachments, earlier.attachments_digest, later.attachments_digest),
    ]
    rules_out_later = any(actual == old and digests_conflict(actual, new) for actual, old, new in digests)
    return last_exchange.text == earlier.text_digest and rules_out_later


def is_from_earlier_turn(
    entry: RequestMetadata, turn: HistoryDigests, *, has_turn_ended: bool, has_older_bookmark: bool
) -> bool:
    """Return whether a logged call, whose digests are in `entry`, belongs before the current turn.

    If a turn has ended since the call, the same text may be a new request. It counts as a replay of the old one only if
    the message has the same id, or the history carries a bookmark from before the call.
    """
    if entry.turn_digest != turn.current.key or digests_conflict(entry.attachments_digest, turn.current.attachments):
        return True
    has_same_id = entry.message_digest == turn.current.message_id
    is_replay = has_older_bookmark or has_same_id
    return has_turn_ended and not is_replay
