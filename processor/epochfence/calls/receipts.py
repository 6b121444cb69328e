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
    """Append a receipt, and fill in its `end`. A turn before the first call needs one, to differ from a summary."""
    head = await calls.ledger(ledgers.conversation(conversation)).head()
    if head is not None and head.incarnation is not None:
        receipt = replace(receipt, end=Bookmark(head.count).text(head))
    await append(calls, agent, conversation, receipt)


async def recent(calls: CallLog, agent: str, conversation: str, most: int | None = _MOST_READ) -> list[Receipt]:
    """The receipts of the latest turns, newest first. With `most=None`, of all turns."""
    ledger = calls.ledger(ledgers.receipts(agent, conversation))
    head = await ledger.head()
    if head is None:
        return []
    entries = await ledger.entries(head, 0 if most is None else max(head.count - most, 0))
    return [numbered.entry for numbered in reversed(entries)]


async def append(calls: CallLog, agent: str, conversation: str, receipt: Receipt) -> None:
    """Append a receipt as it is."""
    await calls.ledger(ledgers.receipts(agent, conversation)).append(receipt)


async def entries_at_end(calls: CallLog, conversation: str, receipt: Receipt | None) -> int:
    """The number of entries that the conversation had when a turn ended."""
    if receipt is None:
        return 0
    head = await calls.ledger(ledgers.conversation(conversation)).require_head("a receipt")
    return Bookmark.of(receipt.end, head).seen
