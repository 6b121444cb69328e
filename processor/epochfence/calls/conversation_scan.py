"""The state of one pass over a conversation's ledger, the log's append-only list of its tool calls.

A pass starts at the previous *bookmark* (a read position, plus earlier entries to revisit), collects updates for the
model, and builds the next bookmark, so that each change is reported once.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversations import ConversationUpdates
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry

IsMissing = Callable[[dict[str, Any]], bool | None]
"""Given a request's ledger fields, return whether its result is missing from the history. None: check next time."""

ConversationRecord = LedgerRecord[ConversationEntry]
RequestRecord = LedgerRecord[CallRequested]

_OPEN_TIMEOUT_MS = 60_000


@dataclass
class ConversationScan:
    call_log: CallLog
    conversation: str
    head: LedgerHead
    old_bookmark: Bookmark
    new_bookmark: Bookmark
    updates: ConversationUpdates

    def revisit_next_time(self, record: LedgerRecord[Any]) -> None:
        """Defer an entry about which there is nothing to report yet."""
        self.new_bookmark.unreported.append(record.number)

    def report_again_when_final(self, record: LedgerRecord[Any]) -> None:
        """Revisit an entry whose progress, such as "is being undone", has been reported."""
        self.new_bookmark.awaiting_outcome.append(record.number)

    def was_progress_reported(self, record: LedgerRecord[Any]) -> bool:
        return record.number in self.old_bookmark.awaiting_outcome

    def may_still_open(self, entry_ms: int) -> bool:
        """An entry can reach the log before its call opens. After this timeout, its writer is presumed dead."""
        return self.head.now_ms - entry_ms < _OPEN_TIMEOUT_MS
