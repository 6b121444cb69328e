"""Finds out from the log which calls a rollback has to undo.

That cannot be read in one go. To roll back `book_trip`, one must read that call, then its list of nested calls, then
the `book_flight` listed there, which may have nested calls too. The rules are in `plan.build_plan`, which does no I/O.
So whoever executes or previews a rollback calls `PlanLoader.load_steps`, which loops:

1. `build_plan` plans as far as `inputs` allow, and lists the reads and writes that it still needs.
2. `_perform_io` does those and adds their results to `inputs`.

The writes keep the plan valid. For example, the trip's list is closed, so that no nested call can start after it was
read. Such append-only lists in the log are called *ledgers*. A preview only simulates the writes.

The log expires a finished call after `retention_ms`, possibly before a slow rollback reaches it. The record with its
result can still be read by position, so `PlanRetention` keeps these positions, called *pointers*.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from epochfence.calls.call_log import CallLog, CallState, OpenedState, has_no_effect, require_known, to_call_ref
from epochfence.calls.identity import build_run_id
from epochfence.calls.rollback import holding, plan
from epochfence.calls.rollback.holding import HoldsLedger, HoldsUpdate
from epochfence.calls.rollback.plan import CallListing, LoadedCall, MissingCall, PendingIO, RollbackScope, UndoStep
from epochfence.calls.rollback.retention import PlanRetention, run_in_batches
from epochfence.clients.outcomes import Cancelled, Committed, Failed
from epochfence.errors import LogError
from epochfence.protocol.conventions import holds, ledgers
from epochfence.protocol.conventions.ledgers import OPEN_CALL_KEEP_MS, UNDO_KEEP_MS
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason
from epochfence.protocol.conventions.relations import KEY_LABEL, KEY_RUN_LABEL, LINEAGE_LABEL, PARENT_LABEL
from epochfence.protocol.events import ToolCall

_MUST_BE_READ: Final = None


class PlanLoader:
    """Loads the plan for one rollback request. After a ClusterError, call `load_steps` again to resume."""

    def __init__(
        self, call_log: CallLog, scope: RollbackScope, *, is_preview: bool, local_call_ids: Sequence[str] = ()
    ) -> None:
        self._call_log = call_log
        self._is_preview = is_preview
        self._legacy_nested_ids = local_call_ids
        self._holds_ledgers: dict[str, HoldsLedger] = {}
        self.scope = scope
        self.inputs = plan.PlanInputs()
        self.retention = PlanRetention(call_log, scope)

    @property
    def _plan_id(self) -> str:
        """Identifies the plan across restarts: the id of the rollback, or of the parent's ledger. May be empty."""
        return self.scope.group

    async def load_steps(self) -> list[UndoStep]:
        """Return the final steps of the plan, newest call first."""
        await self.retention.load()
        while True:
            steps, pending = plan.build_plan(self.scope, self.inputs)
            if not pending:
                return steps
            await self._perform_io(pending)

    async def _perform_io(self, pending: PendingIO) -> None:
        await run_in_batches(pending.calls.values(), self._load_call)
        await run_in_batches(pending.ledgers_to_close, self._close_nested_ledger)
        await run_in_batches(pending.ledgers_to_read.keys() - pending.ledgers_to_close.keys(), self._read_is_closed)
        await run_in_batches(pending.releases.items(), self._release_holds)
        if pending.needs_last_released:
            await self._read_last_released()
        if pending.override_call_id is not None:
            # A call that is rolled back by its id is undone even if others still share it.
            await self._update_holds(pending.override_call_id, holding.override_holds)

    # ---- calls -------------------------------------------------------------------------------------------------------

    async def _load_call(self, listed: CallListing) -> None:
        loaded = await self.read_call(listed)
        if isinstance(loaded, LoadedCall):
            await self._load_resuming_run(loaded)
        elif self._plan_id:  # this plan may have undone it before a crash: see `_read_last_released`
            self.inputs.last_released = _MUST_BE_READ
        self.inputs.calls[listed.call_id] = loaded

    async def _load_resuming_run(self, loaded: LoadedCall) -> None:
        """If this call was suspended and resumed, or itself resumes another, record the run that took over.

        A tool that asks for user input is suspended, and later continues as a new run with its own call_id. That run
        inherits the ledger of nested calls, whose id is the `lineage`. The plan must know this, or it would undo those
        calls with the suspended run although the new one relies on them.
        """
        run: LoadedCall | MissingCall = loaded
        while isinstance(run, LoadedCall) and run.is_suspended and KEY_LABEL in run.call.labels:
            run = await self._read_next_run(run)
        if isinstance(run, LoadedCall) and not run.is_suspended and LINEAGE_LABEL in run.call.labels:
            self.inputs.resumed_by[run.lineage] = run

    async def _read_next_run(self, suspended: LoadedCall) -> LoadedCall | MissingCall:
        """Read the next run with the same key, which may belong to another conversation."""
        first_id, run_number = suspended.call.labels[KEY_LABEL], int(suspended.call.labels[KEY_RUN_LABEL]) + 1
        while _failed_before_start(await self._call_log.fetch_state(build_run_id(first_id, run_number))):
            run_number += 1
        return await self.read_call(CallListing(build_run_id(first_id, run_number)))

    async def read_call(self, listed: CallListing) -> LoadedCall | MissingCall:
        """Read a call, or return why it will not be undone."""
        state = await self.retention.fetch_state(listed.call_id)
        if state is None and self._call_log.is_within_retention(listed.at_ms):
            # The call was listed too recently to have expired, so the event that opens it has not arrived yet. Cancel
            # it, or it could start after the rollback. If it wins that race, `cancel` returns its state.
            if self._is_preview:
                return MissingCall.NO_EFFECT
            state = require_known(await self._call_log.planner.cancel(listed.call_id))
        if state is None:
            return MissingCall.EXPIRED
        if isinstance(state, MissingCall):
            return state
        # A suspended run has no effect of its own, but its nested calls may have.
        if isinstance(state, Cancelled) or (has_no_effect(state) and not _is_suspended(state)):
            return MissingCall.NO_EFFECT
        return await self._read_if_safe_to_undo(state)

    async def _read_if_safe_to_undo(self, state: OpenedState) -> LoadedCall | MissingCall:
        try:
            call = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
        except LogError:  # archiving or topic retention has deleted the event
            return MissingCall.EXPIRED
        loaded = LoadedCall(state, call)
        if isinstance(state, Committed) and await self._may_have_expired_history(loaded):
            return MissingCall.EXPIRED
        return loaded

    async def _may_have_expired_history(self, success: LoadedCall) -> bool:
        """Return whether the log may have lost the record that a call was already undone, or is still shared.

        Both records are kept at least as long as the call, so only a call read after its retention is at risk.
        """
        if self._call_log.is_within_retention(success.call.occurred_at_ms):
            return False
        if success.call.call_id in self.retention.pointers:
            # An undo leaves a marker that lasts as long as any pointer, and `retention.fetch_state` has checked it.
            return await self._may_have_expired_holds(success)
        # A partition expires calls only when it processes an event, so the first read may have returned a call that
        # was due to expire. `fetch_with_undo` reads it again if it finds no undo.
        current_state, _ = await self._call_log.fetch_with_undo(success.state)
        return current_state is None

    def _add_pointer(self, call_id: str, pointer: int) -> None:
        """Save the pointer of a call that is unread or appeared to have expired, and make the plan read it again."""
        if call_id not in self.retention.pointers and self.inputs.calls.get(call_id) in (None, MissingCall.EXPIRED):
            self.retention.add_pointer(call_id, pointer)
            self.inputs.calls.pop(call_id, None)

    # ---- nested calls ------------------------------------------------------------------------------------------------

    async def _read_is_closed(self, ledger_id: str) -> None:
        self.inputs.is_closed[ledger_id] = await self._call_log.ledger(ledgers.nested_calls(ledger_id)).is_closed()

    async def _close_nested_ledger(self, ledger_id: str) -> None:
        """Close a parent's ledger to new nested calls, and load the existing ones. A preview does not close it."""
        ledger = self._call_log.ledger(ledgers.nested_calls(ledger_id))
        head = await (ledger.fetch_head() if self._is_preview else ledger.close(keep_ms=UNDO_KEEP_MS))
        listed_by_id = self._legacy_list_nested_calls(ledger_id) if head is None else {}
        for record in await ledger.read_records(head):
            nested = record.entry
            was_opened_by_parent = partial(_has_parent, nested.parent_id)
            listed = CallListing(nested.call_id, nested.tool, record.at_ms, was_opened_by_parent, record.number)
            listed_by_id.setdefault(nested.call_id, listed)
            if nested.result_seq is not None:
                self._add_pointer(nested.call_id, nested.result_seq)
        self.inputs.nested_calls[ledger_id] = list(listed_by_id.values())
        self.inputs.is_closed[ledger_id] = True

    # ---- shared calls ------------------------------------------------------------------------------------------------
    # If two trips call `buy_visa` with the same business key, they share one call. Each has a *hold* on it, as in
    # reference counting. Rolling back a trip releases its hold, and whoever releases the last one undoes the call.

    async def _release_holds(self, released: tuple[str, list[holds.Holder]]) -> None:
        call_id, holders = released
        updates = [partial(holds.build_release, holder=holder, group=self._plan_id) for holder in holders]
        await self._update_holds(call_id, *updates)

    async def _read_last_released(self) -> None:
        """Load the calls whose last hold this plan has released, including before a crash.

        The plan must still undo them. But if the trip is already undone, nothing else leads the plan to its visa.
        """
        ledger = self._call_log.ledger(holds.last_released_ledger(self._plan_id))
        listed = []
        for record in await ledger.read_records(await ledger.fetch_head()):
            released = record.entry
            listed.append(CallListing(released.call_id, released.tool))
            if released.result_seq is not None:
                self._add_pointer(released.call_id, released.result_seq)
        self.inputs.last_released = listed

    async def _update_holds(self, call_id: str, *updates: HoldsUpdate) -> None:
        if call_id not in self._holds_ledgers:
            loaded = self.inputs.calls[call_id]
            assert isinstance(loaded, LoadedCall), "only a known call has holds"
            self._holds_ledgers[call_id] = HoldsLedger(self._call_log, loaded, is_preview=self._is_preview)
        self.inputs.holds[call_id] = await self._holds_ledgers[call_id].update(*updates)

    async def _may_have_expired_holds(self, success: LoadedCall) -> bool:
        """The holds are kept at least OPEN_CALL_KEEP_MS beyond the retention, but a pointer can outlast them."""
        are_holds_kept = self._call_log.is_within_retention(success.call.occurred_at_ms + OPEN_CALL_KEEP_MS)
        if not success.is_keyed or are_holds_kept:
            return False
        head = await self._call_log.ledger(holds.ledger(to_call_ref(success.state))).fetch_head()
        if head is None:  # a log without ledgers (see below) never had holds
            return False
        # A missing ledger is ambiguous: either there never were any holds, or they have expired.
        ledger_exists = head.incarnation is not None
        return not ledger_exists

    # ---- logs without ledgers ----------------------------------------------------------------------------------------
    # During an upgrade, the processor may be held at an older rules version. Ledger requests then return None.

    def _legacy_list_nested_calls(self, ledger_id: str) -> dict[str, CallListing]:
        """Return the nested calls that this process has seen. It knows only those of the parent being undone."""
        if ledger_id != self._plan_id:
            return {}
        numbered_ids = enumerate(self._legacy_nested_ids, 1)
        return {call_id: CallListing(call_id, entry_number=number) for number, call_id in numbered_ids}


def _is_suspended(state: CallState) -> bool:
    return isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.INPUT_REQUIRED


def _failed_before_start(state: CallState | None) -> bool:
    return isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.NOT_STARTED


def _has_parent(parent_id: str, call: ToolCall) -> bool:
    return call.labels.get(PARENT_LABEL) == parent_id
