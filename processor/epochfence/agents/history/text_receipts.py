"""Store and look up receipts of finished chat turns, for applications that supply no turn ids.

A history that is saved as text has no tool calls, so a booking that the model has dealt with looks lost. Hence:

1. `TurnLog` calls `record_end` after each turn. The *receipt* has digests of the turn's messages, and two positions in
   the conversation's list of calls: how far the model had seen (`bookmark`), and the list's end (`end_bookmark`).
2. In a later turn, `find_bookmark` matches the history's text to a receipt. Only calls after its bookmark can be lost.
3. `missed_reader` uses the other methods to assign those calls to turns.

`text_turns` has the matching rules. A `head` parameter has the current length of the list of calls.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

from epochfence.agents.history import text_turns
from epochfence.agents.history.text_turns import TextTurn
from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.conversations import Seen, count_seen_entries
from epochfence.clients.ledgers import LedgerHead
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, TurnReceipt

_READ_LIMIT = 32


class TextReceipts:
    """Serves one model request. `get_text_turn` hashes the history, or returns None if it has no user message."""

    def __init__(
        self, call_log: CallLog, agent: str, conversation: str, get_text_turn: Callable[[], TextTurn | None]
    ) -> None:
        self._receipts = call_log.ledger(ledgers.receipts(agent, conversation))
        self._conversation = conversation
        self._get_text_turn = get_text_turn
        self._receipts_head: LedgerHead | None = None

    @cached_property
    def _salted_turn(self) -> TextTurn | None:
        text_turn = self._get_text_turn()
        return None if text_turn is None else text_turn.with_salt(self._conversation)  # as digests are stored

    async def _read_newest_first(self, limit: int = _READ_LIMIT) -> list[TurnReceipt]:
        self._receipts_head = self._receipts_head or await self._receipts.fetch_head()
        if self._receipts_head is None:
            return []
        entries = await self._receipts.read_records(self._receipts_head, max(self._receipts_head.count - limit, 0))
        return [record.entry for record in reversed(entries)]

    async def record_end(self, head: LedgerHead | None, bookmark: str | None, reply: str | None) -> None:
        """Append a receipt even if there are no calls yet, or this turn could later be mistaken for a chat summary."""
        text_turn = self._get_text_turn()
        if text_turn is None:
            return
        if reply is not None:
            text_turn = text_turn.with_reply(reply)
        receipt = text_turn.trim_to_base().with_salt(self._conversation).to_receipt(bookmark)
        if head is not None and head.incarnation is not None:  # the list of calls exists
            receipt = replace(receipt, end_bookmark=Bookmark(head.count).format(head))
        await self._receipts.append(receipt)

    async def find_bookmark(self) -> str | None:
        """Return the bookmark of the latest turn that has a reply in the history."""
        text_turn = self._get_text_turn()
        if text_turn is None or not text_turn.answered:  # no earlier turn has a reply
            return None
        # Fast path: the history's last answered turn (its *base*) usually has the newest receipt.
        for newest in await self._read_newest_first(limit=1):
            if text_turns.directly_follows(text_turn.trim_to_base().with_salt(self._conversation), newest):
                return newest.bookmark
        assert self._salted_turn is not None
        receipt = text_turns.find_matching_receipt(self._salted_turn, await self._read_newest_first())
        return None if receipt is None else receipt.bookmark

    async def revoke_lost_turn(self, start: str | None) -> None:
        """If an unsaved turn is retried, move its bookmark back to `start`, or it would hide that turn's calls."""
        if self._salted_turn is None:
            return
        revoked = text_turns.build_revocation(self._salted_turn, await self._read_newest_first(), start)
        if revoked is not None:
            await self._receipts.append(revoked)

    async def count_finished_entries(self, head: LedgerHead) -> int:
        """Return how many entries the list of calls had when the last turn finished."""
        if self._salted_turn is None:
            return 0
        receipt = text_turns.find_last_finished(self._salted_turn, await self._read_newest_first())
        return 0 if receipt is None else count_seen_entries(receipt.end_bookmark, head)

    def is_from_earlier_turn(self, call: Seen, finished_count: int, *, has_older_bookmark: bool) -> bool:
        return self._salted_turn is None or text_turns.is_from_earlier_turn(
            call.request,
            self._salted_turn,
            has_turn_ended=call.number <= finished_count,
            has_older_bookmark=has_older_bookmark,
        )

    async def filter_unfinished(
        self, requests: list[LedgerRecord[CallRequested]], head: LedgerHead
    ) -> list[LedgerRecord[CallRequested]]:
        """Return the requests whose turn has not finished since they were logged."""
        recent = await self._read_newest_first()
        finished = [receipt for receipt in reversed(recent) if receipt.bookmark]
        end_by_turn = {receipt.turn: count_seen_entries(receipt.end_bookmark, head) for receipt in finished}
        # A turn without a recent receipt may have one beyond the limit. Assume that it ended with the oldest one read.
        assumed_end = count_seen_entries(recent[-1].end_bookmark, head) if len(recent) == _READ_LIMIT else 0
        return [call for call in requests if call.number > end_by_turn.get(call.entry.turn_digest or "", assumed_end)]
