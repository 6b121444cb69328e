"""Report what became of a parent's shared calls after the parent was undone.

Two `book_trip` calls that each call `buy_visa` with the same deduplication key share one visa, and both *hold* it.
Undoing a trip can succeed whatever happens to the visa, so the visa gets its own entry in the report:

- If the other trip still holds it, it stays, and the entry says so.
- Otherwise its undo has been started, and the entry has the result of that undo.

The calls are found by previewing the rollback of the parent's nested calls, which yields one `UndoStep` per call.
"""

from collections.abc import Collection

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.rollback.plan_holds import find_retained_shared_calls
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import LoadedCall, RollbackScope, ScopeKind, UndoStep
from epochfence.calls.rollback.reports import NotUndoneReason, UndoResult
from epochfence.calls.rollback.step_executor import StepExecutor, UndoContext
from epochfence.calls.rollback.wait_limits import RollbackParent, fetch_wait_limits_s
from epochfence.clients.outcomes import Compensating
from epochfence.protocol.conventions.relations import to_undo_id


async def wait_for_shared_undos(context: UndoContext, parent: LoadedCall) -> list[UndoResult]:
    return await _wait_and_report(context, _preview_nested_calls(context.call_log, parent))


async def wait_for_shared_undos_of_transaction(context: UndoContext, transaction: LoadedCall) -> list[UndoResult]:
    """Like `wait_for_shared_undos`, for a parent that is a `with` block, possibly inside a running tool."""
    preview = _preview_nested_calls(context.call_log, transaction)
    parent = RollbackParent(to_call_ref(transaction.state), transaction.nested_ledger_id, is_resumed=False)
    # An undo has a wait limit if it may need a lock of the enclosing tool. Do not wait for those at all.
    wait_limits_s = await fetch_wait_limits_s(context.call_log, parent, await preview.load_steps())
    results = await _wait_and_report(context, preview, excluded_ids=wait_limits_s.keys())
    # A call that the transaction merely reused has no step if it stays in effect, so it is still missing.
    return results + find_retained_shared_calls(await preview.load_steps(), preview.inputs)


def _preview_nested_calls(call_log: CallLog, parent: LoadedCall) -> PlanLoader:
    return PlanLoader(call_log, RollbackScope(ScopeKind.NESTED_CALLS, parent.nested_ledger_id), is_preview=True)


async def _wait_and_report(
    context: UndoContext, preview: PlanLoader, excluded_ids: Collection[str] = ()
) -> list[UndoResult]:
    executor = StepExecutor(context, preview)
    results = []
    for step in await preview.load_steps():
        if step.loaded is None or step.call_id in excluded_ids:  # None: the call has expired
            continue
        if step.blocker is not None and step.blocker.reason is NotUndoneReason.HELD:
            results.append(UndoResult(step.call_id, step.tool, step.blocker))
        elif await _has_undo_outside_parent_result(context.call_log, step):
            # Executing a step again starts no second undo. It waits for the first, and retries it if that may help.
            result = await executor.execute(step)
            if result is not None:  # None if the call never had an effect
                results.append(result)
    return results


async def _has_undo_outside_parent_result(call_log: CallLog, step: UndoStep) -> bool:
    undo_state = await call_log.fetch_state(to_undo_id(step.call_id))
    is_still_running = isinstance(undo_state, Compensating)
    return undo_state is not None and (is_still_running or not step.is_part_of_parent_undo)
