"""How long the undo of an outer call waits for each step of its plan. This pure rule keeps undos from deadlocking.

An undo waits for two kinds of calls: the later claimants of its resources, and the steps of its plan. Later claimants
and a call's own inner calls are younger than it, so these waits form no cycle. But a plan can have older calls too: a
shared call that goes with this last holder, or an inner call of a run that has asked a question.

So **a call that has resources, or is inside one that has, waits without a limit only for younger calls.** It makes the
other undos durable, newest first, and `Resources` keeps them in order on each resource. Any other call may wait for all
its steps, because no wait for a resource leads to it.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from epochfence.calls.rollback.plan import KnownCall, UndoStep
from epochfence.protocol.conventions.ledgers import CallRef, ClaimPosition
from epochfence.protocol.conventions.relations import CLAIMS, LINEAGE

WAIT_FOR_OLDER_S = 5.0
"""Enough for a healthy undo, so that the order of undos also holds between different resources."""


class OuterCall(NamedTuple):
    """The call whose inner calls go. `is_continued`: it has taken over the lineage of a run that asked a question."""

    ref: CallRef
    lineage: str
    is_continued: bool


def possibly_older(outer: OuterCall, steps: Sequence[UndoStep]) -> list[KnownCall]:
    """The calls that `outer` has not opened, and those with resources that a run before a question may have opened."""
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
    """The limits by call_id, if a resource is held. A step without one is awaited to its end.

    `held`: the resources of `outer` and of the calls around it. `older`: the claims of the `possibly_older` calls.
    """
    by_lineage = _by_lineage(steps)
    limits_s: dict[str, float] = {}
    for step in steps:
        claims = older.get(step.listed.call_id)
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
    """A step and the steps of its outer calls, whose undos wait for it."""
    path = [step]
    while (outer := by_lineage.get(path[-1].within)) is not None and outer not in path:  # labels may form a circle
        path.append(outer)
    return path
