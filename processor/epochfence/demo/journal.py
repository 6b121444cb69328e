"""A thread-safe, ordered record of what happens in a demo scenario.

Participants record each action here, and it becomes one row of the demo's output: who did what, which Kafka record was
written, and the resulting state of the seat.
"""

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from epochfence.demo.world import SeatMap, SeatSnapshot
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, Reason, Verdict

_POLL_INTERVAL_S = 0.2


class StepStyle(Enum):
    PLAIN = "plain"
    GOOD = "good"
    BAD = "bad"


class DemoRecordPosition(NamedTuple):
    topic: str  # without the prefix
    partition: int
    offset: int

    def __str__(self) -> str:
        return f"{self.topic}[{self.partition}]@{self.offset}"


@dataclass(frozen=True)
class ScenarioStep:
    """One participant's action, and the state of the seat after it."""

    elapsed_ms: int
    call_id: str
    actor: str
    description: str
    position: DemoRecordPosition | None
    snapshot: SeatSnapshot
    style: StepStyle


class ScenarioJournal:
    """Collects steps and passes each to `on_step`. `check_health` raises if the scenario cannot continue."""

    def __init__(
        self,
        seat_map: SeatMap,
        on_step: Callable[[ScenarioStep], None],
        check_health: Callable[[], None] = lambda: None,
    ) -> None:
        self.steps: list[ScenarioStep] = []
        self._seat_map = seat_map
        self._on_step = on_step
        self._check_health = check_health
        self._started_s = time.monotonic()
        self._changed = threading.Condition()
        self._recorded_decisions: set[DemoRecordPosition] = set()
        self._failure: EpochfenceError | None = None

    def record_action(
        self,
        call_id: str,
        actor: str,
        description: str,
        *,
        effect: Callable[[], None] = lambda: None,
        send: Callable[[], DemoRecordPosition] | None = None,
    ) -> None:
        """Perform and record an action. `effect` changes the seat map, and `send` writes a Kafka record.

        Both run under the lock, so a response is never recorded before its request.
        """
        with self._changed:
            effect()
            position = None if send is None else send()
            self._add_step(call_id, actor, description, position, StepStyle.PLAIN)

    def record_decision(self, decision: Decision, position: DemoRecordPosition) -> None:
        """Record a decision once, however many clients read it."""
        with self._changed:
            if position not in self._recorded_decisions:
                self._recorded_decisions.add(position)
                style = StepStyle.GOOD if decision.verdict in (Verdict.COMMIT, Verdict.REJECT) else StepStyle.PLAIN
                self._add_step(decision.call_id, "processor", _describe_decision(decision), position, style)

    def _add_step(
        self, call_id: str, actor: str, description: str, position: DemoRecordPosition | None, style: StepStyle
    ) -> None:
        elapsed_ms = int((time.monotonic() - self._started_s) * 1000)
        snapshot = self._seat_map.get_snapshot(call_id)
        style = StepStyle.BAD if snapshot.is_ghost else style  # a free seat is recorded as held
        step = ScenarioStep(elapsed_ms, call_id, actor, description, position, snapshot, style)
        self.steps.append(step)
        self._on_step(step)
        self._changed.notify_all()

    def fail(self, error: EpochfenceError) -> None:
        """Store a participant's error, for the waiting thread to raise. The first error wins."""
        with self._changed:
            self._failure = self._failure or error
            self._changed.notify_all()

    def raise_if_failed(self) -> None:
        self._check_health()
        if self._failure is not None:
            raise self._failure

    def wait_until(self, condition: Callable[[], bool], description: str, timeout_s: float) -> None:
        """Wait until `condition()` is true. Raises ClusterError after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        with self._changed:
            while not condition():
                self.raise_if_failed()
                if time.monotonic() > deadline:
                    raise ClusterError(f"the demo timed out after {timeout_s:.0f} s waiting for {description}")
                self._changed.wait(_POLL_INTERVAL_S)


def _describe_decision(decision: Decision) -> str:
    if (dispatch := decision.dispatch) is not None:
        return f"{decision.verdict}: epoch {dispatch.epoch} is live, {dispatch.action} released"
    if decision.verdict is Verdict.COMMIT:
        committed_by = "compensation" if decision.committed_by is CommittedBy.COMPENSATION else "result"
        return f"COMMIT of epoch {decision.committed_epoch}, by the {committed_by}"
    reason = f" {decision.reason}" if decision.reason is not Reason.NONE else ""
    return f"{decision.verdict}{reason}{', orphaned effect' if decision.orphaned_effect else ''}"
