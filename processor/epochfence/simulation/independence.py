"""Checks that two calls in one partition do not influence each other, in any order of their events.

The production partition decides the events of both. After each event its call must have the same state and decision as
without the other call, and the record of the other call must be the same object. Then every combination of the states
of one call is possible, and its distance from the start is the sum of both. The number of states proves that in the
end.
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
    """The result for two calls."""

    states: int
    """The number of states of both calls together."""
    expected: int
    """The expected number: all pairs of the states of one call, up to the depth of the search."""
    depth: int
    complete: bool
    """Whether only the limits of the settings ended the search."""
    seconds: float
    broken: str | None


def explore_two(
    settings: ExplorationSettings, max_steps: int | None = None, max_states: int = NO_BOUND
) -> Independence:
    """Explore every order of the events of two calls, each within the limits of `settings`.

    It stops after the first depth with `max_states` or more.
    """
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
    """The new pairs one step further, and the first broken property."""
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
    """Checks the steps of one call in a partition with the other one, once for each pair of records."""

    def __init__(self, explorer: Explorer) -> None:
        self._explorer = explorer
        self._call = explorer.call
        self._known: dict[tuple[int, int], str | None] = {}

    def pair(self, mine: int, other: int) -> str | None:
        """The fault of any event on `mine` while the other call has the state `other`, or None."""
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
