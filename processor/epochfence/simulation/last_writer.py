"""A planner without epochs, for comparison: every event overwrites the state of its call.

| event | writes |
|---|---|
| ToolCall | OPEN |
| Timeout | RELEASED: the planner compensates at once |
| Result SUCCESS | HELD, for any epoch |
| Result FAILURE, UNKNOWN | FAILED, UNKNOWN |
| Compensation OK | RELEASED |
| Compensation FAILED, UNKNOWN | no state |

A trace *breaks* it with a ghost write: a Result SUCCESS after a Timeout or a Compensation OK, with no ToolCall between
them. A later release does not repair that, because a reader may have seen the wrong state. This planner knows no
policy, incarnation or admission. A line that is no event writes nothing.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from epochfence.protocol.decisions import EVENT_TYPES
from epochfence.protocol.events import Compensation, Event, Result
from epochfence.protocol.vocabulary import EventType, Outcome


class NaiveState(StrEnum):
    """The state that the last write set."""

    OPEN = "OPEN"
    HELD = "HELD"
    FAILED = "FAILED"
    UNKNOWN = "UNKNOWN"
    RELEASED = "RELEASED"


class NaiveWrite(NamedTuple):
    """The state of a call after an event, and whether the event was a ghost write.

    `call_id` and `state` are None if the line is no event. `state` is also None before the first write.
    """

    call_id: str | None
    state: NaiveState | None
    ghost: bool


_RESULTS = {
    Outcome.SUCCESS: NaiveState.HELD,
    Outcome.FAILURE: NaiveState.FAILED,
    Outcome.UNKNOWN: NaiveState.UNKNOWN,
}


class LastWriter:
    """The planner without epochs. It only needs the kind of an event and its outcome, which a decision has too.

    It holds the state of every call_id that it has seen.
    """

    def __init__(self) -> None:
        self.states: dict[str, NaiveState] = {}
        """The newest state of each call."""
        self._released: set[str] = set()
        """Calls that were released and not opened again."""

    def hear(self, call_id: str, event: EventType, outcome: Outcome | None) -> NaiveWrite:
        """Take an event and return the state after it."""
        wrote = _written_by(event, outcome)
        ghost = wrote is NaiveState.HELD and call_id in self._released
        if wrote is NaiveState.OPEN:
            self._released.discard(call_id)
        elif wrote is NaiveState.RELEASED:
            self._released.add(call_id)
        if wrote is not None:
            self.states[call_id] = wrote
        return NaiveWrite(call_id, self.states.get(call_id), ghost)


def last_writer(events: Sequence[Event | None]) -> list[NaiveWrite]:
    """The state after each event. None stands for a line that is no event."""
    planner = LastWriter()
    return [NaiveWrite(None, None, False) if event is None else _heard(planner, event) for event in events]


def _heard(planner: LastWriter, event: Event) -> NaiveWrite:
    outcome = None
    if isinstance(event, Result | Compensation):
        outcome = event.outcome
    return planner.hear(event.call_id, EVENT_TYPES[type(event)], outcome)


def _written_by(event: EventType, outcome: Outcome | None) -> NaiveState | None:
    if event is EventType.TOOL_CALL:
        return NaiveState.OPEN
    if event is EventType.TIMEOUT:
        return NaiveState.RELEASED
    if event is EventType.RESULT:
        if outcome is None:
            return None
        return _RESULTS.get(outcome)
    if event is EventType.COMPENSATION and outcome is Outcome.OK:
        return NaiveState.RELEASED
    return None


def is_broken(writes: Sequence[NaiveWrite]) -> bool:
    """Whether there was a ghost write at any time."""
    return any(write.ghost for write in writes)
