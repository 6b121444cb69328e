"""Read and write turn receipts, for applications that supply no turn ids.

A `Receipt` records that a turn finished. It holds digests of the turn's messages and its last *bookmark*, a cursor into
the conversation's ledger. Matching a history against the receipts recovers that bookmark even if the application stores
only text. `text_turns` has the matching rules.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.conversations import Seen, count_seen_entries
from epochfence.clients.ledgers import LedgerHead
from epochfence.compat.agents import text_turns
from epochfence.compat.agents.text_turns import TextTurn
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, Receipt

_MOST_READ = 32


class TextReceipts:
    """Receipt access for one model request. Both the receipts and the history's digests are loaded lazily."""

    def __init__(self, calls: CallLog, agent: str, conversation: str, texts: Callable[[], TextTurn | None]) -> None:
        self._ledger = calls.ledger(ledgers.receipts(agent, conversation))
        self._conversation = conversation
        self._texts = texts
        self._head: LedgerHead | None = None

    @cached_property
    def _turn(self) -> TextTurn | None:
        texts = self._texts()
        return None if texts is None else texts.salted(self._conversation)

    async def _newest_first(self, most: int = _MOST_READ) -> list[Receipt]:
        self._head = self._head or await self._ledger.fetch_head()
        if self._head is None:
            return []
        entries = await self._ledger.read_records(self._head, max(self._head.count - most, 0))
        return [numbered.entry for numbered in reversed(entries)]

    async def record_end(self, head: LedgerHead | None, bookmark: str | None, reply: str | None) -> None:
        """Append the turn's receipt, even before the first call, so that the turn can be told from a summary."""
        texts = self._texts()
        if texts is None:
            return
        if reply is not None:
            texts = texts.with_reply(reply)
        receipt = texts.without_older().salted(self._conversation).receipt(bookmark)
        if head is not None and head.incarnation is not None:
            receipt = replace(receipt, end=Bookmark(head.count).format(head))
        await self._ledger.append(receipt)

    async def bookmark(self) -> str | None:
        """Return the bookmark of the latest turn that has a reply in the history."""
        texts = self._texts()
        if texts is None or not texts.answered:
            return None
        # Fast path: the history usually ends with the latest finished turn.
        for newest in await self._newest_first(1):
            if text_turns.is_base_of(texts.without_older().salted(self._conversation), newest):
                return newest.bookmark
        assert self._turn is not None
        receipt = text_turns.receipt_for(self._turn, await self._newest_first())
        return None if receipt is None else receipt.bookmark

    async def revoke_lost_turn(self, start: str | None) -> None:
        """If the latest finished turn is being retried, reset its receipt's bookmark to `start`."""
        if self._turn is None:
            return
        revoked = text_turns.revocation(self._turn, await self._newest_first(), start)
        if revoked is not None:
            await self._ledger.append(revoked)

    async def entries_of_ended_turns(self, head: LedgerHead) -> int:
        """Return how many entries the conversation's ledger had when the last turn finished."""
        if self._turn is None:
            return 0
        receipt = text_turns.last_ended(self._turn, await self._newest_first())
        return 0 if receipt is None else count_seen_entries(receipt.end, head)

    def is_earlier(self, seen: Seen, ended: int, *, has_older_bookmark: bool) -> bool:
        return self._turn is None or text_turns.is_of_earlier_turn(
            seen.entry, self._turn, has_turn_ended=seen.number <= ended, has_older_bookmark=has_older_bookmark
        )

    async def of_unended_turns(
        self, requests: list[LedgerRecord[CallRequested]], head: LedgerHead
    ) -> list[LedgerRecord[CallRequested]]:
        """Return the requests whose turns are known to have no receipt."""
        recent = await self._newest_first()
        ends = {receipt.turn: count_seen_entries(receipt.end, head) for receipt in reversed(recent) if receipt.bookmark}
        # Requests before the oldest receipt read may have receipts beyond the limit, so exclude them.
        unread = count_seen_entries(recent[-1].end, head) if len(recent) == _MOST_READ else 0
        return [one for one in requests if one.number > ends.get(one.entry.note.get("turn", ""), unread)]
