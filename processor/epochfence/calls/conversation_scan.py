"""The state of one search for what a model has not been told about its tool calls.

A conversation's requests are listed in its ledger, an append-only list in the log. A scan reads it from a bookmark, and
leaves a new one. If it reads entries 4 to 9 and the call of entry 6 is still running, the new bookmark says "continue
after 9, and revisit 6".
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

_WRITER_PRESUMED_DEAD_AFTER_MS = 60_000


@dataclass
class ConversationScan:
    """One pass over the ledger. It builds the next bookmark, so that each change is reported once."""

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
        """Whether a call that is not in the log may yet appear. Its ledger entry can arrive first."""
        return self.head.now_ms - entry_ms < _WRITER_PRESUMED_DEAD_AFTER_MS
