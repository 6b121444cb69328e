"""A bounded model checker that runs every interleaving of one call's events through the real state machine.

A state consists of the call's record, the *world* (gateway, tool and compensator; see world.py), and the *replies*
(Result and Compensation events) in flight. A transition delivers a reply, possibly twice; sends an unsolicited event
such as a timeout; or lets a participant act. *Hostile* events come from a sender that ignores the protocol.

For speed, records, worlds and dispatches are interned as integer ids, replies are a bit mask, and transitions are
memoized. The search is breadth-first, so the first counterexample is a shortest one.
"""

import time
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import NamedTuple

from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Action, CommittedBy, Outcome, Status
from epochfence.simulation import explorer_events
from epochfence.simulation.explorer_fold import NO_RECORD, Folding, FoldResult
from epochfence.simulation.world import (
    Executions,
    ExplorationSettings,
    Outside,
    PendingAnswer,
    PendingCompensation,
    moves,
    start,
)

NO_BOUND = 2**62
GHOST_WRITE = "ghost write: a result was committed after a compensation had been sent"

_all_of = attrgetter(*(one.name for one in fields(Dispatch)))

State = tuple[int, int, int]
"""(record id, world id, bit mask of the replies in flight)"""


class CounterexampleStep(NamedTuple):
    """A decided event, or a participant's action (then `event` and `fold_result` are None)."""

    actor: str
    what: str
    event: Event | None
    step: FoldResult | None


@dataclass(frozen=True, slots=True)
class Counterexample:
    """A shortest sequence of steps that violates a property."""

    why: str
    steps: tuple[CounterexampleStep, ...]


@dataclass(slots=True)
class Explored:
    """Search statistics and outcome. `covered_rows` are the rows of the transition table that were exercised."""

    settings: ExplorationSettings
    states: int = 0
    transitions: int = 0
    depth: int = 0
    """The number of steps to the farthest state."""
    levels: list[int] = field(default_factory=lambda: [1])
    complete: bool = False
    """Whether every state within the limits of the settings was explored."""
    folds: int = 0
    records: int = 0
    seconds: float = 0.0
    rows: set[int] = field(default_factory=set)
    counterexample: Counterexample | None = None


class _Edge(NamedTuple):
    """The outcome of deciding one event on a record."""

    record: int
    dispatch: int
    answer: int
    """0 if the event is not a reply in flight."""
    commits_result: bool
    broken: str | None
    hostile: bool


class Explorer:
    """One exploration. `run` may be called once."""

    def __init__(self, settings: ExplorationSettings) -> None:
        self.settings = settings
        self.call = explorer_events.tool_call(settings)
        # A hostile sender can cause a real double compensation, so reporting one is only a violation without it.
        self._folding = Folding(self.call, double_compensation_is_wrong=settings.hostile == 0)
        self._outsides: list[Outside] = []
        self._outside_numbers: dict[Outside, int] = {}
        self._dispatches: list[Dispatch | None] = [None]
        self._dispatch_numbers: dict[object, int] = {}
        self._answers: list[Event] = []
        self._answer_bits: dict[PendingAnswer, int] = {}
        self._steps: dict[tuple[int, int], FoldResult] = {}
        self._delivered: dict[tuple[int, int], list[_Edge]] = {}
        self._asked: dict[int, list[_Edge]] = {}
        self._moved: dict[int, list[tuple[int, int]]] = {}
        self._released: dict[tuple[int, int], int] = {}
        self._spent: dict[tuple[int, bool], int] = {}
        self._contradictions: dict[tuple[int, int], str | None] = {}
        # Both lists are indexed by world id.
        self._at_rest: list[bool] = []
        self._compensating: list[bool] = []
        self.rows: set[int] = set()

    # ---- used by independence.py -------------------------------------------------------------------------------------

    @property
    def start(self) -> State:
        return NO_RECORD, self._outside(start(self.settings)), 0

    def successors(self, state: State) -> Iterator[State]:
        return (after for after, _ in self._successors(state))

    def record(self, number: int) -> CallRecord | None:
        return self._folding.records[number]

    def events(self, record: int) -> Iterator[Event]:
        yield from (event for event, _ in self._said(record))
        yield from (self._answers[answer] for number, answer in self._steps if number == record)

    # ---- search ------------------------------------------------------------------------------------------------------

    def run(self, max_steps: int | None = None, max_states: int = NO_BOUND) -> Explored:
        """Search until the finite state space is exhausted, a property fails, or a limit is reached."""
        began = time.monotonic()
        explored = Explored(self.settings)
        first = self.start
        seen: dict[State, int] = {first: 0}
        parents = array("L", [0])
        frontier = [first]
        while frontier and explored.counterexample is None:
            if explored.depth == max_steps or len(seen) >= max_states:
                break
            frontier = self._level(frontier, seen, parents, explored, max_states)
            if frontier:
                explored.depth += 1
                explored.levels.append(len(frontier))
        explored.complete = not frontier and explored.counterexample is None and len(seen) < max_states
        explored.states = len(seen)
        explored.folds = self._folding.folds
        explored.records = len(self._folding.records)
        explored.rows = self.rows
        explored.seconds = time.monotonic() - began
        return explored

    def _level(
        self, frontier: list[State], seen: dict[State, int], parents: "array[int]", explored: Explored, max_states: int
    ) -> list[State]:
        """Return the unseen states one step from `frontier`. Stop at the first violation and record it."""
        found: list[State] = []
        for state in frontier:
            if len(seen) >= max_states:
                break
            number = seen[state]
            for after, broken in self._successors(state):
                explored.transitions += 1
                if broken is not None:
                    way = self._path_to(seen, parents, number)
                    explored.counterexample = Counterexample(broken, self._steps_on(way, after, broken))
                    return found
                if after in seen:
                    continue
                seen[after] = len(parents)
                parents.append(number)
                found.append(after)
                # No replies are in flight.
                if not after[2]:
                    contradiction = self._contradiction(after[0], after[1])
                    if contradiction is not None:
                        way = self._path_to(seen, parents, seen[after])
                        explored.counterexample = Counterexample(contradiction, self._steps_on(way))
                        return found
        return found

    def _successors(self, state: State) -> Iterator[tuple[State, str | None]]:
        """Yield `(next state, violation or None)` for every possible step."""
        record, outside, answers = state
        if answers:
            # While the duplicate budget lasts, a delivered reply may also stay in flight.
            duplicate = self._spend(outside, False)
            for edge in self._deliver(record, answers):
                broken = GHOST_WRITE if edge.commits_result and self._compensating[outside] else edge.broken
                if edge.dispatch:
                    after = self._release(outside, edge.dispatch)
                    yield (edge.record, after, answers & ~edge.answer), broken
                    if duplicate:
                        yield (edge.record, self._release(duplicate, edge.dispatch), answers), broken
                else:
                    yield (edge.record, outside, answers & ~edge.answer), broken
                    if duplicate:
                        yield (edge.record, duplicate, answers), broken
        for edge in self._ask(record):
            after = outside
            if edge.hostile:
                after = self._spend(outside, True)
                if not after:
                    continue
            if edge.dispatch:
                after = self._release(after, edge.dispatch)
            broken = GHOST_WRITE if edge.commits_result and self._compensating[outside] else edge.broken
            yield (edge.record, after, answers), broken
        for after, bits in self._move(outside):
            yield (record, after, answers | bits), None

    # ---- processor transitions ---------------------------------------------------------------------------------------

    def _deliver(self, record: int, answers: int) -> list[_Edge]:
        edges = self._delivered.get((record, answers))
        if edges is None:
            edges = self._delivered[record, answers] = []
            for number in range(answers.bit_length()):
                if answers >> number & 1:
                    edges.append(self._edge(self._step(record, number), 1 << number))
        return edges

    def _step(self, record: int, answer: int) -> FoldResult:
        step = self._steps.get((record, answer))
        if step is None:
            step = self._steps[record, answer] = self._folding.step(record, self._answers[answer])
            self.rows.add(step.row)
        return step

    def _edge(self, step: FoldResult, answer: int = 0, hostile: bool = False) -> _Edge:
        return _Edge(step.after, self._dispatch(step.dispatch), answer, step.commits_result, step.broken, hostile)

    def _ask(self, record: int) -> list[_Edge]:
        """Try every event that a planner, the watchdog, an operator or a hostile sender could send."""
        edges = self._asked.get(record)
        if edges is None:
            edges = self._asked[record] = []
            for event, hostile in self._said(record):
                step = self._folding.step(record, event)
                self.rows.add(step.row)
                edge = self._edge(step, hostile=hostile)
                # Drop self-loops and duplicate edges.
                changes = step.after != record or edge.dispatch or step.broken is not None
                if changes and edge not in edges:
                    edges.append(edge)
        return edges

    def _said(self, record: int) -> Iterator[tuple[Event, bool]]:
        """Yield `(event, is_hostile)` pairs."""
        stands = self._folding.records[record]
        for event in explorer_events.honest(self.call, stands, self.settings):
            yield event, False
        if self.settings.hostile:
            for event in explorer_events.hostile(self.call, stands):
                yield event, True

    # ---- world transitions and interning -----------------------------------------------------------------------------

    def _outside(self, outside: Outside) -> int:
        number = self._outside_numbers.get(outside)
        if number is None:
            if not self._outsides:
                # Reserve id 0, which `_spend_budget` returns for "exhausted".
                self._outsides.append(outside)
                self._at_rest.append(True)
                self._compensating.append(False)
            number = self._outside_numbers[outside] = len(self._outsides)
            self._outsides.append(outside)
            self._at_rest.append(outside.at_rest)
            self._compensating.append(bool(outside.compensations))
        return number

    def _move(self, outside: int) -> list[tuple[int, int]]:
        """Return `(next world id, mask of new replies)` for each possible participant action."""
        moved = self._moved.get(outside)
        if moved is None:
            moved = self._moved[outside] = []
            for move in moves(self._outsides[outside], self.settings):
                bits = 0
                for answer in move.answers:
                    bits |= self._bit(answer)
                moved.append((self._outside(move.after), bits))
        return moved

    def _bit(self, answer: PendingAnswer) -> int:
        bit = self._answer_bits.get(answer)
        if bit is None:
            bit = self._answer_bits[answer] = 1 << len(self._answers)
            self._answers.append(explorer_events.answer_event(self.call, answer))
        return bit

    def _dispatch(self, dispatch: Dispatch | None) -> int:
        if dispatch is None:
            return 0
        said = _all_of(dispatch)
        number = self._dispatch_numbers.get(said)
        if number is None:
            number = self._dispatch_numbers[said] = len(self._dispatches)
            self._dispatches.append(dispatch)
        return number

    def _release(self, outside: int, dispatch: int) -> int:
        """Hand a dispatch to the gateway or compensator and return the new world id."""
        number = self._released.get((outside, dispatch))
        if number is None:
            released = self._dispatches[dispatch]
            assert released is not None
            number = self._released[outside, dispatch] = self._outside(_read_by(self._outsides[outside], released))
        return number

    def _spend(self, outside: int, hostile: bool) -> int:
        """Spend one hostile event or duplicate delivery. Return the new world id, or 0 if none is left."""
        number = self._spent.get((outside, hostile))
        if number is None:
            has = self._outsides[outside]
            left = has.hostile if hostile else has.duplicates
            less = has._replace(hostile=left - 1) if hostile else has._replace(duplicates=left - 1)
            number = self._spent[outside, hostile] = self._outside(less) if left else 0
        return number

    def _contradiction(self, record: int, outside: int) -> str | None:
        """Once nothing is running, check the outcome against the real effects. Skipped if a sender may lie."""
        if not self._at_rest[outside] or self.settings.hostile:
            return None
        if (record, outside) not in self._contradictions:
            stands = self._folding.records[record]
            effects = self._outsides[outside].effects
            self._contradictions[record, outside] = None if stands is None else _contradiction(stands, effects)
        return self._contradictions[record, outside]

    # ---- counterexamples ----------------------------------------------------------------------------------------

    @staticmethod
    def _path_to(seen: dict[State, int], parents: "array[int]", last: int) -> list[State]:
        states = list(seen)
        way = [last]
        while way[-1]:
            way.append(parents[way[-1]])
        return [states[number] for number in reversed(way)]

    def _steps_on(
        self, way: list[State], beyond: State | None = None, broken: str | None = None
    ) -> tuple[CounterexampleStep, ...]:
        path = way if beyond is None else [*way, beyond]
        last = len(path) - 2
        return tuple(self._happened(path[i], path[i + 1], broken if i == last else None) for i in range(len(path) - 1))

    def _happened(self, before: State, after: State, broken: str | None) -> CounterexampleStep:
        """Find the step between two states by trying all candidates, since the search stores only parents."""
        record, outside, answers = before
        for move in moves(self._outsides[outside], self.settings):
            bits = sum(self._bit(answer) for answer in set(move.answers))
            if (record, self._outside(move.after), answers | bits) == after and broken is None:
                return CounterexampleStep(move.actor, move.what, None, None)
        said = [(event, 0) for event, _ in self._said(record)]
        said += [(event, 1 << n) for n, event in enumerate(self._answers) if answers >> n & 1]
        for event, bit in said:
            step = self._folding.step(record, event)
            dispatch = self._dispatch(step.dispatch)
            outsides = {self._release(o, dispatch) if dispatch else o for o in self._reachable(outside)}
            fits = step.after == after[0] and after[1] in outsides and after[2] in (answers, answers & ~bit)
            if fits and (broken is None or step.broken == broken or (step.broken is None and step.commits_result)):
                return CounterexampleStep(event.source, _what(event), event, step)
        raise AssertionError("a step of the counterexample cannot be found again")

    def _reachable(self, outside: int) -> set[int]:
        return {outside, self._spend(outside, False), self._spend(outside, True)} - {0}


def _what(event: Event) -> str:
    if type(event) is ToolCall:
        return "ToolCall"
    if type(event) is Result or type(event) is Compensation:
        return f"{type(event).__name__} {event.outcome}, epoch {event.epoch}"
    return f"Timeout {event.cause}, epoch {event.epoch}"


def _read_by(outside: Outside, dispatch: Dispatch) -> Outside:
    if dispatch.action is Action.CALL:
        calls = {call.epoch: call for call in outside.calls}
        calls.setdefault(dispatch.epoch, Executions(dispatch.epoch, False, ()))
        return outside._replace(calls=tuple(calls[epoch] for epoch in sorted(calls)))
    asked = {asked.epoch: asked for asked in outside.compensations}
    asked.setdefault(dispatch.epoch, PendingCompensation(dispatch.epoch, _key_number(dispatch), 0))
    return outside._replace(compensations=tuple(asked[epoch] for epoch in sorted(asked)))


def _key_number(dispatch: Dispatch) -> int:
    last = dispatch.idempotency_key.rpartition(":")[2]
    return int(last) if last.isdigit() else 1


def _contradiction(record: CallRecord, effects: int) -> str | None:
    if record.status is Status.CANCELLED:
        return f"the call was cancelled, and the world holds {effects} of its effects" if effects else None
    if record.status is not Status.COMMITTED or record.unsettled:
        return None
    owned = record.committed_by is CommittedBy.RESULT and record.committed_outcome is Outcome.SUCCESS
    if effects == int(owned):
        return None
    committed = f"a {record.committed_by} {record.committed_outcome} is committed"
    return f"{committed}, the world holds {effects} of its effects, and the call is not unsettled"
