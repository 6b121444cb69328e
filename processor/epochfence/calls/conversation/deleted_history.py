"""Keep a chat that its user has deleted from coming back to the model.

Restoring cannot tell a deleted history from one that a crash has lost. So `fence.forget` appends a `HistoryDeleted` to
the conversation's ledger, and a model is told nothing about the calls before it. They stay in the log, and in effect.

    1 book_seat | 2 HistoryDeleted | 3 book_hotel | 4 book_seat is rolled back

A model hears only of the hotel. Entry 4 is after the mark, but is about a call before it.
"""

from collections.abc import Sequence
from contextlib import aclosing
from typing import Any

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.ledgers import CallRequested, CallRolledBack, ConversationEntry, HistoryDeleted, InterimReported
from epochfence.clients.ledgers import LedgerHead

_Record = LedgerRecord[ConversationEntry]


async def record_deletion(call_log: CallLog, agent: str, conversation: str) -> None:
    await call_log.ledger(ledgers.conversation(conversation)).append(HistoryDeleted(agent))


def find_deletion(records: Sequence[_Record], agent: str) -> int:
    """Return the position of the agent's newest mark, or 0."""
    return max((record.number for record in records if _is_mark(record, agent)), default=0)


def drop_deleted(records: Sequence[_Record], agent: str) -> list[_Record]:
    position = find_deletion(records, agent)
    return [record for record in records if record.number > position]


async def fetch_deletion(call_log: CallLog, agent: str, conversation: str) -> int:
    return find_deletion(await call_log.ledger(ledgers.conversation(conversation)).fetch_records(), agent)


async def drop_news_of_deleted_calls(
    call_log: CallLog, agent: str, conversation: str, head: LedgerHead, records: list[_Record]
) -> list[_Record]:
    """Leave out the later entries about calls that were last requested before a mark."""
    news = [record.entry for record in records if isinstance(record.entry, CallRolledBack | InterimReported)]
    requested_ids = {record.entry.call_id for record in records if isinstance(record.entry, CallRequested)}
    sought_ids = {entry.call_id for entry in news} - requested_ids
    if not sought_ids:
        return records
    newest_first: Any = call_log.ledger(ledgers.conversation(conversation)).iter_newest_first(head)
    async with aclosing(newest_first):
        async for record in newest_first:
            if _is_mark(record, agent):
                return [record for record in records if getattr(record.entry, "call_id", None) not in sought_ids]
            if isinstance(record.entry, CallRequested):
                sought_ids.discard(record.entry.call_id)
            if not sought_ids:
                break
    return records


def _is_mark(record: _Record, agent: str) -> bool:
    return isinstance(record.entry, HistoryDeleted) and record.entry.agent == agent
