"""Keep an undo from overwriting what a later call has written to the same resource.

Call A sets a price from 10 to 20, and call B then sets it to 30. Undoing A would restore 10 and lose B's write. Each
has appended a *claim* to the ledger (an append-only list in the log) of the resource `price/42`. A claim links to the
previous writer, so following the links from the newest claim finds the later writers. The claim of an undo counts as
a write by the call that it undoes.

A claim also links to the parent calls that had claimed the same resource. Such a parent may have written after A
without a new claim, so A cannot be undone while the parent's effect stays.

A rollback first calls `wait_for_parents`, unless it covers a parent's nested calls. Each undo calls `claim_for_undo`.
"""

import math
from collections.abc import Collection, Mapping
from contextlib import aclosing, suppress
from typing import NamedTuple

from epochfence.calls import ledgers
from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, to_call_ref
from epochfence.calls.ledgers import Claim, ClaimPosition
from epochfence.calls.locks.resources import FreeResource, Resources, get_writer
from epochfence.calls.tools import PersonNeeded
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Kept, Permit
from epochfence.conventions.endings import has_no_undo
from epochfence.conventions.relations import LOCK_COUNT_LABEL, PARENT_LABEL, RESUMED_FROM_LABEL
from epochfence.errors import LogError
from epochfence.wire.call_names import CallRef, to_undo_id

RESOURCE_CHANGED_REASON = "a later call has changed the resource"
PARENT_EFFECT_REASON = "its outer call has the same resource, and the effect of that call stays"


class _LaterEffect(NamedTuple):
    """A change that an undo must not overwrite. `call` is None if the chain of claims is broken."""

    call: CallRef | None


class ResourceConflicts:
    """Predicts conflicts for a planned rollback, and checks again under the lock just before each undo."""

    def __init__(self, call_log: CallLog) -> None:
        self._call_log = call_log

    async def has_undo_conflict(self, call: CallRef, ids_to_undo: Collection[str]) -> bool:
        """Return, without waiting, whether the call's undo would conflict even after undoing `ids_to_undo`."""
        for name, position in (await fetch_claim_positions(self._call_log, call)).items():
            claim = await self._call_log.ledger(ledgers.resource_claims(name)).fetch_newest_entry()
            last_writer = None if claim is None else get_writer(claim)
            # If the newest claim is by a call nested in `call`, no outsider wrote later. Nested calls are undone too.
            is_nested_claim = claim is not None and call in claim.position.ancestors
            if not is_nested_claim and await self._find_later_effect(name, last_writer, call, position, ids_to_undo):
                return True
            if await _has_parent_effect(self._call_log, position, ids_to_undo):
                return True
        return False

    async def claim_for_undo(
        self, resources: Resources, undo: CallRef, call: CallRef, positions: Mapping[str, ClaimPosition], keep_ms: int
    ) -> None:
        """Lock the resources of `call` for its `undo`, once none of them has a later write."""
        names = sorted(positions)
        while True:
            free = [await self._wait_until_undoable(resources, name, undo, call, positions[name]) for name in names]
            for resource in free:
                claim = Claim(undo, positions[resource.name], undoes=call)
                if not await resources.append_claim(resource, claim, keep_ms):
                    break  # another call claimed it first, so check all of them again
            else:
                return

    async def _wait_until_undoable(
        self, resources: Resources, name: str, undo: CallRef, call: CallRef, position: ClaimPosition
    ) -> FreeResource:
        """Wait until the resource is free and has no write later than `call`. Raise PersonNeeded if one remains.

        A later writer's rollback may be under way, so wait once for its undo before handing `call` to an operator.
        """
        exempt_ids = {undo.call_id, call.call_id, *(parent.call_id for parent in position.ancestors)}
        awaited: list[CallRef] = []
        while True:
            resource = await resources.wait_until_free(name, exempt_ids, deadline_s=math.inf)
            if not resource.entry_count:  # even the claim of `call` has expired
                raise PersonNeeded("the log has forgotten the later calls on the resource")
            later_effect = await self._find_later_effect(name, resource.last_writer, call, position, ids_to_undo=())
            if later_effect is None:
                break
            if later_effect.call is None or later_effect.call in awaited:  # still in effect after the wait for its undo
                raise PersonNeeded(RESOURCE_CHANGED_REASON)
            awaited.append(later_effect.call)
            undo_id = to_undo_id(later_effect.call.call_id)
            await self._call_log.wait_for_state(undo_id, lambda state: not _is_running_or_undoing(state))
        if await _has_parent_effect(self._call_log, position, ids_to_undo=()):
            raise PersonNeeded(PARENT_EFFECT_REASON)
        return resource

    async def _find_later_effect(
        self, name: str, writer: CallRef | None, call: CallRef, position: ClaimPosition, ids_to_undo: Collection[str]
    ) -> _LaterEffect | None:
        """Return the newest change that a call after `call` may have made, or None.

        With claims A <- B <- C and `call` A, this checks C (`writer`) and then B. Reaching A's predecessor also ends
        the search, because B links past A if A had no effect at the time. An expired call or a broken link counts
        as a change, since nothing proves otherwise.
        """
        while writer not in (call, position.previous):
            if writer is None:
                return _LaterEffect(call=None)
            # `may_have_effect` is None for an expired call.
            if writer.call_id not in ids_to_undo and await self._call_log.may_have_effect(writer.call_id) is not False:
                return _LaterEffect(writer)
            writer_position = (await fetch_claim_positions(self._call_log, writer)).get(name)
            if writer_position is None:
                return _LaterEffect(call=None)
            writer = writer_position.previous
        return None


async def fetch_claim_positions(call_log: CallLog, call: CallRef) -> Mapping[str, ClaimPosition]:
    """Return the call's claim positions by resource name. Empty if its tool has not started."""
    start = await call_log.ledger(ledgers.tool_start(call)).fetch_newest_entry()
    return {} if start is None else start.claims


async def fetch_own_and_ancestor_resources(call_log: CallLog, call: CallRef) -> set[str]:
    """Return every resource that stays locked while `call` runs. Waiting for one of them could deadlock."""
    names: set[str] = set()
    visited = set()
    with suppress(LogError):  # an archived call holds nothing
        while call not in visited:
            visited.add(call)
            labels = (await call_log.fetch_tool_call(*call)).labels
            if LOCK_COUNT_LABEL in labels:
                names.update(await fetch_claim_positions(call_log, call))
            parent = await call_log.fetch_state(labels[PARENT_LABEL]) if PARENT_LABEL in labels else None
            if parent is None or isinstance(parent, Cancelled):  # cancelled before it opened, so it has no labels
                break
            call = to_call_ref(parent)
    return names


async def wait_for_parents(call_log: CallLog, call: CallRef, exempt_ids: Collection[str]) -> None:
    """Wait for running parents that share a resource with `call`, since its undo could overwrite their writes.

    `exempt_ids` are the parents that requested this rollback or are part of it.
    """
    positions = await fetch_claim_positions(call_log, call)
    for parent in sorted({parent for position in positions.values() for parent in position.ancestors}):
        if parent.call_id in exempt_ids:
            continue
        async with aclosing(call_log.watch_states(parent.call_id)) as states:
            async for state in states:
                if not _is_running_or_undoing(state) or await _has_undo_started(call_log, parent):
                    break


async def _has_parent_effect(call_log: CallLog, position: ClaimPosition, ids_to_undo: Collection[str]) -> bool:
    """Whether a parent that shares the lock leaves an effect: an operator kept it, or its success is not undone."""
    for parent in position.ancestors:
        state = await call_log.fetch_state(parent.call_id)
        if isinstance(state, Kept):
            return True
        if isinstance(state, Committed) and has_no_undo(await call_log.fetch_tool_call(*parent)):
            return True  # even if a rollback planned to abort it, and lost the race with its result
        is_outside_rollback = parent.call_id not in ids_to_undo
        if isinstance(state, Committed) and is_outside_rollback and not await _has_undo_started(call_log, parent):
            return True
    return False


async def _has_undo_started(call_log: CallLog, call: CallRef) -> bool:
    # An undo begins by closing the ledger of the call's nested calls, so that no more can start.
    # A call that resumes an earlier one after user input shares that call's ledger.
    ledger_id = (await call_log.fetch_tool_call(*call)).labels.get(RESUMED_FROM_LABEL, str(call))
    return await call_log.ledger(ledgers.nested_calls(ledger_id)).is_closed()


def _is_running_or_undoing(state: CallState | None) -> bool:
    return isinstance(state, Permit | Compensating)
