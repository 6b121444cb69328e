"""The lines that `epochfence undo` prints: one per call, with the state of its undo and a reason.

A `PreviewRow` has a call's planned undo (`step`) and a prediction of how it will go (`forecast`). For example, the
forecast BEHIND_NEWER_UNDO is printed as "to undo", because "it waits for the undo of a later call".
"""

from enum import StrEnum
from typing import NamedTuple

from epochfence.calls.locks.resource_conflicts import RESOURCE_CHANGED_REASON
from epochfence.calls.rollback.plan_types import PlanInputs
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.calls.rollback.undo_forecast import Forecast, PreviewRow
from epochfence.protocol.conventions.holds import ORIGINAL_CALLER


class UndoProgress(StrEnum):
    TO_UNDO = "to undo"
    UNDONE = "undone"
    BEING_UNDONE = "being undone"
    WAITING = "waits"
    ESCALATED = "needs a person"
    CANNOT_UNDO = "cannot be undone"


TO_UNDO = UndoProgress.TO_UNDO
UNDONE = UndoProgress.UNDONE
CANNOT_UNDO = UndoProgress.CANNOT_UNDO
ESCALATED = UndoProgress.ESCALATED
UNFINISHED = (UndoProgress.WAITING, UndoProgress.BEING_UNDONE, UndoProgress.ESCALATED)
"""States in which an undo has been requested and still blocks the undos of older calls."""

# Texts for `UndoStatusLine.reason`.
NO_PROCESS = "no process has begun the undo. It is on record for the next agent or proxy that starts"
LEFT_OUT = "the rollback has left it out. Its agent may lack the tool. Try `epochfence undo` with its call_id"
NO_TOOL = "no running agent has its tool. The undo is on record for the next one that has"
UNDO_NOT_SUCCEEDED = "its undo has not succeeded"
_RESOLVE_HINT = "It needs a person: `epochfence resolve` with --done or --keep closes it"
_PARTIAL_UNDO_HINT = "The rest is undone, and then it needs a person"


class UndoStatusLine(NamedTuple):
    """One line of the command's output. The field names are also its JSON keys."""

    call_id: str
    tool: str
    arguments: bytes | None
    state: str
    reason: str = ""


_STATUS_BY_FORECAST = {
    Forecast.WILL_UNDO: (TO_UNDO, ""),
    Forecast.UNDONE: (UNDONE, ""),
    Forecast.BEING_UNDONE: (TO_UNDO, "it is being undone already"),
    Forecast.UNDO_FAILING: (TO_UNDO, f"it needs a person: {UNDO_NOT_SUCCEEDED}"),
    Forecast.NEEDS_RESOLVE: (CANNOT_UNDO, f"no undo. {_RESOLVE_HINT}"),
    Forecast.RESOURCE_CHANGED: (CANNOT_UNDO, RESOURCE_CHANGED_REASON),
    Forecast.NESTED_CALL_BLOCKED: (CANNOT_UNDO, f"an inner call stays. {_PARTIAL_UNDO_HINT}"),
    Forecast.BEHIND_NEWER_UNDO: (TO_UNDO, "it waits for the undo of a later call"),
}


def build_line(row: PreviewRow, progress: UndoProgress, reason: str) -> UndoStatusLine:
    step = row.step
    arguments = None if step.loaded is None else step.loaded.call.arguments  # an expired call cannot be loaded
    return UndoStatusLine(step.call_id, step.tool, arguments, progress, reason)


def describe_forecast(row: PreviewRow) -> UndoStatusLine:
    progress, reason = _STATUS_BY_FORECAST.get(row.forecast, (CANNOT_UNDO, str(row.blocker)))
    if row.is_held:  # a parent outside this rollback still needs the call
        reason += ". It is undone with its last holder. `epochfence undo` with its call_id undoes it at once"
    return build_line(row, progress, reason)


def describe_single_call(selected: PreviewRow, rows: list[PreviewRow], inputs: PlanInputs) -> list[UndoStatusLine]:
    """Describe the undo of one call. Of its nested calls in `rows`, only the shared ones get their own lines."""
    lines = [_build_single_call_line(selected, rows, inputs)]
    for row in rows:
        was_made_by_another_parent = not row.step.is_part_of_parent_undo
        is_shared = row.is_held or was_made_by_another_parent
        if row is not selected and is_shared:
            lines.append(describe_forecast(row))
    return lines


def _build_single_call_line(selected: PreviewRow, rows: list[PreviewRow], inputs: PlanInputs) -> UndoStatusLine:
    """Build the selected call's line, warning if a nested call will stay or if others still need the call."""
    if selected.forecast is Forecast.NESTED_CALL_BLOCKED:
        nested = next(describe_forecast(row) for row in rows if row.is_blocked and not row.is_held)
        reason = f"its inner call {nested.call_id} stays: {nested.reason}. {_PARTIAL_UNDO_HINT}"
        return build_line(selected, CANNOT_UNDO, reason)
    holds = inputs.holds.get(selected.step.call_id)
    other_holders = () if holds is None else holds.holders - {ORIGINAL_CALLER}
    if selected.forecast is Forecast.WILL_UNDO and other_holders:
        held = Blocker(NotUndoneReason.HELD, min(holder.call_id for holder in other_holders))
        return build_line(selected, TO_UNDO, f"{held}. This undo does not take back that call or transaction")
    return describe_forecast(selected)


def describe_if_no_wait_needed(row: PreviewRow) -> UndoStatusLine | None:
    """Return the line for a submitted undo if the forecast already tells its result."""
    if row.forecast is Forecast.RESOURCE_CHANGED:
        hint = "The request is on record. It succeeds if that call is undone first, and else needs a person"
        return build_line(row, CANNOT_UNDO, f"{RESOURCE_CHANGED_REASON}. {hint}")
    if row.forecast in (Forecast.UNDONE, Forecast.BLOCKED, Forecast.NEEDS_RESOLVE):
        return describe_forecast(row)
    return None


def describe_behind_newer_undo(row: PreviewRow, newer_undo_progress: UndoProgress) -> UndoStatusLine:
    reason = NO_PROCESS if newer_undo_progress is UndoProgress.WAITING else "a later call is first"
    return build_line(row, UndoProgress.WAITING, reason)
