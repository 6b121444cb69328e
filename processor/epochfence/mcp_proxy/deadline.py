"""Moves the deadline of a running call: for the server's progress, and while the server waits for the client."""

import asyncio
from collections.abc import Callable

from epochfence.calls.runs import Run
from epochfence.mcp_proxy.config import ToolConfig
from epochfence.mcp_proxy.session import PERSON_S

_TICK_S = 1.0


class Deadline:
    """The deadline of a run, from the start of its tool until `stop`.

    `is_paused` says whether the server waits for the client, its model or a person. It is asked at each tick, and a
    tick that finds it true does not count. In all, the clock stops for up to PERSON_S.
    """

    def __init__(self, run: Run, tool: ToolConfig, is_paused: Callable[[], bool]) -> None:
        self._run, self._tool, self._is_paused = run, tool, is_paused
        self._loop = asyncio.get_running_loop()
        self._ticked_s = now_s = self._loop.time()
        self._tick_s = min(tool.timeout_s / 4, _TICK_S)
        self._latest_s = now_s + (tool.max_timeout_s or tool.timeout_s)
        self._pause_left_s = float(PERSON_S)
        run.deadline_s = now_s + tool.timeout_s
        self._timer = self._loop.call_later(self._tick_s, self._tick)

    def _tick(self) -> None:
        now_s = self._loop.time()
        if self._run.is_given_up:
            return
        if self._is_paused():
            paused_s = min(now_s - self._ticked_s, self._pause_left_s)
            self._pause_left_s -= paused_s
            self._run.deadline_s += paused_s
            self._latest_s += paused_s
        self._ticked_s = now_s
        self._timer = self._loop.call_later(self._tick_s, self._tick)

    def progress(self) -> None:
        """Start the timeout anew, up to `max_timeout_s`."""
        if not self._run.is_late:
            self._run.deadline_s = min(self._loop.time() + self._tool.timeout_s, self._latest_s)

    def stop(self) -> None:
        """The tool has ended."""
        self._timer.cancel()
