"""Read and write turn receipts, for applications that supply no turn ids.

A receipt records that a turn finished. It holds digests of the turn's messages and its last *bookmark*, a cursor into
the conversation's ledger. Matching a history against the receipts recovers that bookmark even if the application stores
only text. `text_turns` has the matching rules.

Receipts have their own ledger (a list in the log). A `head` parameter is the state of the conversation's ledger.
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

_MAX_RECEIPTS = 32


class TextReceipts:
    """Receipt access for one model request. Both the receipts and the history's digests are loaded lazily."""

    def __init__(
        self, call_log: CallLog, agent: str, conversation: str, get_text_turn: Callable[[], TextTurn | None]
    ) -> None:
        self._ledger = call_log.ledger(ledgers.receipts(agent, conversation))
        self._conversation = conversation
        self._get_text_turn = get_text_turn
        self._receipts_head: LedgerHead | None = None

    @cached_property
    def _salted_turn(self) -> TextTurn | None:
        text_turn = self._get_text_turn()
        return None if text_turn is None else text_turn.with_salt(self._conversation)  # as digests are stored

    async def _read_newest_first(self, limit: int = _MAX_RECEIPTS) -> list[TurnReceipt]:
        self._receipts_head = self._receipts_head or await self._ledger.fetch_head()
        if self._receipts_head is None:
            return []
        entries = await self._ledger.read_records(self._receipts_head, max(self._receipts_head.count - limit, 0))
        return [record.entry for record in reversed(entries)]

    async def record_end(self, head: LedgerHead | None, bookmark: str | None, reply: str | None) -> None:
        """Append the turn's receipt, even before the first call, so that the turn can be told from a summary."""
        text_turn = self._get_text_turn()
        if text_turn is None:
            return
        if reply is not None:
            text_turn = text_turn.with_reply(reply)
        # Of the earlier turns, a receipt covers only the *base*: the last one with a reply.
        receipt = text_turn.trim_to_base().with_salt(self._conversation).to_receipt(bookmark)
        if head is not None and head.incarnation is not None:  # the conversation's ledger exists
            receipt = replace(receipt, end_bookmark=Bookmark(head.count).format(head))
        await self._ledger.append(receipt)

    async def find_bookmark(self) -> str | None:
        """Return the bookmark of the latest turn that has a reply in the history."""
        text_turn = self._get_text_turn()
        if text_turn is None or not text_turn.answered:  # no earlier turn has a reply
            return None
        # Fast path: the history usually ends with the latest finished turn.
        for newest in await self._read_newest_first(limit=1):
            if text_turns.directly_follows(text_turn.trim_to_base().with_salt(self._conversation), newest):
                return newest.bookmark
        assert self._salted_turn is not None
        receipt = text_turns.find_matching_receipt(self._salted_turn, await self._read_newest_first())
        return None if receipt is None else receipt.bookmark

    async def revoke_lost_turn(self, start: str | None) -> None:
        """If the latest finished turn is being retried, reset its receipt's bookmark to `start`."""
        if self._salted_turn is None:
            return
        revoked = text_turns.build_revocation(self._salted_turn, await self._read_newest_first(), start)
        if revoked is not None:
            await self._ledger.append(revoked)

    async def count_finished_entries(self, head: LedgerHead) -> int:
        """Return how many entries the conversation's ledger had when the last turn finished."""
        if self._salted_turn is None:
            return 0
        receipt = text_turns.find_last_finished(self._salted_turn, await self._read_newest_first())
        return 0 if receipt is None else count_seen_entries(receipt.end_bookmark, head)

    def is_from_earlier_turn(self, logged: Seen, finished_count: int, *, has_older_bookmark: bool) -> bool:
        return self._salted_turn is None or text_turns.is_from_earlier_turn(
            logged.request,
            self._salted_turn,
            has_turn_ended=logged.number <= finished_count,
            has_older_bookmark=has_older_bookmark,
        )

    async def filter_unfinished(
        self, requests: list[LedgerRecord[CallRequested]], head: LedgerHead
    ) -> list[LedgerRecord[CallRequested]]:
        """Return the requests whose turns are known to have no receipt."""
        recent = await self._read_newest_first()
        finished = [receipt for receipt in reversed(recent) if receipt.bookmark]
        end_by_turn = {receipt.turn: count_seen_entries(receipt.end_bookmark, head) for receipt in finished}
        # Requests before the oldest receipt read may have receipts beyond the limit, so exclude them.
        cutoff = count_seen_entries(recent[-1].end_bookmark, head) if len(recent) == _MAX_RECEIPTS else 0
        return [call for call in requests if call.number > end_by_turn.get(call.entry.turn_digest or "", cutoff)]
