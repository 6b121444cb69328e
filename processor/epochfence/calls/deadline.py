"""The deadline of a running tool, on the event loop's clock.

With a `tool.timeout_ms` of 30 s and a maximum timeout of 60 s, it moves as follows:

    time  method       deadline  its upper limit
    0     restart      30        60
    20    renew        50        60
    25    pause (2 s)  52        62
    45    renew        62        62
"""

import asyncio

from epochfence.calls.tools import Tool


class Deadline:
    def __init__(self, tool: Tool) -> None:
        self._tool = tool
        self._loop = asyncio.get_running_loop()
        self.at_s = 0.0
        self._limit_s = 0.0
        self.paused_s = 0.0
        self._paused_until_s = 0.0

    def restart(self, max_timeout_s: float) -> None:
        """Restart the timeout. Renewals can extend the deadline to `max_timeout_s` from now."""
        now_s = self._loop.time()
        self.at_s = now_s + self._tool.timeout_ms / 1000
        self._limit_s = now_s + max_timeout_s

    def renew(self, now_s: float) -> None:
        self.at_s = min(max(now_s, self._paused_until_s) + self._tool.timeout_ms / 1000, self._limit_s)

    def latest_s(self, within_s: float) -> float:
        """Return the latest deadline that renewals in the next `within_s` seconds could set."""
        return min(self._loop.time() + within_s + self._tool.timeout_ms / 1000, self._limit_s)

    def extend(self, seconds: float) -> None:
        """Shift both the deadline and its upper limit. The tool's `max_timeout_ms` must allow for the extension."""
        self.at_s += seconds
        self._limit_s += seconds

    def pause(self, seconds: float) -> None:
        now_s = self._loop.time()
        until_s = now_s + seconds
        added_s = until_s - max(now_s, self._paused_until_s)  # overlapping pauses count once
        self._paused_until_s = until_s
        self.paused_s += added_s
        self.extend(added_s)
