"""Elect the one planner (a client that opens calls) that may start a call's tool.

A tool may start at most once per epoch, but requests are cancelled and repeated, possibly in other processes, and
planners keep no journal. So all planners derive the same winning event from the log, and its sender starts the tool:

1. The opening ToolCall's id states a start window: `run within 2000 ms/...`. If it was decided within that window, by
   broker timestamps, its sender is still waiting, and it wins.
2. If it was decided later, its sender may have stopped waiting. Any planner with the same name that gets a request for
   the call then claims the start with a state query whose id begins with `run/`. The first decided claim wins.
3. A ToolCall without a window comes from another kind of client, and always wins.

If the winner crashes before starting the tool, the tool never runs and the call is fenced at its deadline.
"""

import re
from collections.abc import Sequence
from typing import Protocol

HOLD_MAX_MS = 2_000
"""A planner waits at least twice the length of its start window for the decision."""
ASKING_WHY = "run"
"""The event id prefix of a claim. Claims have no window, because brokers' clocks may differ."""
_OPENING = re.compile(r"run within ([0-9]{1,9}) ms/.*")


class DecidedEvent(Protocol):
    @property
    def event_id(self) -> str:
        """The id that its sender chose."""

    @property
    def waited_ms(self) -> int:
        """The time between the event and its decision, by broker timestamps."""


def opening_why(answer_timeout_ms: int) -> str:
    """Return the event id prefix for a ToolCall whose sender waits `response_timeout_ms` for the decision."""
    return f"run within {min(HOLD_MAX_MS, answer_timeout_ms // 2)} ms"


def holder(facts: Sequence[DecidedEvent]) -> str | None:
    """Return the id of the event whose sender may start epoch 1, or None if there is no winner yet.

    `events` must be all of the call's decided events, in order.
    """
    opening = facts[0]
    within = _OPENING.fullmatch(opening.event_id)
    if within is None or opening.waited_ms <= int(within[1]):
        return opening.event_id
    return next((event.event_id for event in facts if event.event_id.startswith(f"{ASKING_WHY}/")), None)
