"""Keeps a replica of 0.3.0, which does not know finishing, from undoing a finishing call."""

from epochfence.calls.call_log import KEEP_WHILE_UNDONE_MS, CallLog, Numbered
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, UndoLeaseEntry
from epochfence.protocol.conventions.tries import BARS_OLDER_REPLICAS

_UPGRADE_MS = 7 * 24 * 3_600_000
"""The time after its last call in which an older replica may still run, or come back."""


async def bar_older_replicas(calls: CallLog, call: CallRef) -> bool:
    """Keep version 0.3.0 from undoing the call. Returns False if it has begun. Then the call must not be finished."""
    turns = calls.ledger(ledgers.undos(call))
    head = await turns.append(BARS_OLDER_REPLICAS, expect=0, keep_ms=KEEP_WHILE_UNDONE_MS)
    return _begins_with_the_bar(await turns.entries(head))


async def has_barred_older_replicas(calls: CallLog, call: CallRef) -> bool:
    """Whether `bar_older_replicas` has succeeded for the call."""
    turns = calls.ledger(ledgers.undos(call))
    return _begins_with_the_bar(await turns.entries(await turns.head()))


def _begins_with_the_bar(turns: list[Numbered[UndoLeaseEntry]]) -> bool:
    return bool(turns) and turns[0].entry == BARS_OLDER_REPLICAS


class RecentOlderReplicas:
    """The tools that finish here, but that another replica has lately called without finishing."""

    def __init__(self) -> None:
        self._newest_call_ms: dict[str, int] = {}

    def note_call(self, tool: str, opened_ms: int) -> None:
        """Record such a call."""
        self._newest_call_ms[tool] = max(self._newest_call_ms.get(tool, 0), opened_ms)

    def may_run(self, tool: str, now_ms: int) -> bool:
        """Whether such a replica of this tool may still run."""
        opened_ms = self._newest_call_ms.get(tool)
        return opened_ms is not None and now_ms < opened_ms + _UPGRADE_MS
