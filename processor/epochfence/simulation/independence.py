"""Model-check that two calls in one partition never affect each other.

Each event must produce the same decision and record with or without the other call present, and must leave the other
call's record untouched. The combined state space is then the product of the single-call spaces, where a pair's depth is
the sum of its two depths. A final state count confirms this.
"""

import time
from dataclasses import dataclass, replace

from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.protocol.partition import Partition
from epochfence.protocol.records import CallRecord
from epochfence.simulation.explorer import NO_BOUND, Explorer, State
from epochfence.simulation.explorer_fold import decide
from epochfence.simulation.world import ExplorationSettings

OTHER_CALL_ID = "8"


@dataclass(frozen=True, slots=True)
class Independence:
    """The outcome of a two-call exploration. `broken` describes the first violation, if any."""

    states: int
    expected: int
    """The state count predicted from the single-call exploration, up to `depth`."""
    depth: int
    complete: bool
    """Whether the state space was exhausted."""
    seconds: float
    broken: str | None


def explore_two(
    settings: ExplorationSettings, max_steps: int | None = None, max_states: int = NO_BOUND
) -> Independence:
    """Explore all interleavings of two calls breadth-first. `max_states` is checked only between levels."""
    began = time.monotonic()
    one = Explorer(settings)
    levels = one.run().levels
    watched = _IndependenceCheck(one)
    frontier = [(one.start, one.start)]
    seen: set[tuple[State, State]] = set(frontier)
    depth = 0
    broken = None
    while frontier and broken is None and depth != max_steps and len(seen) < max_states:
        frontier, broken = _level(frontier, seen, one, watched)
        depth += bool(frontier)
    pairs = sum(a * b for i, a in enumerate(levels) for j, b in enumerate(levels) if i + j <= depth)
    if broken is None and len(seen) != pairs:
        broken = f"the states of two calls are {len(seen)}, and the pairs of the states of one are {pairs}"
    return Independence(len(seen), pairs, depth, not frontier, time.monotonic() - began, broken)


Pair = tuple[State, State]


def _level(
    frontier: list[Pair], seen: set[Pair], one: Explorer, watched: "_IndependenceCheck"
) -> tuple[list[Pair], str | None]:
    """Return the unseen pairs one step from `frontier`, and the first violation."""
    found: list[Pair] = []
    for left, right in frontier:
        broken = watched.pair(left[0], right[0]) or watched.pair(right[0], left[0])
        if broken is not None:
            return found, broken
        pairs = [(after, right) for after in one.successors(left)]
        pairs += [(left, after) for after in one.successors(right)]
        for pair in pairs:
            if pair not in seen:
                seen.add(pair)
                found.append(pair)
    return found, None


class _IndependenceCheck:
    """Compares deciding a call alone with deciding it next to another, memoized per pair of record ids."""

    def __init__(self, explorer: Explorer) -> None:
        self._explorer = explorer
        self._call = explorer.call
        self._known: dict[tuple[int, int], str | None] = {}

    def pair(self, mine: int, other: int) -> str | None:
        if (mine, other) not in self._known:
            self._known[mine, other] = self._all_events(mine, other)
        return self._known[mine, other]

    def _all_events(self, mine: int, other: int) -> str | None:
        for event in self._explorer.events(mine):
            broken = self._one(event, self._explorer.record(mine), self._explorer.record(other))
            if broken is not None:
                return broken
        return None

    def _one(self, event: Event, mine: CallRecord | None, other: CallRecord | None) -> str | None:
        alone = Partition(Parameters())
        together = Partition(Parameters())
        neighbour = None
        if other is not None:
            neighbour = replace(other, call_id=OTHER_CALL_ID)
        alone.load([record for record in (mine,) if record is not None])
        together.load([record for record in (mine, neighbour) if record is not None])
        decided: list[Decision] = [decide(alone, event), decide(together, event)]
        if decided[0] != decided[1] or alone.calls.get(self._call.call_id) != together.calls.get(self._call.call_id):
            return f"{type(event).__name__} of call {self._call.call_id} is decided otherwise beside another call"
        if together.calls.get(OTHER_CALL_ID) is not neighbour:
            return f"{type(event).__name__} of call {self._call.call_id} changed call {OTHER_CALL_ID}"
        return None
