"""Recognize the retry of a turn that has no id, because it was open when its application began to name turns.

Formats 3 to 9 allowed turns without ids. Each call stored a digest of the user's messages, and each final reply left a
*fingerprint* in a separate list. Suppose that "Book seat 12" makes a booking, and the process dies. After the upgrade,
the message is sent again with an id that the booking lacks. Only the digests show that the model must not book again.
"""

from collections.abc import Sequence

from epochfence.agents.history.text_digests import TurnDigests, has_other_attachments, list_equal_messages
from epochfence.agents.history.turns import Turn
from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.conversation.listing import bookmark_to_position
from epochfence.calls.ledgers import CallRequested, TurnFingerprint
from epochfence.clients.ledgers import LedgerHead


class UnnamedTurnReader:
    """Serves one model request. `head` is the end of the conversation's list of calls."""

    def __init__(self, call_log: CallLog, agent: str, conversation: str, head: LedgerHead) -> None:
        self._fingerprints = call_log.ledger(ledgers.receipts(agent, conversation))
        self._conversation = conversation
        self._head = head

    async def fetch_last_end(self) -> int:
        """Return the position in the list of calls at which the last turn without an id ended, or 0."""
        return self._get_end(await self._fingerprints.fetch_newest_entry())

    def _get_end(self, ended: TurnFingerprint | None) -> int:
        return 0 if ended is None else bookmark_to_position(ended.end_bookmark or ended.bookmark, self._head)

    async def select_retried_calls(
        self, requests: Sequence[LedgerRecord[CallRequested]], turn: Turn, history_bookmark: str | None
    ) -> set[str]:
        """Return the call_ids of those requests without a turn id that were made for `turn`'s user message."""
        turns = turn.hash_texts(self._conversation)
        if not turns:
            return set()
        ended = await self._fingerprints.fetch_newest_entry()
        end = self._get_end(ended)
        # A framework may have stored the first attempt's message, which the resent one then follows.
        attempts = list_equal_messages(turns)
        retried = [record for record in requests if record.number > end and _is_made_for(record.entry, attempts)]
        # A turn is also open if it has ended, but the application never stored it.
        if ended is not None and ended.turn_digest == turns[-1].turn:
            if history_bookmark is not None:
                stored_until = bookmark_to_position(history_bookmark, self._head)
            else:
                has_stored_turn = turn.ids is not None and turn.ids.after is not None
                stored_until = end if _may_be_stored(ended, turns, has_stored_turn=has_stored_turn) else 0
            unstored = [record for record in requests if record.number > stored_until]
            retried += [record for record in unstored if _is_made_for(record.entry, turns[-1:])]
        return {record.entry.call_id for record in retried}


def _is_made_for(request: CallRequested, turns: Sequence[TurnDigests]) -> bool:
    return any(
        request.turn_digest == turn.turn and not has_other_attachments(turn, request.attachments_digest)
        for turn in turns
    )


def _may_be_stored(ended: TurnFingerprint, turns: Sequence[TurnDigests], *, has_stored_turn: bool) -> bool:
    """Whether the history may follow a turn that has its own digest, as in a window of "Next", "Done", "Next"."""
    if len(turns) == 1:
        return has_stored_turn
    previous = turns[-2]
    is_older_reply = previous.reply == ended.previous_reply_digest and previous.reply != ended.reply_digest
    return previous.text == ended.text_digest and not is_older_reply
