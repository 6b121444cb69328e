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

from epochfence.wire.event_ids import MAX_START_WINDOW_MS

START_CLAIM_CODE = "run"
"""The event id prefix of a claim. Claims have no window, because brokers' clocks may differ."""
_START_WINDOW_PATTERN = re.compile(r"run within ([0-9]{1,9}) ms/.*")


class DecidedEvent(Protocol):
    @property
    def event_id(self) -> str: ...

    @property
    def decision_latency_ms(self) -> int:
        """The time between the event and its decision, by broker timestamps."""


def format_start_window(response_timeout_ms: int) -> str:
    """Return the event id prefix for a ToolCall whose sender waits `response_timeout_ms` for the decision.

    A planner waits at least twice the length of its start window.
    """
    return f"run within {min(MAX_START_WINDOW_MS, response_timeout_ms // 2)} ms"


def find_winning_event_id(events: Sequence[DecidedEvent]) -> str | None:
    """Return the id of the event whose sender may start epoch 1, or None if there is no winner yet.

    `events` must be all of the call's decided events, in order.
    """
    open_event = events[0]
    window_match = _START_WINDOW_PATTERN.fullmatch(open_event.event_id)
    if window_match is None or open_event.decision_latency_ms <= int(window_match[1]):
        return open_event.event_id
    return next((event.event_id for event in events if event.event_id.startswith(f"{START_CLAIM_CODE}/")), None)
