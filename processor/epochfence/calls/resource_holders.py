"""Find out which *resources* (named locks) a tool call holds, and which of its parents share them.

The tool `reprice` locks `price/42` and calls `set_price`, which locks it too. `set_price` logs a `ClaimPosition` for
that lock, with `reprice` among its `ancestors`. After `set_price` returns, `reprice` may write the price itself without
locking again. Nothing records that write, so an undo of `set_price` has to assume that it would overwrite one.
"""

from collections.abc import Collection, Mapping
from contextlib import aclosing, suppress

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import CallState, to_call_ref
from epochfence.clients.outcomes import Cancelled, Committed, Compensating, Kept, Running
from epochfence.errors import LogError
from epochfence.protocol.conventions import ledgers
from epochfence.protocol.conventions.ledgers import CallRef, ClaimPosition
from epochfence.protocol.conventions.relations import CLAIMS_LABEL, PARENT_LABEL, RESUMED_FROM_LABEL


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
            if CLAIMS_LABEL in labels:
                names.update(await fetch_claim_positions(call_log, call))
            parent = await call_log.fetch_state(labels[PARENT_LABEL]) if PARENT_LABEL in labels else None
            if parent is None or isinstance(parent, Cancelled):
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
                if not is_running_or_undoing(state) or await _has_undo_started(call_log, parent):
                    break


async def has_parent_effect(call_log: CallLog, position: ClaimPosition, rollback_ids: Collection[str]) -> bool:
    """Whether a parent that shares the lock leaves an effect: an operator kept it, or its success is not undone.

    `rollback_ids` are calls that are about to be undone.
    """
    for parent in position.ancestors:
        state = await call_log.fetch_state(parent.call_id)
        if isinstance(state, Kept):
            return True
        is_outside_rollback = parent.call_id not in rollback_ids
        if isinstance(state, Committed) and is_outside_rollback and not await _has_undo_started(call_log, parent):
            return True
    return False


async def _has_undo_started(call_log: CallLog, call: CallRef) -> bool:
    # An undo begins by closing the log's list (ledger) of the call's nested calls.
    # A call that resumes an earlier one after user input shares that call's list.
    ledger_id = (await call_log.fetch_tool_call(*call)).labels.get(RESUMED_FROM_LABEL, str(call))
    return await call_log.ledger(ledgers.nested_calls(ledger_id)).is_closed()


def is_running_or_undoing(state: CallState | None) -> bool:
    return isinstance(state, Running | Compensating)
