"""Model-check that two calls in one partition never affect each other.

Each event must produce the same decision and record with or without the other call present, and must leave the other
call's record untouched. The combined state space is then the product of the single-call spaces, where a pair's depth is
the sum of its two depths. A final state count confirms this.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, partial

from epochfence.protocol.admission import Parameters
from epochfence.protocol.partition import Partition
from epochfence.simulation.explorer import UNBOUNDED, Explorer, SearchState
from epochfence.simulation.explorer_fold import decide_and_commit
from epochfence.simulation.world import ExplorationSettings

OTHER_CALL_ID = "8"

StatePair = tuple[SearchState, SearchState]


@dataclass(frozen=True, slots=True)
class IndependenceResult:
    states: int
    expected: int  # the state count predicted from the single-call exploration, up to `depth`
    depth: int
    complete: bool  # whether the state space was exhausted
    seconds: float
    broken: str | None  # the first violation, if any


def explore_two_calls(
    settings: ExplorationSettings, max_steps: int | None = None, max_states: int = UNBOUNDED
) -> IndependenceResult:
    """Explore all interleavings of two calls breadth-first. `max_states` is checked only between levels."""
    started_at = time.monotonic()
    explorer = Explorer(settings)
    levels = explorer.run().states_per_depth
    find_violation = cache(partial(_find_violation, explorer))
    frontier = [(explorer.initial_state, explorer.initial_state)]
    seen = set(frontier)
    depth = 0
    violation = None
    while frontier and violation is None and depth != max_steps and len(seen) < max_states:
        frontier, violation = _expand_frontier(frontier, seen, explorer, find_violation)
        depth += bool(frontier)
    expected_states = sum(a * b for i, a in enumerate(levels) for j, b in enumerate(levels) if i + j <= depth)
    if violation is None and len(seen) != expected_states:
        violation = f"the states of two calls are {len(seen)}, and the pairs of the states of one are {expected_states}"
    return IndependenceResult(len(seen), expected_states, depth, not frontier, time.monotonic() - started_at, violation)


def _expand_frontier(
    frontier: list[StatePair], seen: set[StatePair], explorer: Explorer, find_violation: Callable[..., str | None]
) -> tuple[list[StatePair], str | None]:
    """Return the unseen pairs one step from `frontier`, and the first violation."""
    next_frontier: list[StatePair] = []
    for left, right in frontier:
        left_id, right_id = left[0], right[0]  # the record ids
        violation = find_violation(left_id, right_id) or find_violation(right_id, left_id)
        if violation is not None:
            return next_frontier, violation
        pairs = [(after, right) for after in explorer.successors(left)]
        pairs += [(left, after) for after in explorer.successors(right)]
        for pair in pairs:
            if pair not in seen:
                seen.add(pair)
                next_frontier.append(pair)
    return next_frontier, None


def _find_violation(explorer: Explorer, record_id: int, other_id: int) -> str | None:
    """Decide each event of a call twice, alone and together with another call, and compare the results."""
    call_id = explorer.call.call_id
    target = explorer.get_record(record_id)
    other = explorer.get_record(other_id)
    for event in explorer.iter_tried_events(record_id):
        alone = Partition(Parameters())
        together = Partition(Parameters())
        neighbour = None if other is None else replace(other, call_id=OTHER_CALL_ID)
        alone.load([] if target is None else [target])
        together.load([record for record in (target, neighbour) if record is not None])
        decisions_differ = decide_and_commit(alone, event) != decide_and_commit(together, event)
        if decisions_differ or alone.calls.get(call_id) != together.calls.get(call_id):
            return f"{type(event).__name__} of call {call_id} is decided otherwise beside another call"
        if together.calls.get(OTHER_CALL_ID) is not neighbour:
            return f"{type(event).__name__} of call {call_id} changed call {OTHER_CALL_ID}"
    return None
