"""Coordinate a rollback with parent calls that have locked the same resources as the calls to undo.

A tool can lock (*claim*) named resources, such as "seat/12A", and can call other tools, whose parent it then is. Each
`UndoStep` is one call of the rollback.
"""

from collections.abc import Collection, Sequence

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.resource_conflicts import (
    fetch_claim_positions,
    fetch_own_and_ancestor_resources,
    wait_for_parents,
)
from epochfence.calls.rollback.batches import run_in_batches
from epochfence.calls.rollback.plan_types import UndoStep, select_calls_to_undo
from epochfence.calls.rollback.wait_limits import RollbackParent, compute_wait_limits_s, find_possibly_older_calls
from epochfence.protocol.conventions.relations import PARENT_LABEL


async def wait_for_running_parents(
    call_log: CallLog, steps: Sequence[UndoStep], requester_ids: Collection[str]
) -> None:
    """Wait for the running parents of the calls to undo, if they locked the same resource.

    The undo of a nested call could otherwise overwrite its parent's writes. Parents that requested this rollback
    (`requester_ids`) or are themselves being undone are exempt.
    """
    to_undo = select_calls_to_undo(steps)
    exempt_ids = {*requester_ids, *(loaded.call.call_id for loaded in to_undo)}
    nested = [loaded for loaded in to_undo if PARENT_LABEL in loaded.call.labels]
    if any(loaded.call.labels[PARENT_LABEL] not in exempt_ids for loaded in nested):
        with_resources = [to_call_ref(loaded.state) for loaded in nested if loaded.locks_resources]
        await run_in_batches(with_resources, lambda ref: wait_for_parents(call_log, ref, exempt_ids))


async def fetch_wait_limits_s(call_log: CallLog, parent: RollbackParent, steps: Sequence[UndoStep]) -> dict[str, float]:
    """Return timeouts, by call_id, for the undos that could deadlock with `parent`. Most plans need no I/O.

    An undo waits for later calls that locked the same resource. If the plan includes a call older than `parent`,
    such as one whose result it reused, that undo may wait for `parent`, which must not wait forever in turn.
    """
    older = find_possibly_older_calls(parent, steps)
    if not older:
        return {}
    locked_resources = await fetch_own_and_ancestor_resources(call_log, parent.ref)
    if not locked_resources:
        return {}
    refs = [to_call_ref(loaded.state) for loaded in older]
    claims = {ref.call_id: await fetch_claim_positions(call_log, ref) for ref in refs}
    return compute_wait_limits_s(parent, steps, locked_resources, claims)
