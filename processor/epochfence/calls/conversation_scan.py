"""The state of one search for what a model has not been told about its tool calls.

A conversation's requests are listed in its ledger, an append-only list in the log. A scan reads it from a bookmark, and
leaves a new one. If it reads entries 4 to 9 and the call of entry 6 is still running, the new bookmark says "continue
after 9, and revisit 6".
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from epochfence.calls.bookmarks import Bookmark
from epochfence.calls.call_log import CallLog
from epochfence.calls.conversations import ConversationUpdates
from epochfence.calls.rollback.holding import record_reuse
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.json_mapping import Fields
from epochfence.protocol.conventions.ledgers import CallRequested, ConversationEntry, InterimReported, OutcomeReported
from epochfence.protocol.conventions.relations import CONVERSATION_LABEL, KEY_LABEL
from epochfence.protocol.conventions.request_metadata import RequestView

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

    def revisit_next_time(self, record: LedgerRecord[Any], *, is_progress_reported: bool = False) -> None:
        """Have the next scan read this entry again. Progress, such as "is being undone", must not be reported twice."""
        positions = self.new_bookmark.awaiting_outcome if is_progress_reported else self.new_bookmark.unreported
        positions.append(record.number)

    def was_progress_reported(self, record: LedgerRecord[Any]) -> bool:
        return record.number in self.old_bookmark.awaiting_outcome

    def may_still_appear(self, entry_ms: int) -> bool:
        """Whether a call that is not in the log may yet appear. Its ledger entry can arrive first."""
        return self.head.now_ms - entry_ms < _WRITER_PRESUMED_DEAD_AFTER_MS

    async def subscribe_and_check_rollback_elsewhere(self, success: Committed) -> bool:
        """Return whether another conversation is rolling the call back. If it does so later, this ledger gets an entry.

        Conversations that use the same deduplication key share one call, and the one that opened it may roll it back.
        """
        labels = (await self.call_log.fetch_tool_call(success.call_id, success.incarnation)).labels
        is_shared = KEY_LABEL in labels and labels.get(CONVERSATION_LABEL) != ledgers.fit_into_label(self.conversation)
        if not is_shared:
            return False
        reuse = await record_reuse(self.call_log, success, self.conversation, parent=None)
        return reuse.is_withheld  # a result is withheld once its rollback starts


def find_results_delivered_on_repeat(entries: list[ConversationEntry], is_missing: IsMissing) -> set[str]:
    """Return the calls whose final outcome is in the history as a tool result.

    A model that was told "in progress" may repeat its request and get the result, so it needs no follow-up. But if the
    repeat was nested deeper, inside another tool, only that tool got the result, and the model is still waiting.
    """
    min_depth_by_id: dict[str, float] = {}
    for interim in entries:
        if isinstance(interim, InterimReported):
            depth = _get_nesting_depth(interim.metadata)
            min_depth_by_id[interim.call_id] = min(depth, min_depth_by_id.get(interim.call_id, math.inf))
    delivered_ids = set()
    for entry in entries:
        # Without metadata, a later turn reported the outcome. With it, a repeated request received it.
        if not isinstance(entry, OutcomeReported) or entry.metadata is None or is_missing(entry.to_request_dict()):
            continue
        if _get_nesting_depth(entry.metadata) <= min_depth_by_id.get(entry.call_id, math.inf):
            delivered_ids.add(entry.call_id)
    return delivered_ids


def _get_nesting_depth(metadata: Fields) -> float:
    """Return how deep inside fenced tools a request was made. Without metadata, it counts as the deepest."""
    return float(RequestView(metadata).tool_depth) if metadata else math.inf
