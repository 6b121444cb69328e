"""Measures each request's outcome and overhead (time spent outside the tool) for metrics.

Nothing is measured unless a callback is registered in `RECORDERS`.
"""

import time
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from epochfence.calls.lifecycle import Call
from epochfence.calls.reruns.repetition_rules import RunOutcome
from epochfence.calls.run_state import ExecutionContext
from epochfence.clients.outcomes import Cancelled, Committed, Escalated, Failed, Kept, UnderWay

OUTCOMES = ("done", "failed", "given_up", "in_doubt", "kept", "escalated", "cancelled", "error")
_LABEL_BY_OUTCOME_TYPE = {
    Committed: "done",
    Failed: "failed",
    UnderWay: "in_doubt",
    Kept: "kept",
    Escalated: "escalated",
    Cancelled: "cancelled",
}


class Measurement(NamedTuple):
    """A completed request. `overhead_s` is set only if the tool ran once and the caller got its result."""

    agent: str
    tool: str
    outcome: str
    overhead_s: float | None


RECORDERS: list[Callable[[Measurement], None]] = []


class Stopwatch:
    """Times a request from now on. The request must run its tool through `execute`."""

    def __init__(self, execute: Callable[[ExecutionContext], Awaitable[bytes]]) -> None:
        self._execute = execute
        self._started_s = time.perf_counter()
        self._attempts = 0
        self._tool_duration_s: float | None = None

    async def execute(self, running: ExecutionContext) -> bytes:
        self._attempts += 1
        started_s = time.perf_counter()
        result = await self._execute(running)
        self._tool_duration_s = time.perf_counter() - started_s
        return result

    def record(self, agent: str, tool: str, call: Call, outcome: RunOutcome | None) -> None:
        """Send the measurement to all recorders. `outcome` is None if the request raised an exception."""
        label = "cancelled" if call.is_cancelled else _to_outcome_label(outcome)
        overhead_s = None
        if label == "done" and self._attempts == 1 and self._tool_duration_s is not None:
            overhead_s = time.perf_counter() - self._started_s - self._tool_duration_s
        for recorder in RECORDERS:
            recorder(Measurement(agent, tool, label, overhead_s))


def _to_outcome_label(outcome: RunOutcome | None) -> str:
    for outcome_type, label in _LABEL_BY_OUTCOME_TYPE.items():
        if isinstance(outcome, outcome_type):
            return label
    return "error" if outcome is None else "given_up"
