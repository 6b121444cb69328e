"""Which planner starts a tool.

Planners that run tools themselves have no journal, and a token may be started only once. Requests are cancelled and
repeated, in one process or in several, and processes die. So the log says which planner starts the tool, and all
planners read the same. The right to start belongs to an event. A planner that knows the event's id has the right:

1. The id of the event that opens the call says how long its sender waits. If the event was decided within that time,
   by the brokers' clocks, its sender starts the tool at once. No other planner may start it.
2. If the event was decided later, its sender may be gone. Then a planner of the same name that is asked for the call
   asks for the right, with a question. The first decided question has the right.
3. If another program has opened the call, the ids say nothing about a right, and that program runs the tool.

If a planner dies after step 1 and before it starts the tool, the tool does not run. The call is fenced at its deadline.
"""

import re
from collections.abc import Sequence
from typing import Protocol

HOLD_MAX_MS = 2_000
"""The longest time in an opening's id. A planner waits at least twice as long for the decision."""
ASKING_WHY = "run"
"""The WHY of a question for the right. It has no time limit, because brokers' clocks may differ."""
_OPENING = re.compile(r"run within ([0-9]{1,9}) ms/.*")


class DecidedEvent(Protocol):
    """An event about the call, as its decision shows it."""

    @property
    def event_id(self) -> str:
        """The id that its sender chose."""

    @property
    def waited_ms(self) -> int:
        """The time from its append to its decision, by the brokers' clocks."""


def opening_why(answer_timeout_ms: int) -> str:
    """The WHY of a ToolCall whose sender runs the tool, and waits this long for the decision."""
    return f"run within {min(HOLD_MAX_MS, answer_timeout_ms // 2)} ms"


def holder(facts: Sequence[DecidedEvent]) -> str | None:
    """The id of the event that has the right to start epoch 1, or None if no event has it yet.

    `facts` has all decided events of the call, in order.
    """
    opening = facts[0]
    within = _OPENING.fullmatch(opening.event_id)
    if within is None or opening.waited_ms <= int(within[1]):
        return opening.event_id
    return next((event.event_id for event in facts if event.event_id.startswith(f"{ASKING_WHY}/")), None)
