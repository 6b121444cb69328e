"""After a parent call is undone, find out what became of the calls that it shared with other parents.

Two trips that call `buy_visa` with the same deduplication key share one call, which each of them *holds*. Once one trip
is undone, either the other still holds the visa, or the visa has an undo of its own, which may not have succeeded yet.
"""

from collections.abc import Collection

from epochfence.calls.call_log import CallLog
from epochfence.calls.rollback.plan_loader import PlanLoader
from epochfence.calls.rollback.plan_types import LoadedCall, RollbackScope, ScopeKind, UndoStep
from epochfence.calls.rollback.reports import NotUndoneReason, UndoResult
from epochfence.calls.rollback.step_executor import StepExecutor, UndoContext
from epochfence.clients.outcomes import Compensating
from epochfence.protocol.conventions.relations import to_undo_id


def preview_nested_calls(call_log: CallLog, parent: LoadedCall) -> PlanLoader:
    """Return a read-only loader of the calls that `parent` made or reused. It yields one `UndoStep` for each."""
    return PlanLoader(call_log, RollbackScope(ScopeKind.NESTED_CALLS, parent.nested_ledger_id), is_preview=True)


async def wait_for_released_calls(
    context: UndoContext, nested: PlanLoader, excluded_ids: Collection[str] = ()
) -> list[UndoResult]:
    """Report the shared calls that are still held, and retry or await the undos of those that are not."""
    executor = StepExecutor(context, nested)
    results = []
    for step in await nested.load_steps():
        has_expired = step.loaded is None
        if has_expired or step.call_id in excluded_ids:
            continue
        is_held = step.blocker is not None and step.blocker.reason is NotUndoneReason.HELD
        if is_held or await _is_undone_separately(context.call_log, step):
            results.append(await executor.execute(step))
    return [result for result in results if result is not None]


async def _is_undone_separately(call_log: CallLog, step: UndoStep) -> bool:
    """Whether the call has an undo that the parent's result does not cover."""
    undo = await call_log.fetch_state(to_undo_id(step.call_id))
    is_part_of_parent_undo = step.parent_ledger_id is not None  # None if the parent only reused the call
    is_still_running = isinstance(undo, Compensating)
    return undo is not None and (is_still_running or not is_part_of_parent_undo)
