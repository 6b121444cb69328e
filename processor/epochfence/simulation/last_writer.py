"""A naive last-writer-wins baseline that shows what goes wrong without epochs.

Think of a seat reservation whose state every event overwrites, with no validation:

| event | new state |
|---|---|
| ToolCall | OPEN |
| Timeout | RELEASED (compensated immediately) |
| Result SUCCESS | HELD, whatever its epoch |
| Result FAILURE, UNKNOWN | FAILED, UNKNOWN |
| Compensation OK | RELEASED |
| Compensation FAILED, UNKNOWN | unchanged |

A *ghost write* is HELD after RELEASED with no ToolCall in between. It counts even if the seat is released again later,
because a reader may have seen the wrong state.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from epochfence.protocol.decisions import EVENT_TYPES
from epochfence.protocol.events import Compensation, Event, Result
from epochfence.protocol.vocabulary import EventType, Outcome


class NaiveState(StrEnum):
    OPEN = "OPEN"
    HELD = "HELD"
    FAILED = "FAILED"
    UNKNOWN = "UNKNOWN"
    RELEASED = "RELEASED"


class NaiveWrite(NamedTuple):
    """A call's state after an event, and whether that event was a ghost write.

    `call_id` and `state` are None for an unparsable line. `state` is also None before the first write.
    """

    call_id: str | None
    state: NaiveState | None
    ghost: bool


_STATE_BY_OUTCOME = {
    Outcome.SUCCESS: NaiveState.HELD,
    Outcome.FAILURE: NaiveState.FAILED,
    Outcome.UNKNOWN: NaiveState.UNKNOWN,
}


class LastWriter:
    """Tracks the naive state of every call seen. It can be fed from events or from decisions."""

    def __init__(self) -> None:
        self.states: dict[str, NaiveState] = {}
        self._released: set[str] = set()  # calls that were released and not opened again

    def apply(self, call_id: str, event: EventType, outcome: Outcome | None) -> NaiveWrite:
        new_state = _to_state(event, outcome)
        ghost = new_state is NaiveState.HELD and call_id in self._released
        if new_state is NaiveState.OPEN:
            self._released.discard(call_id)
        elif new_state is NaiveState.RELEASED:
            self._released.add(call_id)
        if new_state is not None:
            self.states[call_id] = new_state
        return NaiveWrite(call_id, self.states.get(call_id), ghost)


def run_last_writer(events: Sequence[Event | None]) -> list[NaiveWrite]:
    """Return the state after each event. A None event represents an unparsable line."""
    writer = LastWriter()
    writes = []
    for event in events:
        if event is None:
            writes.append(NaiveWrite(None, None, ghost=False))
        else:
            outcome = event.outcome if isinstance(event, Result | Compensation) else None
            writes.append(writer.apply(event.call_id, EVENT_TYPES[type(event)], outcome))
    return writes


def _to_state(event: EventType, outcome: Outcome | None) -> NaiveState | None:
    if event is EventType.TOOL_CALL:
        return NaiveState.OPEN
    if event is EventType.TIMEOUT:
        return NaiveState.RELEASED
    if event is EventType.RESULT and outcome is not None:
        return _STATE_BY_OUTCOME.get(outcome)
    if event is EventType.COMPENSATION and outcome is Outcome.OK:
        return NaiveState.RELEASED
    return None


def has_ghost_write(writes: Sequence[NaiveWrite]) -> bool:
    return any(write.ghost for write in writes)
