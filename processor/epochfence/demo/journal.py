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

from epochfence.demo.world import Sight, World
from epochfence.errors import ClusterError, EpochfenceError
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, Reason, Verdict

_LOOK_S = 0.2


class Tone(Enum):
    PLAIN = "plain"
    GOOD = "good"
    BAD = "bad"


class RecordPlace(NamedTuple):
    """The position of a Kafka record. `topic` excludes the prefix."""

    topic: str
    partition: int
    offset: int

    def __str__(self) -> str:
        return f"{self.topic}[{self.partition}]@{self.offset}"


@dataclass(frozen=True)
class SceneStep:
    """One participant's action, and the state of the seat after it."""

    at_ms: int
    call_id: str
    who: str
    what: str
    place: RecordPlace | None
    sight: Sight
    tone: Tone


class SceneJournal:
    """Collects steps and passes each to `on_step`. `check_health` raises if the scenario cannot continue."""

    def __init__(
        self, world: World, show: Callable[[SceneStep], None], check: Callable[[], None] = lambda: None
    ) -> None:
        self.steps: list[SceneStep] = []
        self._world = world
        self._show = show
        self._check = check
        self._began = time.monotonic()
        self._changed = threading.Condition()
        self._decided: set[RecordPlace] = set()
        self._failure: EpochfenceError | None = None

    def tell(
        self,
        call_id: str,
        who: str,
        what: str,
        *,
        act: Callable[[], None] = lambda: None,
        send: Callable[[], RecordPlace] | None = None,
    ) -> None:
        """Perform and record an action. `effect` changes the seat map, and `send` writes a Kafka record.

        Both run under the lock, so a response is never recorded before its request.
        """
        with self._changed:
            act()
            place = None if send is None else send()
            self._add(call_id, who, what, place, Tone.PLAIN)

    def tell_decision(self, decision: Decision, place: RecordPlace) -> None:
        """Record a decision once, however many clients read it."""
        with self._changed:
            if place not in self._decided:
                self._decided.add(place)
                tone = Tone.GOOD if decision.verdict in (Verdict.COMMIT, Verdict.REJECT) else Tone.PLAIN
                self._add(decision.call_id, "processor", _in_words(decision), place, tone)

    def _add(self, call_id: str, who: str, what: str, place: RecordPlace | None, tone: Tone) -> None:
        at_ms = int((time.monotonic() - self._began) * 1000)
        sight = self._world.seen_by(call_id)
        step = SceneStep(at_ms, call_id, who, what, place, sight, Tone.BAD if sight.is_ghost else tone)
        self.steps.append(step)
        self._show(step)
        self._changed.notify_all()

    def fail(self, error: EpochfenceError) -> None:
        """Store a participant's error, for the waiting thread to raise. The first error wins."""
        with self._changed:
            self._failure = self._failure or error
            self._changed.notify_all()

    def raise_if_over(self) -> None:
        self._check()
        if self._failure is not None:
            raise self._failure

    def wait_until(self, seen: Callable[[], bool], what: str, timeout_s: float) -> None:
        """Wait until `condition()` is true. Raises ClusterError after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        with self._changed:
            while not seen():
                self.raise_if_over()
                if time.monotonic() > deadline:
                    raise ClusterError(f"the demo waited {timeout_s:.0f} s in vain for {what}")
                self._changed.wait(_LOOK_S)


def _in_words(decision: Decision) -> str:
    if decision.dispatch is not None:
        dispatch = decision.dispatch
        return f"{decision.verdict}: epoch {dispatch.epoch} is live, {dispatch.action} released"
    if decision.verdict is Verdict.COMMIT:
        by = "compensation" if decision.committed_by is CommittedBy.COMPENSATION else "result"
        return f"COMMIT of epoch {decision.committed_epoch}, by the {by}"
    reason = ""
    if decision.reason is not Reason.NONE:
        reason = f" {decision.reason}"
    return f"{decision.verdict}{reason}{', orphaned effect' if decision.orphaned_effect else ''}"
