"""Stores how much of its conversation a model had received when it ended a turn.

A receipt is a bookmark that the log keeps, for the histories that cannot keep one.
"""

from dataclasses import replace

from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import Receipt

_MOST_READ = 32


async def record(calls: CallLog, agent: str, conversation: str, receipt: Receipt) -> None:
    """Append a receipt, and fill in its `end`. A conversation without fenced calls needs none."""
    head = await calls.ledger(ledgers.conversation(conversation)).head()
    if head is not None and head.incarnation is not None:
        ended = replace(receipt, end=Bookmark(head.count).text(head))
        await calls.ledger(ledgers.receipts(agent, conversation)).append(ended)


async def recent(calls: CallLog, agent: str, conversation: str) -> list[Receipt]:
    """The receipts of the latest turns, newest first."""
    ledger = calls.ledger(ledgers.receipts(agent, conversation))
    head = await ledger.head()
    if head is None:
        return []
    entries = await ledger.entries(head, max(head.count - _MOST_READ, 0))
    return [numbered.entry for numbered in reversed(entries)]


async def revoke(calls: CallLog, agent: str, conversation: str, turn: str, bookmark: str | None) -> None:
    """If the newest turn begins again, its reply may be lost. Set its receipt back to the history's `bookmark`."""
    ledger = calls.ledger(ledgers.receipts(agent, conversation))
    newest = await ledger.read_newest()
    if newest is not None and newest.turn == turn and newest.bookmark != bookmark:
        await ledger.append(replace(newest, bookmark=bookmark))


async def entries_of_ended_turns(calls: CallLog, agent: str, conversation: str) -> int:
    """The number of entries that the conversation had when its newest turn ended."""
    newest = await calls.ledger(ledgers.receipts(agent, conversation)).read_newest()
    if newest is None:
        return 0
    head = await calls.ledger(ledgers.conversation(conversation)).require_head("a receipt")
    return Bookmark.of(newest.end, head).seen
