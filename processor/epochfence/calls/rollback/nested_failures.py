"""Decide whether a parent call needs an operator after its nested calls were rolled back. No I/O.

If `book_trip` called `book_hotel` and the hotel cannot be cancelled, the trip is not undone either. The steps of a
rollback form a tree: a step's `parent_ledger_id` equals the `nested_ledger_id` of its parent.
"""

from collections.abc import Sequence

from epochfence.calls.rollback.plan_types import UndoStep
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason, UndoResult
from epochfence.calls.tools import PersonNeeded
from epochfence.protocol.conventions.reason_codes import ReasonCode


def is_failure(result: UndoResult) -> bool:
    """Whether a call should have been undone but was not. Still being in use is not a failure."""
    return result.blocker is not None and result.blocker.reason is not NotUndoneReason.HELD


def build_parent_error(nested_ledger_id: str, results: Sequence[tuple[UndoStep, UndoResult]]) -> PersonNeeded | None:
    """Return the error that escalates the parent if one of its direct nested calls was not undone."""
    failures = [(step, result) for step, result in results if is_failure(result) and step.parent_ledger_id is not None]
    direct_failures = [result for step, result in failures if step.parent_ledger_id == nested_ledger_id]
    if not direct_failures:
        return None
    suffix = f", and {len(direct_failures) - 1} more" if len(direct_failures) > 1 else ""
    error = PersonNeeded(f"its inner call {direct_failures[0].to_report_entry()}{suffix}")
    parents = {step.parent_ledger_id for step, _ in failures}
    root_causes = [
        result for step, result in failures if step.loaded is None or step.loaded.nested_ledger_id not in parents
    ]
    if all(result.blocker == Blocker(NotUndoneReason.NO_UNDO) for result in root_causes):
        error.remark = ReasonCode.NESTED_NO_UNDO
    return error
