"""A discrete-event simulation that compares four timeout policies, for `epochfence simulate --policies`.

| policy | when a call's deadline passes, the caller (the *planner*) ... |
|---|---|
| last writer | marks it released and compensates immediately, without epochs |
| reject and compensate | sends a Timeout; the processor fences the epoch and dispatches a compensation |
| replay | sends a Timeout; the processor fences the epoch and dispatches the call again |
| wait | does nothing |

The last three use the production state machine. A tool that honours its idempotency key has one effect per call, and
any other has one per run. A compensation removes existing effects but cannot block later ones, so fenced calls use
`Orphans.COMPENSATE` to undo those too.
"""

import heapq
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from random import Random
from textwrap import wrap
from typing import NamedTuple

from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import EVENT_TYPES, Decision, Dispatch
from epochfence.protocol.events import Compensation, Event, Input, Result, Timeout, ToolCall
from epochfence.protocol.partition import Partition
from epochfence.protocol.vocabulary import Action, Cause, Orphans, Outcome, Policy, Status, Verdict
from epochfence.simulation.last_writer import LastWriter, NaiveState
from epochfence.wire.schemas import TOPIC_OF_EVENT

# ---- the workload -----------------------------------------------------------------------------------------------
# Everything is sampled up front from one seed, so the k-th execution of a call is identical under every policy. The
# distributions are built on `random()` alone, the only method whose output is stable across Python versions.


MAX_EXECUTIONS = 8
"""Tool runs sampled per call. Equals the default `max_epochs`."""
MAX_COMPENSATIONS = 16
LONGEST_MS = 600_000
"""Caps samples from the unbounded distributions."""


@dataclass(frozen=True, slots=True)
class Shape:
    """Parameters of the workload. Durations are lognormal, and rates are probabilities."""

    between_calls_ms: int = 20
    deadline_ms: int = 2_000
    """Measured from the dispatch."""
    typical_ms: int = 400
    spread: float = 0.6
    """The standard deviation of the logarithm of each duration."""
    tail_chance: float = 0.05
    """How often an execution or its response gets an extra Pareto-distributed delay."""
    tail_from_ms: int = 1_000
    tail_index: float = 1.2
    answer_ms: int = 20
    compensation_ms: int = 200
    failure_chance: float = 0.03
    lost_chance: float = 0.005
    """A lost request has neither an effect nor a result."""
    duplicate_chance: float = 0.02
    compensation_failure_chance: float = 0.02


class SimulatedToolRun(NamedTuple):
    effect_after_ms: int
    """The time from the request to the effect."""
    answer_after_ms: int
    """The time from the effect to the delivery of the result."""
    fails: bool
    lost: bool
    duplicated: bool


class SimulatedUndo(NamedTuple):
    answer_after_ms: int
    fails: bool


class CallDraw(NamedTuple):
    """The pre-sampled random values of one call."""

    starts_ms: int
    executions: tuple[SimulatedToolRun, ...]
    compensations: tuple[SimulatedUndo, ...]


def workload(seed: int, calls: int, shape: Shape) -> list[CallDraw]:
    random = Random(seed)
    return [
        CallDraw(
            number * shape.between_calls_ms,
            tuple(_execution(random, shape) for _ in range(MAX_EXECUTIONS)),
            tuple(_compensation_run(random, shape) for _ in range(MAX_COMPENSATIONS)),
        )
        for number in range(calls)
    ]


def _execution(random: Random, shape: Shape) -> SimulatedToolRun:
    effect_ms = _lognormal(random, shape.typical_ms, shape.spread)
    answer_ms = _lognormal(random, shape.answer_ms, shape.spread)
    tail_ms = _pareto(random, shape.tail_from_ms, shape.tail_index)
    in_the_tail = random.random() < shape.tail_chance
    on_the_way = random.random() < 0.5
    if in_the_tail and on_the_way:
        answer_ms += tail_ms
    elif in_the_tail:
        effect_ms += tail_ms
    fails, lost, duplicated = (
        random.random() < chance for chance in (shape.failure_chance, shape.lost_chance, shape.duplicate_chance)
    )
    return SimulatedToolRun(effect_ms, answer_ms, fails, lost, duplicated)


def _compensation_run(random: Random, shape: Shape) -> SimulatedUndo:
    took_ms = _lognormal(random, shape.compensation_ms, shape.spread)
    return SimulatedUndo(took_ms, random.random() < shape.compensation_failure_chance)


def _lognormal(random: Random, median_ms: int, spread: float) -> int:
    # The Box-Muller method gives a normal distribution. 1 - random() is never 0.
    normal = math.sqrt(-2 * math.log(1 - random.random())) * math.cos(2 * math.pi * random.random())
    return min(LONGEST_MS, max(1, round(median_ms * math.exp(spread * normal))))


def _pareto(random: Random, from_ms: int, index: float) -> int:
    return min(LONGEST_MS, round(from_ms / math.pow(1 - random.random(), 1 / index)))


# ---- the policies -----------------------------------------------------------------------------------------------


DECISION_MS = 30
"""The time from sending an event until a reader has its committed decision."""


class Approach(StrEnum):
    LAST_WRITER = "last writer"
    COMPENSATE = "reject and compensate"
    REPLAY = "replay"
    WAIT = "wait"


class Measured(NamedTuple):
    """The results of one policy. The field names are part of the JSON output."""

    approach: Approach
    tool_honours_key: bool
    calls: int
    ghosts: int
    """Calls with a ghost write: a success was recorded after the call had been released."""
    contradictions: int
    """Calls whose recorded outcome silently disagrees with their real effects."""
    double_effects: int
    """Calls that had two effects at the same time."""
    tool_runs: int
    compensations: int
    extra_compensations: int
    """Compensations after the first one of a call: retries, and clean-ups of late effects."""
    without_outcome: int
    p50_ms: int | None
    p99_ms: int | None
    max_ms: int | None
    """The longest time from a call to its outcome. None if no call has one."""


@dataclass(slots=True)
class _SimulatedCall:
    """Ground truth and counters for one call."""

    number: int
    draw: CallDraw
    honours_key: bool
    effects: int = 0
    landed: bool = False
    doubled: bool = False
    released: bool = False
    ghost: bool = False
    tool_runs: int = 0
    compensations: int = 0
    done: dict[str, str] = field(default_factory=dict)
    """The compensator's deduplication table: idempotency key -> id of the execution that succeeded."""
    outcome_ms: int | None = None

    @property
    def call_id(self) -> str:
        return str(self.number)

    def land(self) -> None:
        if self.honours_key and self.landed:
            return
        self.landed = True
        self.effects += 1
        self.doubled |= self.effects > 1

    def end(self, now_ms: int) -> None:
        if self.outcome_ms is None:
            self.outcome_ms = now_ms - self.draw.starts_ms


class _Clock:
    """A virtual-time scheduler. Ties run in the order they were scheduled."""

    def __init__(self) -> None:
        self.now_ms = 0
        self._number = 0
        self._queue: list[tuple[int, int, Callable[[], None]]] = []

    def after(self, delay_ms: int, act: Callable[[], None]) -> None:
        self._number += 1
        heapq.heappush(self._queue, (self.now_ms + delay_ms, self._number, act))

    def run(self) -> None:
        while self._queue:
            self.now_ms, _, act = heapq.heappop(self._queue)
            act()


Answered = Callable[[Outcome, str], None]
"""Called with the outcome and the execution id."""


class _SimulatedWorld:
    """The tool and the compensator of every call."""

    def __init__(self, clock: _Clock) -> None:
        self.clock = clock

    def run_tool(self, call: _SimulatedCall, answered: Answered) -> None:
        execution = call.draw.executions[min(call.tool_runs, len(call.draw.executions) - 1)]
        call.tool_runs += 1
        name = f"tool-{call.tool_runs}"
        if execution.lost:
            return
        outcome = Outcome.FAILURE if execution.fails else Outcome.SUCCESS

        def ran() -> None:
            if not execution.fails:
                call.land()
            for _ in range(1 + execution.duplicated):
                self.clock.after(execution.answer_after_ms, lambda: answered(outcome, name))

        self.clock.after(execution.effect_after_ms, ran)

    def compensate(self, call: _SimulatedCall, key: str, answered: Answered) -> None:
        """Remove the call's effects, or repeat the earlier OK if this key has already succeeded."""
        if key in call.done:
            self.clock.after(1, lambda: answered(Outcome.OK, call.done[key]))
            return
        run = call.draw.compensations[min(call.compensations, len(call.draw.compensations) - 1)]
        call.compensations += 1
        name = f"compensation-{call.compensations}"

        def ran() -> None:
            if not run.fails:
                call.effects = 0
                call.done.setdefault(key, name)
            answered(Outcome.FAILED if run.fails else Outcome.OK, name)

        self.clock.after(run.answer_after_ms, ran)


class _LastWriterPlanner:
    """Runs the tool directly, compensates at the deadline, and lets every event overwrite the state."""

    def __init__(self, clock: _Clock, world: _SimulatedWorld, shape: Shape) -> None:
        self._clock = clock
        self._world = world
        self._shape = shape
        self._writer = LastWriter()

    def start(self, call: _SimulatedCall) -> None:
        self._hear(call, ToolCall, None)
        self._world.run_tool(call, lambda outcome, _: self._answered(call, outcome))
        self._clock.after(self._shape.deadline_ms, lambda: self._deadline(call))

    def _answered(self, call: _SimulatedCall, outcome: Outcome) -> None:
        self._hear(call, Result, outcome)
        call.end(self._clock.now_ms)

    def _deadline(self, call: _SimulatedCall) -> None:
        if call.outcome_ms is None:
            self._hear(call, Timeout, None)
            call.end(self._clock.now_ms)
            self._compensate(call)

    def _compensate(self, call: _SimulatedCall) -> None:
        key = f"{call.call_id}:release"
        self._world.compensate(call, key, lambda outcome, _: self._compensated(call, outcome))

    def _compensated(self, call: _SimulatedCall, outcome: Outcome) -> None:
        self._hear(call, Compensation, outcome)
        if outcome is not Outcome.OK:
            self._compensate(call)

    def _hear(self, call: _SimulatedCall, kind: type, outcome: Outcome | None) -> None:
        call.ghost |= self._writer.hear(call.call_id, EVENT_TYPES[kind], outcome).ghost

    def contradicts(self, call: _SimulatedCall) -> bool:
        return call.effects != (self._writer.states[call.call_id] is NaiveState.HELD)


class _FencedPlanner:
    """Sends events to an in-memory processor and acts only on its decisions."""

    def __init__(
        self, clock: _Clock, world: _SimulatedWorld, shape: Shape, policy: Policy, asks_at_deadline: bool
    ) -> None:
        self._clock = clock
        self._world = world
        self._shape = shape
        self._policy = policy
        self._asks_at_deadline = asks_at_deadline
        self._partition = Partition(Parameters())
        self._offset = 0

    def start(self, call: _SimulatedCall) -> None:
        now_ms = self._clock.now_ms
        deadline_ms = self._shape.deadline_ms
        key = f"key of {call.call_id}"
        policy = self._policy
        orphans = Orphans.COMPENSATE
        self._say(call, ToolCall("", call.call_id, "t", None, key, deadline_ms, policy, orphans, 8, "g", "p", now_ms))

    def _say(self, call: _SimulatedCall, event: Event) -> None:
        """Decide the event now and deliver the decision after DECISION_LATENCY_MS."""
        topic = TOPIC_OF_EVENT[type(event)]
        at = Input(topic, 0, self._offset, self._clock.now_ms, "")
        self._offset += 1
        decision = self._partition.decide(event, call.call_id.encode(), call.call_id, True, at)
        self._partition.end_transaction(None)
        self._partition.commit()
        self._clock.after(DECISION_MS, lambda: self._read(call, decision))

    def _read(self, call: _SimulatedCall, decision: Decision) -> None:
        if decision.verdict is Verdict.COMMIT:
            call.ghost |= call.released and decision.committed_outcome is Outcome.SUCCESS
            call.end(self._clock.now_ms)
        dispatch = decision.dispatch
        if dispatch is None:
            return
        if dispatch.action is Action.CALL:
            self._world.run_tool(call, lambda outcome, run: self._say(call, _result(call, dispatch, outcome, run)))
        else:
            call.released = True
            key = dispatch.idempotency_key
            self._world.compensate(
                call, key, lambda outcome, run: self._say(call, _compensation(call, dispatch, outcome, run))
            )
        if self._asks_at_deadline:
            self._clock.after(self._shape.deadline_ms, lambda: self._deadline(call, dispatch))

    def _deadline(self, call: _SimulatedCall, dispatch: Dispatch) -> None:
        record = self._partition.calls[call.call_id]
        if record.live_epoch == dispatch.epoch and not record.live_epoch_is_done:
            self._say(call, Timeout("", call.call_id, dispatch.epoch, dispatch.incarnation, Cause.DEADLINE, "p", 0))

    def contradicts(self, call: _SimulatedCall) -> bool:
        """Return whether the committed outcome disagrees with the real effects without the call being flagged."""
        record = self._partition.calls[call.call_id]
        if record.unsettled or record.status is Status.ESCALATED or record.committed_epoch is None:
            return False
        return call.effects != (record.committed_outcome is Outcome.SUCCESS)


def _result(call: _SimulatedCall, dispatch: Dispatch, outcome: Outcome, run: str) -> Result:
    payload = b"" if outcome is Outcome.SUCCESS else None
    return Result("", call.call_id, dispatch.epoch, dispatch.incarnation, run, outcome, payload, "g", 0)


def _compensation(call: _SimulatedCall, dispatch: Dispatch, outcome: Outcome, run: str) -> Compensation:
    return Compensation("", call.call_id, dispatch.epoch, dispatch.incarnation, run, outcome, None, "c", 0)


SIDES = (
    (Approach.LAST_WRITER, True),
    (Approach.COMPENSATE, True),
    (Approach.REPLAY, True),
    (Approach.REPLAY, False),
    (Approach.WAIT, True),
)
"""(policy, whether the tool honours its idempotency key). The key only matters for replay."""


def side_by_side(seed: int, calls: int, shape: Shape | None = None) -> list[Measured]:
    """Run every policy on the same calls."""
    shape = shape or Shape()
    draws = workload(seed, calls, shape)
    return [measure(draws, shape, approach, honours_key) for approach, honours_key in SIDES]


def measure(draws: Sequence[CallDraw], shape: Shape, approach: Approach, tool_honours_key: bool) -> Measured:
    """Run one policy on the calls until no action is left."""
    clock = _Clock()
    world = _SimulatedWorld(clock)
    planner: _LastWriterPlanner | _FencedPlanner
    if approach is Approach.LAST_WRITER:
        planner = _LastWriterPlanner(clock, world, shape)
    else:
        policy = Policy.REPLAY if approach is Approach.REPLAY else Policy.COMPENSATE
        planner = _FencedPlanner(clock, world, shape, policy, approach is not Approach.WAIT)
    calls = [_SimulatedCall(number, draw, tool_honours_key) for number, draw in enumerate(draws)]
    for call in calls:
        clock.after(call.draw.starts_ms, lambda call=call: planner.start(call))  # type: ignore[misc]
    clock.run()
    times_ms = sorted(call.outcome_ms for call in calls if call.outcome_ms is not None)
    return Measured(
        approach,
        tool_honours_key,
        len(calls),
        ghosts=sum(call.ghost for call in calls),
        contradictions=sum(call.outcome_ms is not None and planner.contradicts(call) for call in calls),
        double_effects=sum(call.doubled for call in calls),
        tool_runs=sum(call.tool_runs for call in calls),
        compensations=sum(call.compensations for call in calls),
        extra_compensations=sum(max(0, call.compensations - 1) for call in calls),
        without_outcome=len(calls) - len(times_ms),
        p50_ms=_quantile(times_ms, 0.5),
        p99_ms=_quantile(times_ms, 0.99),
        max_ms=_quantile(times_ms, 1.0),
    )


def _quantile(sorted_ms: Sequence[int], part: float) -> int | None:
    """Return the nearest-rank quantile."""
    if not sorted_ms:
        return None
    return sorted_ms[math.ceil(part * len(sorted_ms)) - 1]


# ---- the output of `epochfence simulate --policies` --------------------------------------------------------------

_COLUMNS = (
    ("policy", 35),
    ("ghosts", 7),
    ("contra", 7),
    ("double", 7),
    ("tool", 7),
    ("comp.", 7),
    ("extra", 7),
    ("open", 6),
    ("p50", 6),
    ("p99", 7),
    ("max", 8),
)


def narrow(measured: Sequence[Measured], width: int) -> list[str]:
    """Format the results as a wrapped list, for terminals too narrow for the table."""
    lines = []
    for one in measured:
        _, _, _, *numbers = one
        pairs = [f"{name}\u00a0{'-' if n is None else n}" for (name, _), n in zip(_COLUMNS[1:], numbers, strict=True)]
        lines += [named(one), *wrap("  ".join(pairs), width, initial_indent="  ", subsequent_indent="  ")]
    return [line.replace("\u00a0", " ") for line in (*lines, *wrap(" ".join(LEGEND), width))]


def table(measured: Sequence[Measured]) -> list[str]:
    lines = [
        "".join(f"{name:<{width}}" if at == 0 else f"{name:>{width}}" for at, (name, width) in enumerate(_COLUMNS))
    ]
    for one in measured:
        _, _, _, *numbers = one
        cells = ["-" if number is None else str(number) for number in numbers]
        widths = [width for _, width in _COLUMNS[1:]]
        lines.append(
            f"{named(one):<35}" + "".join(f"{cell:>{width}}" for cell, width in zip(cells, widths, strict=True))
        )
    return lines


LEGEND = (
    "ghosts: calls whose success was recorded after their release; contra: calls whose outcome contradicts the world,",
    "without any sign; double: calls with two effects at once; tool, comp.: runs; extra: compensations after the first",
    "of a call; open: calls without an outcome; p50, p99, max: ms from the call to its outcome.",
)


def named(one: Measured) -> str:
    if one.approach is not Approach.REPLAY:
        return one.approach
    if one.tool_honours_key:
        return f"{one.approach}, tool honours its key"
    return f"{one.approach}, tool ignores its key"
