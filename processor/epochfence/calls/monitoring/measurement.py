"""Measures each request's outcome and overhead (time spent outside the tool) for metrics.

Nothing is measured unless a callback is registered in `RECORDERS`.
"""

import time
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from epochfence.calls.lifecycle import Call
from epochfence.calls.request import Outcome
from epochfence.calls.run_state import RunningCall
from epochfence.clients.outcomes import Cancelled, Committed, Escalated, Failed, Kept, UnderWay

OUTCOMES = ("done", "failed", "given_up", "in_doubt", "kept", "escalated", "cancelled", "error")
_NAMES = {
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

    def __init__(self, execute: Callable[[RunningCall], Awaitable[bytes]]) -> None:
        self._execute = execute
        self._began_s = time.perf_counter()
        self._attempts = 0
        self._in_tool_s: float | None = None

    async def execute(self, running: RunningCall) -> bytes:
        self._attempts += 1
        began_s = time.perf_counter()
        answer = await self._execute(running)
        self._in_tool_s = time.perf_counter() - began_s
        return answer

    def record(self, agent: str, tool: str, call: Call, outcome: Outcome | None) -> None:
        """Send the measurement to all recorders. `outcome` is None if the request raised an exception."""
        name = "cancelled" if call.is_cancelled else _name_of(outcome)
        overhead_s = None
        if name == "done" and self._attempts == 1 and self._in_tool_s is not None:
            overhead_s = time.perf_counter() - self._began_s - self._in_tool_s
        for recorder in RECORDERS:
            recorder(Measurement(agent, tool, name, overhead_s))


def _name_of(outcome: Outcome | None) -> str:
    if outcome is None:
        return "error"
    return next((name for kind, name in _NAMES.items() if isinstance(outcome, kind)), "given_up")
