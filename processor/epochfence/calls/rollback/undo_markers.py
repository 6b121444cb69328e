"""Keep a successful call from being undone twice after the record of its undo has expired.

The undo of a success is logged as a call of its own, the *undo call*, and expires like any finished call. A stalled
rollback can still find the success later, through a saved log position, and would undo it again. So starting an undo
also sets a long-lived marker. It is stored as an empty ledger (an append-only list), and is set by closing that.
The marker is set only if the log `expires_by_time`.
"""

from epochfence.calls.call_log import CallLog
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import to_undo_id
from epochfence.protocol.events import MAX_TIMEOUT_MS

_CLOCK_SKEW_MS = 24 * 3600 * 1000
_MARKER_LIFETIME_MS = MAX_TIMEOUT_MS + ledgers.OPEN_CALL_KEEP_MS + _CLOCK_SKEW_MS
"""Outlasts the positions that a parent saves of its nested calls: its longest run (30 days), plus their lifetime."""


async def mark_undo_started(call_log: CallLog, success: CallRef) -> None:
    if call_log.info.expires_by_time:
        await call_log.ledger(ledgers.undo_opened(success)).close(keep_ms=_MARKER_LIFETIME_MS)


async def has_undo_call(call_log: CallLog, call_id: str) -> bool:
    return await call_log.fetch_state(to_undo_id(call_id)) is not None


async def has_expired_undo(call_log: CallLog, success: CallRef) -> bool:
    """Whether the call has a marker but no undo call. That undo is complete, since only finished calls expire."""
    if await has_undo_call(call_log, success.call_id):
        return False
    if not await call_log.ledger(ledgers.undo_opened(success)).is_closed():
        return False
    # Check again: the undo call may have been opened between the two queries.
    return not await has_undo_call(call_log, success.call_id)
