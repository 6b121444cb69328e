"""Keep a successful call from being undone twice, even after the record of its undo has expired.

The undo of a success is logged as a separate *undo call*, which expires like any call. A slow rollback can still find
the success after that, through its saved log position, and would undo it again. So opening an undo call also sets a
longer-lived marker. The marker is an empty *ledger* (a named list in the log), which is set by closing it.
"""

from epochfence.calls.call_log import CallLog
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef
from epochfence.protocol.conventions.relations import to_undo_id
from epochfence.protocol.events import MAX_TIMEOUT_MS

_KEEP_UNDO_OPENED_MS = MAX_TIMEOUT_MS + ledgers.OPEN_CALL_KEEP_MS + 24 * 3600 * 1000
"""The longest transaction (30 days), plus the lifetime of the log positions it saves, plus a day for clock skew."""


async def mark_undo_opened(call_log: CallLog, success: CallRef) -> None:
    if call_log.info.expires_by_time:
        await call_log.ledger(ledgers.undo_opened(success)).close(keep_ms=_KEEP_UNDO_OPENED_MS)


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
