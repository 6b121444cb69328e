"""The state shared by the steps of `fetch_updates`, which finds what a model has not been told about its tool calls.

A conversation's requests are listed in its ledger, an append-only list in the log. Say entries 4 to 9 come after the
old bookmark. The scan adds what the model must hear about their calls to `updates`. If the call of entry 6 has not
ended, the new bookmark says "continue after 9, and revisit 6". If the model was told of its progress, such as "is being
undone", the bookmark notes that too, so that the next scan does not say it twice.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from epochfence.calls.call_log import CallLog, LedgerRecord
from epochfence.calls.conversation.bookmarks import Bookmark
from epochfence.calls.conversation.logged_calls import ConversationUpdates
from epochfence.calls.conversation.pending_rollbacks import PendingRollbacks
from epochfence.calls.ledgers import CallRequested, ConversationEntry
from epochfence.clients.ledgers import LedgerHead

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
    pending_rollbacks: PendingRollbacks

    def revisit_next_time(self, record: LedgerRecord[Any], *, is_progress_reported: bool = False) -> None:
        """Have the next scan read this entry again."""
        positions = self.new_bookmark.awaiting_outcome if is_progress_reported else self.new_bookmark.unreported
        positions.append(record.number)

    def was_progress_reported(self, record: LedgerRecord[Any]) -> bool:
        return record.number in self.old_bookmark.awaiting_outcome

    def may_still_appear(self, entry_ms: int) -> bool:
        """Whether a call that is not in the log may yet appear. Its ledger entry can arrive first."""
        return self.head.now_ms - entry_ms < _WRITER_PRESUMED_DEAD_AFTER_MS
