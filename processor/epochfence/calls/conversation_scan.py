"""The state shared by the steps of `fetch_updates`, which finds what a model has not been told about its tool calls.

A conversation's requests are listed in its ledger, an append-only list in the log. `fetch_updates` scans it:

1. It reads the entries after the old bookmark, say 4 to 9, and creates a `ConversationScan`.
2. It looks up each entry's call, and adds what the model must hear to `updates`.
3. If the call of entry 6 has not ended, or is missing but `may_still_appear`, it calls `revisit_next_time`.
4. It returns the updates with the new bookmark, which says "continue after 9, and revisit 6".

The model may be told of progress before the end, such as "is being undone". The next scan then checks
`was_progress_reported`, so as not to say it twice.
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
"""Given a request's fields, whether the chat history lacks its result. None if its caller is still waiting for it."""

ConversationRecord = LedgerRecord[ConversationEntry]
RequestRecord = LedgerRecord[CallRequested]

_WRITER_PRESUMED_DEAD_AFTER_MS = 60_000


@dataclass
class ConversationScan:
    call_log: CallLog
    conversation: str
    head: LedgerHead  # the ledger's length and the log's clock when the scan began
    old_bookmark: Bookmark
    new_bookmark: Bookmark
    updates: ConversationUpdates

    def revisit_next_time(self, record: LedgerRecord[Any], *, is_progress_reported: bool = False) -> None:
        """Have the next scan read this entry again."""
        positions = self.new_bookmark.awaiting_outcome if is_progress_reported else self.new_bookmark.unreported
        positions.append(record.number)

    def was_progress_reported(self, record: LedgerRecord[Any]) -> bool:
        return record.number in self.old_bookmark.awaiting_outcome

    def may_still_appear(self, entry_ms: int) -> bool:
        """Whether a call that is not in the log may yet appear. Its ledger entry can arrive first."""
        return self.head.now_ms - entry_ms < _WRITER_PRESUMED_DEAD_AFTER_MS
