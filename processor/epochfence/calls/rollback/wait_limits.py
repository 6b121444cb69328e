"""Prevents deadlocks by limiting how long a parent call's undo waits for the undos of its nested calls.

Tools *claim* (lock) named resources, and the calls on one resource are undone newest first. Say `reserve` claims a
seat. Later, `checkout` claims the same seat and reuses the result of `reserve`. Undoing `checkout` then includes
undoing `reserve`, whose undo waits for that of `checkout`. So how long a parent waits depends on the call:

    younger than the parent, as is usual      indefinitely
    older, on other resources                 WAIT_FOR_OLDER_S
    older, on a resource of the parent        not at all

A call can be older if the parent reused it, or made it before pausing for user input and resuming as a new call.
An undo that is not awaited still runs. An undo on other resources may itself be waiting for one that needs the seat.
If neither the parent nor a call around it claims anything, no undo waits for it, and there are no limits.

`steps` is the flattened tree of the calls to undo. Each call lists its nested calls in a *ledger*, and a step points to
the ledger of the call that made it. A call that was only reused points to none:

    call                          nested_ledger_id   parent_ledger_id
    checkout (the parent)         checkout@7
    pay, made by checkout         pay@8              checkout@7
    reserve, reused by checkout   reserve@3          None
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from epochfence.calls.call_log import CallLog
from epochfence.calls.call_states import to_call_ref
from epochfence.calls.ledgers import ClaimPosition
from epochfence.calls.locks.resource_conflicts import fetch_claim_positions, fetch_own_and_ancestor_resources
from epochfence.calls.rollback.plan_types import LoadedCall, UndoStep
from epochfence.conventions.relations import RESUMED_FROM_LABEL
from epochfence.wire.call_names import CallRef

WAIT_FOR_OLDER_S = 5.0
"""Long enough for a healthy undo, so that undos normally stay in order even across different resources."""


class RollbackParent(NamedTuple):
    """The call whose nested calls are being rolled back. It is not among the steps."""

    ref: CallRef
    nested_ledger_id: str
    is_resumed: bool  # it inherited that ledger from a run that paused for user input


async def fetch_wait_limits_s(call_log: CallLog, parent: RollbackParent, steps: Sequence[UndoStep]) -> dict[str, float]:
    """Return timeouts, by call_id, for the undos that could deadlock with `parent`. Most plans need no I/O."""
    older = find_possibly_older_calls(parent, steps)
    if not older:
        return {}
    held_resources = await fetch_own_and_ancestor_resources(call_log, parent.ref)
    if not held_resources:
        return {}
    refs = [to_call_ref(loaded.state) for loaded in older]
    claims_by_call_id = {ref.call_id: await fetch_claim_positions(call_log, ref) for ref in refs}
    return compute_wait_limits_s(parent, steps, held_resources, claims_by_call_id)


def find_possibly_older_calls(parent: RollbackParent, steps: Sequence[UndoStep]) -> list[LoadedCall]:
    """Return the calls that `parent` did not open, plus those with resources that may predate a resumed run."""
    by_ledger_id = _index_by_ledger_id(steps)
    older = []
    for step in steps:
        if step.loaded is None or step.blocker is not None:  # the call has expired, or cannot be undone
            continue
        path = _path_to_root(step, by_ledger_id)
        is_in_reused_subtree = path[-1].parent_ledger_id != parent.nested_ledger_id
        has_resumed_caller = parent.is_resumed or any(map(_is_resumed, path[1:]))
        if is_in_reused_subtree or (has_resumed_caller and step.loaded.locks_resources):
            older.append(step.loaded)
    return older


def compute_wait_limits_s(
    parent: RollbackParent,
    steps: Sequence[UndoStep],
    held_resources: Collection[str],
    claims_by_call_id: Mapping[str, Mapping[str, ClaimPosition]],
) -> dict[str, float]:
    """Return the wait timeouts by call_id. Steps without one are awaited indefinitely.

    `held_resources` belong to `parent` and the calls around it. `claims_by_call_id` covers the possibly older calls.
    """
    by_ledger_id = _index_by_ledger_id(steps)
    limits_s: dict[str, float] = {}
    for step in steps:
        claims = claims_by_call_id.get(step.call_id)
        # `ancestors` are the enclosing calls that already held the resource. If `parent` is one, the call is younger.
        if claims is None or any(parent.ref in position.ancestors for position in claims.values()):
            continue
        is_blocked = any(name in held_resources for name in claims)  # so its undo waits for the parent's
        limit_s = 0 if is_blocked else WAIT_FOR_OLDER_S
        for path_step in _path_to_root(step, by_ledger_id):
            call_id = path_step.call_id
            limits_s[call_id] = min(limit_s, limits_s.get(call_id, limit_s))
    return limits_s


def _index_by_ledger_id(steps: Sequence[UndoStep]) -> dict[str | None, UndoStep]:
    return {step.loaded.nested_ledger_id: step for step in steps if step.loaded is not None}


def _is_resumed(step: UndoStep) -> bool:
    return step.loaded is not None and RESUMED_FROM_LABEL in step.loaded.call.labels


def _path_to_root(step: UndoStep, by_ledger_id: Mapping[str | None, UndoStep]) -> list[UndoStep]:
    """Return the step, its caller's step, and so on upwards. All their undos wait for the first."""
    path = [step]
    # The links come from ids stored in the log, and nothing there rules out a cycle.
    while (caller := by_ledger_id.get(path[-1].parent_ledger_id)) is not None and caller not in path:
        path.append(caller)
    return path
