"""Keeps 0.3.0 replicas, which do not support `in_doubt="finish"`, from undoing such a call.

The barrier is an undo lease that never expires. Version 0.3.0 waits for it, while later versions ignore it.
"""

from epochfence.calls.call_log import KEEP_WHILE_UNDONE_MS, CallLog, LedgerRecord
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, UndoLeaseEntry
from epochfence.protocol.conventions.tries import BARS_OLDER_REPLICAS

_UPGRADE_MS = 7 * 24 * 3_600_000
"""How long after its last call a legacy replica may still be running or be restarted."""


async def bar_older_replicas(calls: CallLog, call: CallRef) -> bool:
    """Write the barrier. Return False if an undo has already started, in which case the call must not be finished."""
    turns = calls.ledger(ledgers.undos(call))
    head = await turns.append(BARS_OLDER_REPLICAS, expect=0, keep_ms=KEEP_WHILE_UNDONE_MS)
    return _begins_with_the_bar(await turns.read_records(head))


async def has_barred_older_replicas(calls: CallLog, call: CallRef) -> bool:
    turns = calls.ledger(ledgers.undos(call))
    return _begins_with_the_bar(await turns.read_records(await turns.fetch_head()))


def _begins_with_the_bar(turns: list[LedgerRecord[UndoLeaseEntry]]) -> bool:
    return bool(turns) and turns[0].entry == BARS_OLDER_REPLICAS


class RecentOlderReplicas:
    """Tracks tools that use `in_doubt="finish"` here but that another replica recently called without it."""

    def __init__(self) -> None:
        self._newest_call_ms: dict[str, int] = {}

    def note_call(self, tool: str, opened_ms: int) -> None:
        self._newest_call_ms[tool] = max(self._newest_call_ms.get(tool, 0), opened_ms)

    def may_run(self, tool: str, now_ms: int) -> bool:
        """Whether a legacy replica with this tool may still be running."""
        opened_ms = self._newest_call_ms.get(tool)
        return opened_ms is not None and now_ms < opened_ms + _UPGRADE_MS
