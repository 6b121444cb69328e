"""A bounded model checker that runs every interleaving of one call's events through the real state machine (*fold*).

A state consists of the call's record, the *world* (gateway, tool and compensator; see world.py), and the *replies*
(Result and Compensation events) in flight. A transition delivers a reply, possibly twice; sends an unsolicited event
such as a timeout; or lets a participant act. *Hostile* events come from a sender that ignores the protocol.

For example, this path is a counterexample if the backend accepts late writes: ToolCall, the tool starts, Timeout, the
undo commits, the tool takes effect. The log then says "undone" although the effect exists.

For speed, records, worlds and dispatches are interned as integer ids, replies are a bit mask, and transitions are
memoized. The search is breadth-first, so the first counterexample is a shortest one.
"""

import time
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field, fields
from functools import cache
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from epochfence.protocol.decisions import Dispatch
from epochfence.protocol.events import Compensation, Event, Result, ToolCall
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Action, CommittedBy, Outcome, Status
from epochfence.simulation import explorer_events
from epochfence.simulation.explorer_fold import NO_RECORD, FoldResult, InterningFold
from epochfence.simulation.world import (
    DispatchedCall,
    ExplorationSettings,
    PendingCompensation,
    PendingReply,
    WorldState,
    initial_world,
    iter_moves,
)

UNBOUNDED = 2**62
GHOST_WRITE = "ghost write: a result was committed after a compensation had been sent"

_dispatch_as_tuple = attrgetter(*(dispatch_field.name for dispatch_field in fields(Dispatch)))

SearchState = tuple[int, int, int]
"""(record id, world id, bit mask of the replies in flight)"""


class CounterexampleStep(NamedTuple):
    """A decided event, or a participant's action (then `event` and `fold_result` are None)."""

    actor: str
    description: str
    event: Event | None
    fold_result: FoldResult | None


@dataclass(frozen=True, slots=True)
class Counterexample:
    violation: str
    steps: tuple[CounterexampleStep, ...]


@dataclass(slots=True)
class ExplorationResult:
    """Search statistics and outcome. `covered_rows` are the rows of the transition table that were exercised."""

    settings: ExplorationSettings
    states: int = 0
    transitions: int = 0
    depth: int = 0  # the number of steps to the farthest state
    states_per_depth: list[int] = field(default_factory=lambda: [1])
    complete: bool = False  # whether every state within the limits of the settings was explored
    fold_count: int = 0
    record_count: int = 0
    seconds: float = 0.0
    covered_rows: set[int] = field(default_factory=set)
    counterexample: Counterexample | None = None


class _Edge(NamedTuple):
    """The outcome of deciding one event on a record."""

    record_id: int
    dispatch_id: int
    reply_bit: int  # 0 if the event is not a reply in flight
    commits_result: bool
    violation: str | None
    hostile: bool


class Explorer:
    """One exploration. `run` may be called once."""

    def __init__(self, settings: ExplorationSettings) -> None:
        self.settings = settings
        self.call = explorer_events.build_tool_call(settings)
        # A hostile sender can cause a real double compensation, so reporting one is only a violation without it.
        self._fold = InterningFold(self.call, forbid_double_compensation=settings.hostile == 0)
        self._worlds: list[WorldState] = []
        self._world_ids: dict[WorldState, int] = {}
        self._dispatches: list[Dispatch | None] = [None]  # id 0 means no dispatch
        self._dispatch_ids: dict[object, int] = {}
        self._replies: list[Event] = []
        self._reply_bits: dict[PendingReply, int] = {}
        self._reply_fold_cache: dict[tuple[int, int], FoldResult] = {}  # by (record id, reply id)
        self.covered_rows: set[int] = set()
        self._get_reply_edges = cache(self._list_reply_edges)
        self._get_unsolicited_edges = cache(self._list_unsolicited_edges)
        self._get_moves = cache(self._list_moves)
        self._get_world_after_dispatch = cache(self._apply_dispatch)
        self._get_world_after_duplicate = cache(self._spend_duplicate)
        self._get_world_after_hostile = cache(self._spend_hostile)

    # ---- used by independence.py -------------------------------------------------------------------------------------

    @property
    def initial_state(self) -> SearchState:
        return NO_RECORD, self._intern_world(initial_world(self.settings)), 0

    def successors(self, state: SearchState) -> Iterator[SearchState]:
        return (after for after, _ in self._iter_transitions(state))

    def get_record(self, record_id: int) -> CallRecord | None:
        return self._fold.records[record_id]

    def iter_tried_events(self, record_id: int) -> Iterator[Event]:
        yield from (event for event, _ in self._iter_unsolicited_events(record_id))
        yield from (self._replies[reply_id] for folded_id, reply_id in self._reply_fold_cache if folded_id == record_id)

    # ---- search ------------------------------------------------------------------------------------------------------

    def run(self, max_steps: int | None = None, max_states: int = UNBOUNDED) -> ExplorationResult:
        """Search until the finite state space is exhausted, a property fails, or a limit is reached."""
        started_at = time.monotonic()
        result = ExplorationResult(self.settings)
        initial = self.initial_state
        seen: dict[SearchState, int] = {initial: 0}
        parents = array("L", [0])
        frontier = [initial]
        while frontier and result.counterexample is None:
            if result.depth == max_steps or len(seen) >= max_states:
                break
            frontier = self._expand_frontier(frontier, seen, parents, result, max_states)
            if frontier:
                result.depth += 1
                result.states_per_depth.append(len(frontier))
        result.complete = not frontier and result.counterexample is None and len(seen) < max_states
        result.states = len(seen)
        result.fold_count = self._fold.fold_count
        result.record_count = len(self._fold.records)
        result.covered_rows = self.covered_rows
        result.seconds = time.monotonic() - started_at
        return result

    def _expand_frontier(
        self,
        frontier: list[SearchState],
        seen: dict[SearchState, int],
        parents: "array[int]",
        result: ExplorationResult,
        max_states: int,
    ) -> list[SearchState]:
        """Return the unseen states one step from `frontier`. Stop at the first violation and record it."""
        next_frontier: list[SearchState] = []
        for state in frontier:
            if len(seen) >= max_states:
                break
            state_id = seen[state]
            for successor, violation in self._iter_transitions(state):
                result.transitions += 1
                if violation is not None:
                    path = [*_path_to(seen, parents, state_id), successor]
                    result.counterexample = self._build_counterexample(path, violation, is_step_violation=True)
                    return next_frontier
                if successor in seen:
                    continue
                seen[successor] = len(parents)
                parents.append(state_id)
                next_frontier.append(successor)
                mismatch = self._check_quiescent_state(successor)
                if mismatch is not None:
                    path = _path_to(seen, parents, seen[successor])
                    result.counterexample = self._build_counterexample(path, mismatch, is_step_violation=False)
                    return next_frontier
        return next_frontier

    def _iter_transitions(self, state: SearchState) -> Iterator[tuple[SearchState, str | None]]:
        """Yield `(next state, violation or None)` for every possible step."""
        record_id, world_id, reply_mask = state
        has_sent_undo = bool(self._worlds[world_id].compensations)
        after_dispatch = self._get_world_after_dispatch
        for edge in self._get_reply_edges(record_id, reply_mask):
            violation = GHOST_WRITE if edge.commits_result and has_sent_undo else edge.violation
            yield (edge.record_id, after_dispatch(world_id, edge.dispatch_id), reply_mask & ~edge.reply_bit), violation
            # While the duplicate budget lasts, a delivered reply may also stay in flight.
            if (duplicate_world_id := self._get_world_after_duplicate(world_id)) is not None:
                yield (edge.record_id, after_dispatch(duplicate_world_id, edge.dispatch_id), reply_mask), violation
        for edge in self._get_unsolicited_edges(record_id):
            sender_world_id = self._get_world_after_hostile(world_id) if edge.hostile else world_id
            if sender_world_id is not None:
                violation = GHOST_WRITE if edge.commits_result and has_sent_undo else edge.violation
                yield (edge.record_id, after_dispatch(sender_world_id, edge.dispatch_id), reply_mask), violation
        for next_world_id, bits in self._get_moves(world_id):
            yield (record_id, next_world_id, reply_mask | bits), None

    # ---- processor transitions ---------------------------------------------------------------------------------------

    def _list_reply_edges(self, record_id: int, reply_mask: int) -> list[_Edge]:
        reply_ids = [reply_id for reply_id in range(reply_mask.bit_length()) if reply_mask >> reply_id & 1]
        return [self._to_edge(self._fold_reply(record_id, reply_id), reply_bit=1 << reply_id) for reply_id in reply_ids]

    def _fold_reply(self, record_id: int, reply_id: int) -> FoldResult:
        step = self._reply_fold_cache.get((record_id, reply_id))
        if step is None:
            step = self._reply_fold_cache[record_id, reply_id] = self._fold.step(record_id, self._replies[reply_id])
            self.covered_rows.add(step.row)
        return step

    def _to_edge(self, step: FoldResult, *, reply_bit: int = 0, hostile: bool = False) -> _Edge:
        dispatch_id = self._intern_dispatch(step.dispatch)
        return _Edge(step.next_record_id, dispatch_id, reply_bit, step.commits_result, step.violation, hostile)

    def _list_unsolicited_edges(self, record_id: int) -> list[_Edge]:
        """Try every event that a planner, the watchdog, an operator or a hostile sender could send."""
        edges: list[_Edge] = []
        for event, hostile in self._iter_unsolicited_events(record_id):
            step = self._fold.step(record_id, event)
            self.covered_rows.add(step.row)
            edge = self._to_edge(step, hostile=hostile)
            is_self_loop = step.next_record_id == record_id and step.dispatch is None and step.violation is None
            if not is_self_loop and edge not in edges:
                edges.append(edge)
        return edges

    def _iter_unsolicited_events(self, record_id: int) -> Iterator[tuple[Event, bool]]:
        """Yield `(event, is_hostile)` pairs."""
        call_record = self._fold.records[record_id]
        for event in explorer_events.iter_valid_events(self.call, call_record, self.settings):
            yield event, False
        if self.settings.hostile:
            for event in explorer_events.iter_hostile_events(self.call, call_record):
                yield event, True

    # ---- world transitions and interning -----------------------------------------------------------------------------

    def _intern_world(self, world: WorldState) -> int:
        world_id = self._world_ids.get(world)
        if world_id is None:
            world_id = self._world_ids[world] = len(self._worlds)
            self._worlds.append(world)
        return world_id

    def _list_moves(self, world_id: int) -> list[tuple[int, int]]:
        """Return `(next world id, mask of new replies)` for each possible participant action."""
        moves = iter_moves(self._worlds[world_id], self.settings)
        return [(self._intern_world(move.next_world), self._to_reply_mask(move.replies)) for move in moves]

    def _to_reply_mask(self, replies: tuple[PendingReply, ...]) -> int:
        mask = 0
        for reply in replies:
            if reply not in self._reply_bits:
                self._reply_bits[reply] = 1 << len(self._replies)
                self._replies.append(explorer_events.build_reply_event(self.call, reply))
            mask |= self._reply_bits[reply]
        return mask

    def _intern_dispatch(self, dispatch: Dispatch | None) -> int:
        if dispatch is None:
            return 0
        key = _dispatch_as_tuple(dispatch)
        dispatch_id = self._dispatch_ids.get(key)
        if dispatch_id is None:
            dispatch_id = self._dispatch_ids[key] = len(self._dispatches)
            self._dispatches.append(dispatch)
        return dispatch_id

    def _apply_dispatch(self, world_id: int, dispatch_id: int) -> int:
        """Hand the dispatch, if any, to the gateway or compensator and return the new world id."""
        dispatch = self._dispatches[dispatch_id]
        return world_id if dispatch is None else self._intern_world(_add_dispatch(self._worlds[world_id], dispatch))

    def _spend_duplicate(self, world_id: int) -> int | None:
        """Return the id of the world with one duplicate delivery fewer, or None if it has none left."""
        world = self._worlds[world_id]
        budget = world.duplicate_budget
        return self._intern_world(world._replace(duplicate_budget=budget - 1)) if budget else None

    def _spend_hostile(self, world_id: int) -> int | None:
        world = self._worlds[world_id]
        budget = world.hostile_budget
        return self._intern_world(world._replace(hostile_budget=budget - 1)) if budget else None

    def _check_quiescent_state(self, state: SearchState) -> str | None:
        """Once nothing runs or is in flight, check the outcome against the real effects, unless a sender may lie."""
        record_id, world_id, reply_mask = state
        record = self._fold.records[record_id]
        world = self._worlds[world_id]
        if record is None or reply_mask or self.settings.hostile or not world.is_quiescent:
            return None
        if self.settings.operator_keeps and record.has_reported_effect:
            return None  # a keep is no final undo, so an effect can follow it. That is left to the operator
        return _find_effect_mismatch(record, world.effects)

    # ---- counterexamples ----------------------------------------------------------------------------------------

    def _build_counterexample(self, path: list[SearchState], violation: str, is_step_violation: bool) -> Counterexample:
        """`is_step_violation` means that the last step violates the property, rather than the state it leads to."""
        steps = [self._reconstruct_step(before, after, violation=None) for before, after in pairwise(path[:-1])]
        last_step = self._reconstruct_step(path[-2], path[-1], violation if is_step_violation else None)
        return Counterexample(violation, (*steps, last_step))

    def _reconstruct_step(self, before: SearchState, after: SearchState, violation: str | None) -> CounterexampleStep:
        """Find the step between two states by trying all candidates, since the search stores only parents."""
        record_id, world_id, reply_mask = before
        for move in iter_moves(self._worlds[world_id], self.settings):
            bits = self._to_reply_mask(move.replies)
            if (record_id, self._intern_world(move.next_world), reply_mask | bits) == after and violation is None:
                return CounterexampleStep(move.actor, move.description, event=None, fold_result=None)
        candidates = [(event, 0) for event, _ in self._iter_unsolicited_events(record_id)]
        candidates += [(event, 1 << n) for n, event in enumerate(self._replies) if reply_mask >> n & 1]
        world_ids = (world_id, self._spend_duplicate(world_id), self._spend_hostile(world_id))
        for event, bit in candidates:
            step = self._fold.step(record_id, event)
            dispatch_id = self._intern_dispatch(step.dispatch)
            reachable = {
                (step.next_record_id, self._apply_dispatch(variant, dispatch_id), next_mask)
                for variant in world_ids
                if variant is not None
                for next_mask in (reply_mask, reply_mask & ~bit)
            }
            # A ghost write depends on the world, so the fold reports no violation for it.
            may_be_ghost_write = step.violation is None and step.commits_result
            if after in reachable and (violation in (None, step.violation) or may_be_ghost_write):
                return CounterexampleStep(event.source, _describe_event(event), event, step)
        raise AssertionError("a step of the counterexample cannot be found again")


def _path_to(seen: dict[SearchState, int], parents: "array[int]", target_id: int) -> list[SearchState]:
    states = list(seen)
    state_ids = [target_id]
    while state_ids[-1]:
        state_ids.append(parents[state_ids[-1]])
    return [states[state_id] for state_id in reversed(state_ids)]


def _describe_event(event: Event) -> str:
    if type(event) is ToolCall:
        return "ToolCall"
    if type(event) is Result or type(event) is Compensation:
        return f"{type(event).__name__} {event.outcome}, epoch {event.epoch}"
    return f"Timeout {event.cause}, epoch {event.epoch}"


def _add_dispatch(world: WorldState, dispatch: Dispatch) -> WorldState:
    if dispatch.action is Action.CALL:
        calls = {call.epoch: call for call in world.calls}
        calls.setdefault(dispatch.epoch, DispatchedCall(dispatch.epoch, failed=False, runs=()))
        return world._replace(calls=tuple(calls[epoch] for epoch in sorted(calls)))
    pending = {undo.epoch: undo for undo in world.compensations}
    key = _parse_key_number(dispatch)
    pending.setdefault(dispatch.epoch, PendingCompensation(dispatch.epoch, key, delivery_count=0))
    return world._replace(compensations=tuple(pending[epoch] for epoch in sorted(pending)))


def _parse_key_number(dispatch: Dispatch) -> int:
    suffix = dispatch.idempotency_key.rpartition(":")[2]  # the key ends in ":compensate", then ":compensate:2", ...
    return int(suffix) if suffix.isdigit() else 1


def _find_effect_mismatch(record: CallRecord, effects: int) -> str | None:
    if record.status is Status.CANCELLED:
        return f"the call was cancelled, and the world holds {effects} of its effects" if effects else None
    if record.status is not Status.COMMITTED or record.unsettled:  # unsettled: a late effect awaits its undo
        return None
    if record.is_kept:  # the operator accepts whatever the world holds
        return None
    expects_effect = record.committed_by is CommittedBy.RESULT and record.committed_outcome is Outcome.SUCCESS
    if effects == int(expects_effect):
        return None
    committed = f"a {record.committed_by} {record.committed_outcome} is committed"
    return f"{committed}, the world holds {effects} of its effects, and the call is not unsettled"
