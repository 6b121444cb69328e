"""Performs the I/O for rollback planning.

`build_plan` is pure and lists what it still needs: calls to read, ledgers to close and holds to release. `PlanLoader`
does those and plans again until nothing is pending. A preview runs the same loop but simulates the writes in memory.

Example: to roll back `book_trip`, the loader reads that call, closes its ledger of nested calls (an append-only list in
the log, named by the parent's *lineage*), and reads the `book_flight` listed there. If that call is shared through a
key, it releases the trip's *hold* (reference) on it. If it has expired, a *pointer* locates its outcome in the log.
"""

from collections.abc import Sequence
from functools import partial

from epochfence.calls.call_log import CallLog, CallState, has_no_effect, require_known, to_call_ref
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


class PlanLoader:
    """Loads the plan for one rollback request. After a ClusterError, call `load_steps` again to resume.

    `local_call_ids` are the nested calls seen by this process, used if the log does not support ledgers.
    """

    def __init__(
        self, call_log: CallLog, scope: RollbackScope, *, is_preview: bool, local_call_ids: Sequence[str] = ()
    ) -> None:
        self._call_log = call_log
        self._is_preview = is_preview
        self._local_call_ids = local_call_ids
        self._holds_ledgers: dict[str, HoldsLedger] = {}
        self.scope = scope
        self.inputs = plan.PlanInputs()
        self.retention = PlanRetention(call_log, scope)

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
            await self._update_holds(pending.override_call_id, holding.override_holds)

    async def _load_call(self, listed: CallListing) -> None:
        """Add a call to the inputs. If it was suspended to ask for user input, also find the run that resumed it."""
        loaded = await self.read_call(listed)
        if isinstance(loaded, LoadedCall):
            run: LoadedCall | MissingCall = loaded
            while isinstance(run, LoadedCall) and run.is_suspended and KEY_LABEL in run.call.labels:
                run = await self._read_next_run(run)
            if isinstance(run, LoadedCall) and not run.is_suspended and LINEAGE_LABEL in run.call.labels:
                self.inputs.resumed_by[run.lineage] = run
        elif self.scope.group:  # the id of the rollback, or the lineage of the parent being undone
            # An earlier execution of this plan may have undone this call and released its holds, so reread that list.
            self.inputs.last_released = None
        self.inputs.calls[listed.call_id] = loaded

    async def _read_next_run(self, suspended: LoadedCall) -> LoadedCall | MissingCall:
        """Read the next run with the same key, which may belong to another conversation."""
        first_id, run_number = suspended.call.labels[KEY_LABEL], int(suspended.call.labels[KEY_RUN_LABEL]) + 1
        while _failed_before_start(await self._call_log.fetch_state(build_run_id(first_id, run_number))):
            run_number += 1
        return await self.read_call(CallListing(build_run_id(first_id, run_number)))

    async def read_call(self, listed: CallListing) -> LoadedCall | MissingCall:
        """Read a call's current state. If its ToolCall may still be in flight, cancel it so that it cannot start."""
        state = await self.retention.fetch_state(listed.call_id)
        if state is None and self._call_log.is_within_retention(listed.at_ms):  # too recent to have expired
            if self._is_preview:
                return MissingCall.NO_EFFECT
            state = require_known(await self._call_log.planner.cancel(listed.call_id))
        if state is None or isinstance(state, MissingCall):
            return state or MissingCall.EXPIRED
        if isinstance(state, Cancelled) or (has_no_effect(state) and not _is_suspended(state)):
            return MissingCall.NO_EFFECT
        try:
            call = await self._call_log.fetch_tool_call(state.call_id, state.incarnation)
        except LogError:  # archiving or topic retention has deleted the event
            return MissingCall.EXPIRED
        loaded = LoadedCall(state, call)
        if isinstance(state, Committed) and await self._may_have_expired_history(loaded):
            return MissingCall.EXPIRED
        return loaded

    async def _may_have_expired_history(self, success: LoadedCall) -> bool:
        """Whether an old successful call may have had an undo or holds that have since expired.

        If the call has a pointer, the marker for its undo outlives that pointer, so only the holds can be lost.
        """
        at_ms = success.call.occurred_at_ms
        if self._call_log.is_within_retention(at_ms):
            return False
        if success.call.call_id not in self.retention.pointers:
            # An undo is younger than its call, so it cannot have expired while the call is still retained.
            current_state, _ = await self._call_log.fetch_with_undo(success.state)
            return current_state is None
        are_holds_kept = self._call_log.is_within_retention(at_ms + OPEN_CALL_KEEP_MS)
        if not success.is_keyed or are_holds_kept:
            return False
        head = await self._call_log.ledger(holds.ledger(to_call_ref(success.state))).fetch_head()
        if head is None:  # this log has no ledgers
            return False
        # A missing ledger is ambiguous: either there never were any holds, or they have expired.
        return head.incarnation is None

    async def _read_is_closed(self, lineage: str) -> None:
        self.inputs.is_closed[lineage] = await self._call_log.ledger(ledgers.nested_calls(lineage)).is_closed()

    async def _close_nested_ledger(self, lineage: str) -> None:
        """Close a parent's ledger to new nested calls, and load the existing ones. A preview does not close it."""
        ledger = self._call_log.ledger(ledgers.nested_calls(lineage))
        head = await (ledger.fetch_head() if self._is_preview else ledger.close(keep_ms=UNDO_KEEP_MS))
        listed_by_id: dict[str, CallListing] = {}
        if head is None and lineage == self.scope.group:  # this log has no ledgers
            for number, call_id in enumerate(self._local_call_ids, 1):
                listed_by_id[call_id] = CallListing(call_id, entry_number=number)
        for record in await ledger.read_records(head):
            nested = record.entry
            is_owned = partial(_has_parent, nested.parent_id)
            listed = CallListing(nested.call_id, nested.tool, record.at_ms, is_owned, record.number)
            listed_by_id.setdefault(nested.call_id, listed)
            if nested.result_seq is not None:
                self._add_pointer(nested.call_id, nested.result_seq)
        self.inputs.nested_calls[lineage] = list(listed_by_id.values())
        self.inputs.is_closed[lineage] = True

    def _add_pointer(self, call_id: str, pointer: int) -> None:
        """Save the pointer of a call that is unread or appeared to have expired, and make the plan read it again."""
        if call_id not in self.retention.pointers and self.inputs.calls.get(call_id) in (None, MissingCall.EXPIRED):
            self.retention.add_pointer(call_id, pointer)
            self.inputs.calls.pop(call_id, None)

    async def _release_holds(self, released: tuple[str, list[holds.Holder]]) -> None:
        call_id, holders = released
        updates = [partial(holds.build_release, holder=holder, group=self.scope.group) for holder in holders]
        await self._update_holds(call_id, *updates)

    async def _read_last_released(self) -> None:
        """Load the calls whose last hold this plan has released, including in earlier executions."""
        ledger = self._call_log.ledger(holds.last_released_ledger(self.scope.group))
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


def _is_suspended(state: CallState) -> bool:
    return isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.INPUT_REQUIRED


def _failed_before_start(state: CallState | None) -> bool:
    return isinstance(state, Failed) and parse_no_effect_reason(state.payload).kind is NoEffectKind.NOT_STARTED


def _has_parent(parent_id: str, call: ToolCall) -> bool:
    return call.labels.get(PARENT_LABEL) == parent_id
