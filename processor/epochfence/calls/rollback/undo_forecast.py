"""Predict from the log how each undo of a planned rollback will go, for the preview of `epochfence undo`."""

from collections.abc import Collection
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect, to_call_ref
from epochfence.calls.ledgers.holds import ORIGINAL_CALLER
from epochfence.calls.locks.resource_conflicts import RESOURCE_CHANGED_REASON, ResourceConflicts
from epochfence.calls.rollback.plan_types import LoadedCall, PlanInputs, UndoStep
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Kept, Permit
from epochfence.conventions.endings import has_no_undo
from epochfence.wire.call_names import to_undo_id


class Forecast(Enum):
    WILL_UNDO = auto()
    UNDONE = auto()
    BLOCKED = auto()  # the row's `blocker` says why
    BEING_UNDONE = auto()
    UNDO_FAILING = auto()
    NEEDS_RESOLVE = auto()
    """An aborted call without an undo, which only `epochfence resolve` can close."""
    RESOURCE_CHANGED = auto()  # the undo would overwrite the change of a later call
    NESTED_CALL_BLOCKED = auto()
    BEHIND_NEWER_UNDO = auto()


class PreviewRow(NamedTuple):
    step: UndoStep
    forecast: Forecast
    blocker: Blocker | None = None
    undo_state_at_preview: CallState | None = None  # None if no undo had been requested

    @property
    def is_blocked(self) -> bool:
        """Whether the call's effect will stay, in whole or in part."""
        return self.forecast in (
            Forecast.BLOCKED,
            Forecast.NEEDS_RESOLVE,
            Forecast.RESOURCE_CHANGED,
            Forecast.NESTED_CALL_BLOCKED,
        )

    @property
    def is_held(self) -> bool:
        """Whether the call stays because a parent outside this rollback shares it through a deduplication key."""
        return self.blocker is not None and self.blocker.reason is NotUndoneReason.HELD


class UndoForecaster:
    def __init__(self, call_log: CallLog) -> None:
        self._call_log = call_log
        self._conflicts = ResourceConflicts(call_log)

    async def build_rows(self, steps: list[UndoStep]) -> list[PreviewRow]:
        """Forecast the steps in the order in which they run: newest first, and nested calls before their parent."""
        rows = []
        ids_to_undo = set[str]()
        blocked_parents = set[str | None]()  # a parent's `nested_ledger_id` is its nested calls' `parent_ledger_id`
        is_newer_undo_pending = False
        for step in steps:
            row = await self.build_row(step, ids_to_undo)
            has_blocked_nested_call = step.loaded is not None and step.loaded.nested_ledger_id in blocked_parents
            if has_blocked_nested_call and not row.is_blocked and row.forecast is not Forecast.UNDONE:
                row = row._replace(forecast=Forecast.NESTED_CALL_BLOCKED)
            elif row.forecast is Forecast.WILL_UNDO and is_newer_undo_pending:
                row = row._replace(forecast=Forecast.BEHIND_NEWER_UNDO)
            is_newer_undo_pending |= row.forecast in (Forecast.BEING_UNDONE, Forecast.UNDO_FAILING)
            if not row.is_blocked:
                ids_to_undo.add(step.call_id)
            elif not row.is_held:
                blocked_parents.add(step.parent_ledger_id)
            rows.append(row)
        return rows

    async def build_row(self, step: UndoStep, ids_to_undo: Collection[str]) -> PreviewRow:
        """Forecast one step. `ids_to_undo` are the newer calls that will be undone before it."""
        if step.loaded is None or step.blocker is not None:  # it has expired, or planning has ruled out its undo
            return PreviewRow(step, Forecast.BLOCKED, step.blocker)
        undo = await self.fetch_undo_state(step.loaded)
        if has_no_effect(undo):
            forecast = Forecast.UNDONE
        elif isinstance(undo, Kept):
            return PreviewRow(step, Forecast.BLOCKED, Blocker(NotUndoneReason.KEPT_BY_OPERATOR), undo)
        elif has_no_undo(step.loaded.call):
            forecast = Forecast.NEEDS_RESOLVE if isinstance(undo, Escalated) else Forecast.BLOCKED
            return PreviewRow(step, forecast, Blocker(NotUndoneReason.NO_UNDO), undo)
        elif await self._conflicts.has_undo_conflict(to_call_ref(step.loaded.state), ids_to_undo):
            forecast = Forecast.RESOURCE_CHANGED
        elif isinstance(undo, Escalated):
            forecast = Forecast.UNDO_FAILING
        elif isinstance(undo, Compensating):
            forecast = Forecast.BEING_UNDONE
        else:
            forecast = Forecast.WILL_UNDO
        return PreviewRow(step, forecast, undo_state_at_preview=undo)

    async def fetch_undo_state(self, loaded: LoadedCall) -> CallState | None:
        """Fetch the state of the call's undo, or None if none was requested.

        An aborted call's own state tracks its undo. A successful (`Committed`) call is final, so the log tracks its
        undo as a separate *undo call*. Either way, the state is:

            Compensating          the undo is due or running
            Escalated             it needs an operator
            Kept                  an operator chose to keep the effect
            `has_no_effect`       nothing is left to undo: an undo's state describes the original call's effect
        """
        state: CallState | None = loaded.state
        if not isinstance(state, Committed):  # it may have changed since it was loaded
            state = await self._call_log.fetch_state(loaded.call.call_id)
        if isinstance(state, Committed):
            state = await self._fetch_undo_call(state)
        return None if isinstance(state, Permit | Cancelled) else state  # still in flight, or never opened

    async def _fetch_undo_call(self, success: Committed) -> CallState | None:
        """Ignore an undo call that never opened, or that belongs to an expired call with the same id."""
        undo = await self._call_log.fetch_state(to_undo_id(success.call_id))
        if undo is None or isinstance(undo, Cancelled) or not await self._call_log.is_undo_of(undo, success):
            return None
        return undo


# ---- the lines of `epochfence undo` ----------------------------------------------------------------------------------
# The lines that `epochfence undo` prints: one per call, with the state of its undo and a reason.
#
# A `PreviewRow` has a call's planned undo (`step`) and a prediction of how it will go (`forecast`). For example, the
# forecast BEHIND_NEWER_UNDO is printed as "to undo", because "it waits for the undo of a later call".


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
_RESOLVE_HINT = "It needs a person: `epochfence resolve` with --no-effect or --keep closes it"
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
