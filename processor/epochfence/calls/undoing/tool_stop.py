"""Keep a tool from running again after its undo.

`book` times out while its process is stalled, and another replica cancels the booking. If the first process then woke
up and started or retried `book`, the seat would stay booked. So before the undo, both are forbidden in the shared log.
"""

from epochfence.calls.attempts.attempt_ledger import AttemptLedger, initial_attempts
from epochfence.calls.call_log import CallLog
from epochfence.calls.finishing.opened_call import OpenedCall
from epochfence.calls.finishing.reconciler import Reconciler
from epochfence.calls.tools import Effect, PersonNeeded, Tool
from epochfence.calls.undoing.guard import UndoGuard
from epochfence.calls.undoing.nested_undo import get_nested_list_id
from epochfence.calls.undoing.undo_target import UndoTarget
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.attempts import AttemptOutcome, Attempts
from epochfence.protocol.conventions.ledgers import UNDO_KEEP_MS, StartEntry


async def stop_retries(guard: UndoGuard, tool: Tool, target: UndoTarget, effect: Effect) -> Attempts | None:
    """Return the target's attempts once no further one can start, or None for a tool that is never retried.

    With forward recovery, the retries run their course first. If they produce a result, the booking is kept, and this
    abandons the undo by raising NoAnswer.
    """
    if target.uses_forward_recovery:
        return await _wait_for_forward_recovery(guard, tool, target, effect)
    if not tool.idempotent:
        return None
    ledger = AttemptLedger(guard.call_log, target.ref, Attempts(), uses_forward_recovery=False)
    return await ledger.set_outcome(AttemptOutcome.UNKNOWN)  # no retry can start once there is an outcome


async def _wait_for_forward_recovery(guard: UndoGuard, tool: Tool, target: UndoTarget, effect: Effect) -> Attempts:
    aborted_call = guard.get_call_or_raise_if_obsolete()
    initial = initial_attempts(target.estimate_opened_ms(aborted_call), aborted_call.timeout_ms)
    ledger = AttemptLedger(guard.call_log, target.ref, initial)
    if target.has_succeeded:
        return (await ledger.read()).attempts  # a rollback wants the effect removed, so there is nothing to recover
    call = OpenedCall(guard.call_log, tool, target.ref, ledger, target.locks_resources)
    return await Reconciler(guard, call, get_nested_list_id(target)).reconcile(effect)


async def forbid_start(call_log: CallLog, tool: Tool, target: UndoTarget) -> StartEntry | None:
    """Keep a tool that locks resources from starting. If it already has, return its locks and the saved old state.

    Such a tool must first append these to a ledger (a list in the log), which fails once the ledger is closed.
    """
    ledger = call_log.ledger(ledgers.tool_start(target.ref))
    start = await ledger.read_newest_record(await ledger.close(keep_ms=UNDO_KEEP_MS))
    if start is not None:
        return start.entry
    has_result = target.effect.answer is not None  # so it did start, and the entry is lost
    if has_result or target.may_have_expired(call_log, extra_retention_ms=tool.quiet_ms):
        raise PersonNeeded("the log has forgotten the state before the call")
    return None
