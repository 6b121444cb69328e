"""Keep what a rollback needs from expiring, since a failing undo can stall it for days.

`renew` runs before the first undo, and then periodically. The lifetime of a finished call cannot be extended, so it
saves a *pointer* to each: the log position of its result. Everything else is in *ledgers*, append-only lists in the
log, which each renewal keeps for at least 30 more days:

    nested_calls                 the calls that a parent call made
    holds.ledger                 the references (*holds*) to a call that several callers share
    holds.last_released_ledger   the shared calls that this rollback must undo, having released their last hold
    tool_start, resource_claims  the resources that a call locked, and the calls that locked a resource
    `mark_undo_opened`           a marker that keeps a call from being undone twice

A log that keeps calls until they are archived (not `expires_by_time`) needs none of this, because archiving stops at
unfinished work.
"""

import asyncio
from typing import Any

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import has_no_effect, to_call_ref
from epochfence.calls.rollback.batches import run_in_batches
from epochfence.calls.rollback.plan_types import LoadedCall, MissingCall, PlanInputs, RollbackScope
from epochfence.calls.rollback.pointers import PointerStore, has_undo_call, mark_undo_opened, to_outcome_pointer
from epochfence.calls.typed_ledger import TypedLedger
from epochfence.clients.cluster_retries import retry
from epochfence.clients.ledgers import LedgerHead
from epochfence.clients.outcomes import Committed, Failed
from epochfence.protocol.conventions import holds, ledgers
from epochfence.protocol.conventions.ledgers import NOTHING_TO_UNDO, UNDO_KEEP_MS, CallRef


class PlanRetention:
    def __init__(self, call_log: CallLog, scope: RollbackScope, pointers: PointerStore) -> None:
        self._call_log = call_log
        self._plan_id = scope.plan_id
        self._pointers = pointers
        self._ids_without_undo = {listed.call_id for listed in scope.selected if not listed.may_have_undo_call}
        """Calls known to have no undo when planning began. This saves the first renewal one query each."""

    async def renew_periodically(self, inputs: PlanInputs) -> None:
        """Renew until cancelled, often enough to save a pointer to each newly completed call before it expires."""
        while self._call_log.info.expires_by_time:
            lifetime_s = min(self._call_log.info.guaranteed_retention_ms, UNDO_KEEP_MS) / 1000
            await asyncio.sleep(max(lifetime_s / 2, 1.0))
            await retry(lambda: self.renew(inputs))

    async def renew(self, inputs: PlanInputs) -> None:
        """Save pointers to the calls that the plan has read (`inputs`), and extend the ledgers that it needs."""
        if not self._call_log.info.expires_by_time:
            return
        loaded_calls = [loaded for loaded in inputs.calls.values() if isinstance(loaded, LoadedCall)]
        await run_in_batches(loaded_calls, self._retain_call)
        parent_ledger_ids = [nested_ledger_id for nested_ledger_id, nested in inputs.nested_calls.items() if nested]
        await run_in_batches(parent_ledger_ids, self._retain_nested_ledger)
        if any(call_holds.last_release is not None for call_holds in inputs.holds.values()):
            await _extend_lifetime(self._call_log.ledger(holds.last_released_ledger(self._plan_id)))
        await run_in_batches(
            self._pointers.calls_with_expired_undo, lambda success: mark_undo_opened(self._call_log, success)
        )
        for call_id, loaded in inputs.calls.items():
            if loaded is MissingCall.NO_EFFECT:
                self._pointers.by_call_id.setdefault(call_id, NOTHING_TO_UNDO)
        await self._pointers.save()
        self._ids_without_undo.clear()

    async def _retain_call(self, loaded: LoadedCall) -> None:
        """Add the call's pointer if it has ended, and extend the ledgers that its undo will read."""
        ref = to_call_ref(loaded.state)
        state = loaded.state if isinstance(loaded.state, Committed) else await self._call_log.fetch_state(ref.call_id)
        if isinstance(state, Committed):
            await self._mark_legacy_undo(ref)
        has_ended = isinstance(state, Committed | Failed) or has_no_effect(state)
        if state is not None and has_ended and (pointer := to_outcome_pointer(state)) is not None:
            self._pointers.by_call_id[ref.call_id] = pointer
        if loaded.has_deduplication_key:  # callers with the same key share the call, so it has holds
            await _extend_lifetime(self._call_log.ledger(holds.ledger(ref)))
        if loaded.locks_resources:  # their names were recorded, as `claims`, when the tool started
            start_ledger = self._call_log.ledger(ledgers.tool_start(ref))
            start = await start_ledger.read_newest_record(await _extend_lifetime(start_ledger))
            for name in () if start is None else start.entry.claims:
                await _extend_lifetime(self._call_log.ledger(ledgers.resource_claims(name)))

    async def _retain_nested_ledger(self, nested_ledger_id: str) -> None:
        await _extend_lifetime(self._call_log.ledger(ledgers.nested_calls(nested_ledger_id)))

    async def _mark_legacy_undo(self, success: CallRef) -> None:
        """Set the marker if the call has an undo, because version 0.3.0 starts undos without setting it."""
        if success.call_id not in self._ids_without_undo and await has_undo_call(self._call_log, success.call_id):
            await mark_undo_opened(self._call_log, success)


async def _extend_lifetime(ledger: TypedLedger[Any]) -> LedgerHead | None:
    return await ledger.fetch_head(keep_ms=UNDO_KEEP_MS)
