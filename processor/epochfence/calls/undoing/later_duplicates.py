"""Keep a repeated undo from removing the effect of a later, identical call.

"Book seat 12" times out and is undone. A new call books seat 12 again. Then the first call's result arrives late, and
triggers another undo, which would cancel the new booking. An operator has to decide instead.
"""

from epochfence.calls.open_calls import compute_target
from epochfence.calls.tools import PersonNeeded, Tool
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.protocol.conventions import ledgers


async def require_no_later_duplicate(guard: UndoGuard, tool: Tool, since_ms: int) -> None:
    """Raise PersonNeeded if a call since `since_ms` may have an effect on the same backend object as the undo."""
    dispatch, recovery = guard.dispatch, guard.recovery
    call_log = recovery.call_log
    object_key = compute_target(tool, dispatch.arguments)  # identifies "seat 12"
    if object_key is None:
        return
    await recovery.wait_until_current()
    later_ids = await recovery.find_duplicates_since(guard.require_live_call(), object_key, since_ms)
    # Add the calls that registered themselves in the object's ledger, an append-only list in the log.
    duplicate_ledger = call_log.ledger(ledgers.equal_calls(*object_key))
    async for record in duplicate_ledger.iter_newest_first(await duplicate_ledger.fetch_head()):
        if record.at_ms < since_ms or record.entry.call_id == dispatch.call_id:
            break
        later_ids.append(record.entry.call_id)
    guard.require_live_call()  # stop if the undo became obsolete during the reads
    for later_id in later_ids:
        if await call_log.may_have_effect(later_id) is not False:  # None: the call has expired
            raise PersonNeeded(f"an equal call was made since ({later_id}), and the undo could remove its effect")
