"""Store and look up receipts of finished chat turns, for applications that supply no turn ids.

Turn A books a seat and replies. Turn B books a hotel and crashes. If the application saves only text, its history has
neither call, but the model needs to be told only about the hotel. To tell the two apart:

1. After A, `TurnLog` calls `record_end`. The *receipt* has digests of A's messages, and a *bookmark*: how much of the
   conversation's list of calls the model had seen at its last request.
2. Later, `find_bookmark` matches the history's text to A's receipt. Only the hotel comes after its bookmark.
3. `is_from_earlier_turn` decides whether the hotel belongs to a finished turn, or to one that is now being retried. For
   this, a receipt also has `end_bookmark`: the list's full length when its turn ended, seen by the model or not.

Receipts and calls are two append-only lists in the log. A list's *head* has its length, and entries count from 1.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property

from epochfence.agents.history import text_turns
from epochfence.agents.history.turn_digests import HistoryDigests
from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversation_calls import bookmark_to_position
from epochfence.calls.conversations import LoggedCall
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRequested, TurnFingerprint

_READ_LIMIT = 32


class TextReceipts:
    """Serves one model request. `get_digests` hashes the history, or returns None if it has no user message."""

    def __init__(
        self, call_log: CallLog, agent: str, conversation: str, get_digests: Callable[[], HistoryDigests | None]
    ) -> None:
        self._receipts = call_log.ledger(ledgers.receipts(agent, conversation))
        self._conversation = conversation
        self._get_digests = get_digests
        self._receipts_head: LedgerHead | None = None

    @cached_property
    def _salted_digests(self) -> HistoryDigests | None:
        """The history's digests, salted with the conversation's id like those in the receipts."""
        history_digests = self._get_digests()
        return None if history_digests is None else history_digests.with_salt(self._conversation)

    def _salt_last_two_turns(self, history_digests: HistoryDigests) -> HistoryDigests:
        """Like `_salted_digests`, without the cost of hashing the whole history."""
        return history_digests.without_older_turns().with_salt(self._conversation)

    async def _read_newest_first(self, limit: int = _READ_LIMIT) -> list[TurnFingerprint]:
        self._receipts_head = self._receipts_head or await self._receipts.fetch_head()
        if self._receipts_head is None:
            return []
        entries = await self._receipts.read_records(self._receipts_head, max(self._receipts_head.count - limit, 0))
        return [record.entry for record in reversed(entries)]

    async def record_end(self, calls_head: LedgerHead | None, bookmark: str | None, reply: str | None) -> None:
        """Append a receipt even if there are no calls yet. It tells this turn from a summary of the chat."""
        history_digests = self._get_digests()
        if history_digests is None:
            return
        if reply is not None:
            history_digests = history_digests.with_reply(reply)
        receipt = self._salt_last_two_turns(history_digests).to_receipt(bookmark)
        if calls_head is not None and calls_head.incarnation is not None:  # the list of calls exists
            receipt = replace(receipt, end_bookmark=Bookmark(calls_head.count).format(calls_head))
        await self._receipts.append(receipt)

    async def find_bookmark(self) -> str | None:
        """Return the bookmark of the latest turn that has a reply in the history."""
        history_digests = self._get_digests()
        if history_digests is None or not history_digests.replied_turns:  # no earlier turn has a reply
            return None
        # Fast path: that turn usually has the newest receipt.
        for newest in await self._read_newest_first(limit=1):
            if text_turns.directly_follows(self._salt_last_two_turns(history_digests), newest):
                return newest.bookmark
        assert self._salted_digests is not None
        receipt = text_turns.find_matching_receipt(self._salted_digests, await self._read_newest_first())
        return None if receipt is None else receipt.bookmark

    async def rewind_lost_receipt(self, history_bookmark: str | None) -> None:
        """If this turn retries one that finished but was never saved, move that receipt's bookmark back.

        Both have the same text, so `find_bookmark` could match the old receipt and skip calls that the history lacks.
        """
        if self._salted_digests is None:
            return
        rewound = text_turns.rewind_bookmark(self._salted_digests, await self._read_newest_first(), history_bookmark)
        if rewound is not None:
            await self._receipts.append(rewound)

    async def count_finished_entries(self, calls_head: LedgerHead) -> int:
        """Return how many entries the list of calls had when the last turn finished."""
        if self._salted_digests is None:
            return 0
        receipt = text_turns.find_last_finished(self._salted_digests, await self._read_newest_first())
        return 0 if receipt is None else bookmark_to_position(receipt.end_bookmark, calls_head)

    def is_from_earlier_turn(self, call: LoggedCall, finished_count: int, *, has_older_bookmark: bool) -> bool:
        """Return whether the call precedes the current turn. `finished_count` is from `count_finished_entries`.

        `has_older_bookmark` means that the history was saved before the call, so it may be replaying that call's turn.
        """
        return self._salted_digests is None or text_turns.is_from_earlier_turn(
            call.request,
            self._salted_digests,
            has_turn_ended=call.number <= finished_count,
            has_older_bookmark=has_older_bookmark,
        )

    async def filter_unfinished(
        self, requests: list[LedgerRecord[CallRequested]], calls_head: LedgerHead
    ) -> list[LedgerRecord[CallRequested]]:
        """Return the requests whose turn has not finished since they were logged."""
        recent = await self._read_newest_first()

        def parse_end(receipt: TurnFingerprint) -> int:
            return bookmark_to_position(receipt.end_bookmark, calls_head)

        # A turn's newest receipt wins. One without a bookmark covers no calls.
        end_by_turn = {receipt.turn_digest: parse_end(receipt) for receipt in reversed(recent) if receipt.bookmark}
        # A turn without a recent receipt may have one beyond the limit. Assume that it ended with the oldest one read.
        assumed_end = parse_end(recent[-1]) if len(recent) == _READ_LIMIT else 0
        return [call for call in requests if call.number > end_by_turn.get(call.entry.turn_digest or "", assumed_end)]
