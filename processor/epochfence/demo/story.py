"""The two demo calls, their timing, and the application that records their reservations.

The naive scenario calls `write_reservation` for every result or compensation. The fenced scenario goes through
`apply_decision`, which writes only what the processor has committed.
"""

from collections.abc import Callable
from typing import NamedTuple

from epochfence.demo.journal import SceneJournal
from epochfence.demo.world import ReservationState, World
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, EventType, Outcome, Verdict

DEADLINE_MS = 800
_QUICK_CALL_DEADLINE_MS = 30_000
SLOW_ANSWER_MS = 1_600
"""The minimum delay of the slow tool's result.

The tool also waits until the seat's release is recorded, so the result is late on any machine. Nothing else is staged.
"""
TOOL = "reserve-seat"


class DemoCall(NamedTuple):
    call_id: str
    seat: str
    tool_is_slow: bool

    @property
    def deadline_ms(self) -> int:
        """The quick call gets a long deadline, to allow for a busy machine and for connection setup."""
        return DEADLINE_MS if self.tool_is_slow else _QUICK_CALL_DEADLINE_MS


IN_TIME = DemoCall("6", "seat 11", tool_is_slow=False)
LATE = DemoCall("7", "seat 12", tool_is_slow=True)
CALLS = {call.call_id: call for call in (IN_TIME, LATE)}


def conclude(journal: SceneJournal, world: World, decision: Decision) -> None:
    if decision.verdict is Verdict.COMMIT:
        by_result = decision.committed_by is CommittedBy.RESULT
        held = by_result and decision.committed_outcome is Outcome.SUCCESS
        write(journal, world, decision.call_id, ReservationState.HELD if held else ReservationState.RELEASED)
    elif decision.verdict is Verdict.REJECT and decision.event is EventType.RESULT:
        journal.tell(decision.call_id, "application", "writes nothing: a rejection commits nothing")


def write(journal: SceneJournal, world: World, call_id: str, record: ReservationState) -> None:
    ghost = world.seen_by(call_id)._replace(record=record).is_ghost
    what = f"writes {record}{': a ghost write' if ghost else ''}"
    journal.tell(call_id, "application", what, act=lambda: world.write_record(call_id, record))


def writes(journal: SceneJournal, call_id: str, times: int) -> Callable[[], bool]:
    """Return a predicate that is true once the application has recorded `min_steps` steps for the call."""

    def seen() -> bool:
        return sum(step.who == "application" and step.call_id == call_id for step in journal.steps) >= times

    return seen
