"""Model-check that two calls in one partition never affect each other.

Each event must produce the same decision and record with or without the other call present, and must leave the other
call's record untouched. The combined state space is then the product of the single-call spaces, where a pair's depth is
the sum of its two depths. A final state count confirms this.
"""

import time
from dataclasses import dataclass, replace

from epochfence.protocol.admission import Parameters
from epochfence.protocol.events import Event
from epochfence.protocol.partition import Partition
from epochfence.protocol.records import CallRecord
from epochfence.simulation.explorer import UNBOUNDED, Explorer, SearchState
from epochfence.simulation.explorer_fold import decide_and_commit
from epochfence.simulation.world import ExplorationSettings

OTHER_CALL_ID = "8"

StatePair = tuple[SearchState, SearchState]


@dataclass(frozen=True, slots=True)
class IndependenceResult:
    states: int
    expected: int
    """The state count predicted from the single-call exploration, up to `depth`."""
    depth: int
    complete: bool
    """Whether the state space was exhausted."""
    seconds: float
    broken: str | None  # the first violation, if any


def explore_two_calls(
    settings: ExplorationSettings, max_steps: int | None = None, max_states: int = UNBOUNDED
) -> IndependenceResult:
    """Explore all interleavings of two calls breadth-first. `max_states` is checked only between levels."""
    started_at = time.monotonic()
    explorer = Explorer(settings)
    levels = explorer.run().states_per_depth
    checker = _IndependenceCheck(explorer)
    frontier = [(explorer.initial_state, explorer.initial_state)]
    seen = set(frontier)
    depth = 0
    violation = None
    while frontier and violation is None and depth != max_steps and len(seen) < max_states:
        frontier, violation = _expand_frontier(frontier, seen, explorer, checker)
        depth += bool(frontier)
    expected_states = sum(a * b for i, a in enumerate(levels) for j, b in enumerate(levels) if i + j <= depth)
    if violation is None and len(seen) != expected_states:
        violation = f"the states of two calls are {len(seen)}, and the pairs of the states of one are {expected_states}"
    return IndependenceResult(len(seen), expected_states, depth, not frontier, time.monotonic() - started_at, violation)


def _expand_frontier(
    frontier: list[StatePair], seen: set[StatePair], explorer: Explorer, checker: "_IndependenceCheck"
) -> tuple[list[StatePair], str | None]:
    """Return the unseen pairs one step from `frontier`, and the first violation."""
    next_frontier: list[StatePair] = []
    for left, right in frontier:
        left_id, right_id = left[0], right[0]  # the record ids
        violation = checker.find_violation(left_id, right_id) or checker.find_violation(right_id, left_id)
        if violation is not None:
            return next_frontier, violation
        pairs = [(after, right) for after in explorer.successors(left)]
        pairs += [(left, after) for after in explorer.successors(right)]
        for pair in pairs:
            if pair not in seen:
                seen.add(pair)
                next_frontier.append(pair)
    return next_frontier, None


class _IndependenceCheck:
    """Compares deciding a call alone with deciding it next to another, memoized per pair of record ids."""

    def __init__(self, explorer: Explorer) -> None:
        self._explorer = explorer
        self._cache: dict[tuple[int, int], str | None] = {}

    def find_violation(self, record_id: int, other_id: int) -> str | None:
        if (record_id, other_id) not in self._cache:
            self._cache[record_id, other_id] = self._check_all_events(record_id, other_id)
        return self._cache[record_id, other_id]

    def _check_all_events(self, record_id: int, other_id: int) -> str | None:
        target, other = self._explorer.get_record(record_id), self._explorer.get_record(other_id)
        for event in self._explorer.iter_tried_events(record_id):
            violation = self._check_event(event, target, other)
            if violation is not None:
                return violation
        return None

    def _check_event(self, event: Event, target: CallRecord | None, other_record: CallRecord | None) -> str | None:
        alone = Partition(Parameters())
        together = Partition(Parameters())
        neighbour = None if other_record is None else replace(other_record, call_id=OTHER_CALL_ID)
        alone.load([] if target is None else [target])
        together.load([record for record in (target, neighbour) if record is not None])
        decisions_differ = decide_and_commit(alone, event) != decide_and_commit(together, event)
        call_id = self._explorer.call.call_id
        if decisions_differ or alone.calls.get(call_id) != together.calls.get(call_id):
            return f"{type(event).__name__} of call {call_id} is decided otherwise beside another call"
        if together.calls.get(OTHER_CALL_ID) is not neighbour:
            return f"{type(event).__name__} of call {call_id} changed call {OTHER_CALL_ID}"
        return None
