"""Predict from the log how each undo of a planned rollback will go, for the preview of `epochfence undo`."""

from collections.abc import Collection
from enum import Enum, auto
from typing import NamedTuple

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, has_no_effect, to_call_ref
from epochfence.calls.locks.resource_conflicts import ResourceConflicts
from epochfence.calls.rollback.plan_types import LoadedCall, UndoStep
from epochfence.calls.rollback.reports import Blocker, NotUndoneReason
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Escalated, Kept, Permit
from epochfence.protocol.conventions.failed_undos import has_no_undo
from epochfence.protocol.conventions.relations import to_undo_id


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
