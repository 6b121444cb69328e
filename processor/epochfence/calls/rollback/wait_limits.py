"""Prevents deadlocks by limiting how long a parent call's undo waits for the undos of its nested calls.

An undo waits for later calls that claimed its resources (named locks), and for the steps of its rollback plan. Both are
normally younger than the call, so the waits cannot form a cycle. But a plan can also include older calls: a shared call
that this parent was the last to use, or a call made before the parent paused for user input and resumed.

Example: `reserve` claims a seat. Later, `checkout` claims the same seat and reuses the result of `reserve`. The undo of
`reserve` waits for that of `checkout`, which therefore must not wait for it in turn.

So **a call that holds resources, or is nested in one that does, waits indefinitely only for younger calls.** The other
undos are still stored, newest first, and `Resources` orders them per resource. Any other call can wait for all its
steps, because nothing waits for it to free a resource.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from epochfence.calls.rollback.plan import KnownCall, UndoStep
from epochfence.protocol.conventions.ledgers import CallRef, ClaimPosition
from epochfence.protocol.conventions.relations import CLAIMS, LINEAGE

WAIT_FOR_OLDER_S = 5.0
"""Long enough for a healthy undo, so that undos normally stay in order even across different resources."""


class OuterCall(NamedTuple):
    """The call whose nested calls are being rolled back.

    `lineage` is the id of its nested-call ledger. `is_resumed` means that it inherited that ledger from a run that
    paused for user input.
    """

    ref: CallRef
    lineage: str
    is_continued: bool


def possibly_older(outer: OuterCall, steps: Sequence[UndoStep]) -> list[KnownCall]:
    """Return the calls that `parent` did not open, plus those with resources that may predate a resumed run."""
    by_lineage = _by_lineage(steps)
    older = []
    for step in steps:
        if step.found is None or step.obstacle is not None:
            continue
        path = _path_outwards(step, by_lineage)
        is_inside = path[-1].within == outer.lineage
        follows_question = outer.is_continued or any(map(_is_continued, path[1:]))
        if not is_inside or (follows_question and CLAIMS in step.found.call.labels):
            older.append(step.found)
    return older


def wait_limits_s(
    outer: OuterCall,
    steps: Sequence[UndoStep],
    held: Collection[str],
    older: Mapping[str, Mapping[str, ClaimPosition]],
) -> dict[str, float]:
    """Return the wait timeouts by call_id. Steps without one are awaited indefinitely.

    `held_resources` belong to `parent` and its ancestors. `claims_by_call_id` covers the possibly older calls.
    """
    by_lineage = _by_lineage(steps)
    limits_s: dict[str, float] = {}
    for step in steps:
        claims = older.get(step.listed.call_id)
        # A call that claimed a resource underneath the parent's own claim is younger after all.
        if claims is None or any(outer.ref in position.under for position in claims.values()):
            continue
        is_blocked = any(name in held for name in claims)
        limit_s = 0 if is_blocked else WAIT_FOR_OLDER_S
        for waiting in _path_outwards(step, by_lineage):
            call_id = waiting.listed.call_id
            limits_s[call_id] = min(limit_s, limits_s.get(call_id, limit_s))
    return limits_s


def _by_lineage(steps: Sequence[UndoStep]) -> dict[str | None, UndoStep]:
    return {step.found.lineage: step for step in steps if step.found is not None}


def _is_continued(step: UndoStep) -> bool:
    return step.found is not None and LINEAGE in step.found.call.labels


def _path_outwards(step: UndoStep, by_lineage: Mapping[str | None, UndoStep]) -> list[UndoStep]:
    """Return the step followed by the steps of its ancestors, whose undos wait for it."""
    path = [step]
    # Parent labels can form a cycle.
    while (outer := by_lineage.get(path[-1].within)) is not None and outer not in path:
        path.append(outer)
    return path
