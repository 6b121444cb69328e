"""A log in a file on a machine whose clock is wrong for a while, or was set."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from epochfence.clients.connections.file import encode_record
from epochfence.engine.file import decider as decider_module
from epochfence.engine.file import partition as partition_module
from epochfence.engine.file.decider import Decider
from epochfence.log.file.database import DEFAULT_PARTITIONS
from epochfence.log.file.messages import EventToAppend
from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.protocol.vocabulary import Reason, Verdict
from epochfence.wire.codec import NoLookup, OutputDecoder
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from tests.support.logs.builders import call, result
from tests.support.logs.file_log import proof_of

PREFIX = "epochfence."
MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
GRACE_MS = 30_000


class Machine:
    """Its clocks, and the processor of its log."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.wall_ms, self.since_boot_ms = 1_800_000_000_000, 5 * DAY_MS
        self._decoder = OutputDecoder(NoLookup())
        self._events = 0
        self._open = ExitStack()

    def start(self) -> None:
        """Start a processor. An earlier one ends first."""
        self._open.close()
        self.decider = Decider(self.path, PREFIX, Parameters(), GRACE_MS)
        self._open.callback(self.decider.close)

    def stop(self) -> None:
        self._open.close()

    def wait(self, milliseconds: int) -> None:
        self.wall_ms += milliseconds
        self.since_boot_ms += milliseconds

    def boot(self, after_ms: int) -> None:
        """It was off for this time."""
        self.wall_ms += after_ms
        self.since_boot_ms = 10_000

    def decide(self, event: Event) -> Decision:
        self._events += 1
        said = EventToAppend(
            self._events, INPUT_TOPICS.index(TOPIC_BY_EVENT_CLASS[type(event)]), *encode_record(event, PREFIX)
        )
        (decided,) = self.decider.decide([said]).decisions
        return self._decoder.decode_decision(decided.value)

    def call(self, call_id: str = "7", **fields: Any) -> Decision:
        return self.decide(call(call_id=call_id, occurred_at_ms=self.wall_ms, **fields))

    def commit(self, call_id: str) -> None:
        opened = self.call(call_id)
        assert opened.incarnation is not None
        answered = self.decide(result(1, call_id=call_id, incarnation=opened.incarnation))
        assert answered.verdict is Verdict.COMMIT

    def overdue(self) -> list[bytes]:
        return [said.key for said in self.decider.poll_timeouts()]


def beside(call_id: str) -> Iterator[str]:
    """Names of other calls in its partition."""
    number = partition_for_key(call_id.encode(), DEFAULT_PARTITIONS)
    return (name for name in map(str, count(8)) if partition_for_key(name.encode(), DEFAULT_PARTITIONS) == number)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    machine = Machine(tmp_path / "agent.epochfence")
    monkeypatch.setattr(decider_module, "wall_clock_ms", lambda: machine.wall_ms)
    monkeypatch.setattr(decider_module, "since_boot_ms", lambda: machine.since_boot_ms)
    monkeypatch.setattr(partition_module, "time", SimpleNamespace(monotonic=lambda: machine.since_boot_ms / 1_000))
    machine.start()
    yield machine
    machine.stop()
    assert proof_of(machine.path).findings == []


def nothing(machine: Machine) -> None:
    """The same processor continues."""


every_life = pytest.mark.parametrize("between", [nothing, Machine.start], ids=["one processor", "a new one each time"])


@every_life
def test_a_committed_call_is_not_run_again_after_one_event_under_a_wrong_clock(
    machine: Machine, between: Callable[[Machine], None]
) -> None:
    others = beside("7")
    machine.commit("7")
    for step_ms in (2 * DAY_MS, -2 * DAY_MS):
        between(machine)
        machine.wall_ms += step_ms
        machine.call(next(others))
    between(machine)
    again = machine.call("7")
    assert (again.verdict, again.reason) == (Verdict.REJECT, Reason.DUPLICATE)


@every_life
def test_a_call_is_forgotten_after_its_time(machine: Machine, between: Callable[[Machine], None]) -> None:
    others = beside("7")
    machine.commit("7")
    for _ in range(5):
        between(machine)
        machine.wait(6 * HOUR_MS)
        machine.call(next(others))
    assert machine.call("7").verdict is Verdict.OPEN


@every_life
@pytest.mark.parametrize("boots", [False, True], ids=["its clock is set", "it was off"])
def test_a_step_of_the_clock_counts_when_it_has_lasted(
    machine: Machine, between: Callable[[Machine], None], boots: bool
) -> None:
    others = beside("7")
    machine.commit("7")
    if boots:
        machine.boot(2 * DAY_MS)
        machine.start()
    else:
        machine.wall_ms += 2 * DAY_MS
    for _ in range(3):
        machine.call(next(others))
        assert machine.call("7").reason is Reason.DUPLICATE
        between(machine)
        machine.wait(4 * MINUTE_MS)
    machine.call(next(others))
    assert machine.call("7").verdict is Verdict.OPEN


def test_a_long_call_is_not_given_up_after_events_under_a_wrong_clock(machine: Machine) -> None:
    others = beside("7")
    machine.wall_ms += 5 * HOUR_MS
    machine.call(next(others), timeout_ms=DAY_MS)
    machine.wall_ms -= 5 * HOUR_MS
    machine.call("7", timeout_ms=HOUR_MS)
    machine.wait(50 * MINUTE_MS)
    machine.call(next(others), timeout_ms=DAY_MS)
    assert machine.overdue() == []
    machine.start()
    machine.wait(GRACE_MS)
    assert machine.overdue() == []
    machine.wait(10 * MINUTE_MS)
    assert machine.overdue() == [b"7"]


def test_a_long_call_that_was_opened_while_the_clock_was_behind_is_not_given_up(machine: Machine) -> None:
    machine.call("7", timeout_ms=HOUR_MS)
    machine.wall_ms += 5 * HOUR_MS
    others = beside("7")
    for _ in range(5):
        machine.wait(11 * MINUTE_MS)
        machine.call(next(others), timeout_ms=DAY_MS)
        assert machine.overdue() == []
    machine.wait(6 * MINUTE_MS)
    assert machine.overdue() == [b"7"]


def test_a_call_of_yesterday_is_overdue_for_a_new_processor(machine: Machine) -> None:
    machine.call("7", timeout_ms=HOUR_MS)
    machine.stop()
    machine.wait(12 * HOUR_MS)
    machine.start()
    assert machine.overdue() == []
    machine.wait(GRACE_MS)
    assert machine.overdue() == [b"7"]
