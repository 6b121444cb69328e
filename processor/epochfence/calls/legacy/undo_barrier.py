"""Keeps 0.3.0 replicas, which do not support `in_doubt="finish"`, from undoing such a call.

The barrier is an undo lease that never expires. Version 0.3.0 waits for it, while later versions ignore it.
"""

from epochfence.calls.call_log import CallLog
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.typed_ledger import LedgerRecord
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import LEGACY_UNDO_BARRIER
from epochfence.protocol.conventions.ledgers import UNDO_KEEP_MS, CallRef, UndoLeaseEntry

_UPGRADE_WINDOW_MS = 7 * 24 * 3_600_000
"""How long after its last call a legacy replica may still be running or be restarted."""


async def set_undo_barrier(call_log: CallLog, call_ref: CallRef) -> bool:
    """Write the barrier. Return False if an undo has already started, in which case the call must not be finished."""
    lease_ledger = call_log.ledger(ledgers.undo_leases(call_ref))
    head = await lease_ledger.append(LEGACY_UNDO_BARRIER, expect=0, keep_ms=UNDO_KEEP_MS)
    return _starts_with_barrier(await lease_ledger.read_records(head))


async def has_undo_barrier(call_log: CallLog, call_ref: CallRef) -> bool:
    return _starts_with_barrier(await call_log.ledger(ledgers.undo_leases(call_ref)).fetch_records())


def _starts_with_barrier(leases: list[LedgerRecord[UndoLeaseEntry]]) -> bool:
    return bool(leases) and leases[0].entry == LEGACY_UNDO_BARRIER


class LegacyReplicaActivity:
    """Tracks tools that use `in_doubt="finish"` here but that another replica recently called without it."""

    def __init__(self) -> None:
        self._last_call_ms_by_tool: dict[str, int] = {}

    def record_call(self, tool: str, opened_ms: int) -> None:
        self._last_call_ms_by_tool[tool] = max(self._last_call_ms_by_tool.get(tool, 0), opened_ms)

    def may_be_running(self, tool: str, now_ms: int) -> bool:
        """Whether a legacy replica with this tool may still be running."""
        opened_ms = self._last_call_ms_by_tool.get(tool)
        return opened_ms is not None and now_ms < opened_ms + _UPGRADE_WINDOW_MS


async def try_block_undo_by_old_replicas(
    call_log: CallLog, old_replicas: LegacyReplicaActivity, execution: ToolExecution
) -> bool:
    """Write the barrier before the tool starts, if needed. Return False if an undo has already started.

    If no legacy replica seems to be running, the write is left to `AttemptLedger` and `liveness.py`, which make it only
    for a call that remains without a result.
    """
    tool = execution.tool
    if not tool.finishes or not old_replicas.may_be_running(tool.name, call_log.now_ms()):
        return True
    return await set_undo_barrier(call_log, execution.ref)
