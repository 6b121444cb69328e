"""Keep the time that a call waits for the log from counting against its tool.

Other replicas, the watchdog and the last undo all count from the moment at which a call opened. So a tool starts either
soon after that, or not at all: the run then fails as not started, and the request opens the next one.

    0 s      run 0 opens, with timeout=1. Its conversation's ledger is on a partition that is failing over
    1.1 s    run 0 fails as not started, before anybody times it out
    8 s      the ledger answers. Run 1 opens, and its tool starts with the whole second

If the log stays slow, every run would miss its start. So a later run has an *allowance*, which it adds to the timeout
in its ToolCall. Replicas of every release go by that timeout if it differs from their own.
"""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

from epochfence.calls.call_log import CallLog
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.tools import Tool
from epochfence.errors import ClusterError
from epochfence.system.asyncio_compat import TimeLimit

Value = TypeVar("Value")

MAX_START_DELAY_MS = 1_000
"""Every replica allows for a first attempt whose clock starts this long after its call opened."""
_MAX_LOST_MS = 3_000


class StartMissedError(Exception):
    """The log has delayed the start for longer than the run allows."""


def max_lost_ms(timeout_ms: int) -> int:
    """A tool loses up to this much of its timeout before another run is worth its round trips.

    Its request still has the whole `timeout + settle` to land.
    """
    return min(timeout_ms // 10, _MAX_LOST_MS)


def choose_allowance_ms(*, waited_ms: int, missed_runs: int, timeout_ms: int, limit_ms: int) -> int:
    """One miss is usually a stall that is over, and a long allowance would delay the recovery from a crash."""
    return min(2 * waited_ms, limit_ms, timeout_ms if missed_runs == 1 else limit_ms)


class StartLimit:
    """Serves one request. For each run that it starts: `begin`, any number of `wait`s, and `end`."""

    def __init__(self, call_log: CallLog, tool: Tool) -> None:
        self._call_log = call_log
        self._tool = tool
        self._tolerated_s = max_lost_ms(tool.timeout_ms) / 1000
        self.allowance_ms = call_log.info.start_allowance_ms
        """For the next run that this request opens."""
        self.is_missed = False
        self._missed_runs = 0
        self._execution: ToolExecution | None = None
        self._waited_s = 0.0
        self._waiting_since_s: float | None = None

    def begin(self, execution: ToolExecution, timeout_in_log_ms: int, opened_ago_s: float) -> None:
        """Stop the tool's clock, which has just been started."""
        execution.max_start_delay_ms = MAX_START_DELAY_MS + max(timeout_in_log_ms - self._tool.timeout_in_log_ms, 0)
        self._execution = execution
        self.is_missed = False
        self._loop = asyncio.get_running_loop()
        self._waited_s = 0.0
        execution.deadline.extend(-opened_ago_s)
        self._stop_clock(execution, self._loop.time() - opened_ago_s)

    async def wait(self, execution: ToolExecution, writes: Awaitable[Value]) -> Value:
        """Await writes to the log while the tool's clock stands still. Raises StartMissedError."""
        if execution is not self._execution:  # a takeover, whose lease records its start
            return await writes
        if self._waiting_since_s is None:
            self._stop_clock(execution, self._loop.time())
        assert self._waiting_since_s is not None
        max_wait_s = execution.max_start_delay_ms / 1000 + self._tolerated_s
        limit_s = self._waiting_since_s + max_wait_s - self._waited_s
        time_limit = TimeLimit(limit_s)
        try:
            async with time_limit:
                value = await writes
        except TimeoutError:
            if not time_limit.expired():
                raise
        if execution is not self._execution:  # another process has closed the run, and the request has moved on
            raise StartMissedError
        now_s = self._loop.time()
        if time_limit.expired() or now_s > limit_s:
            self.is_missed = True
            raise StartMissedError
        self._waited_s += now_s - self._waiting_since_s
        self._waiting_since_s = None
        execution.resume_clock(self._waited_s)
        return value

    def end(self, execution: ToolExecution) -> None:
        """Tell the process's next calls whether they need an allowance too."""
        if execution is self._execution and not self.is_missed:
            was_allowance_needed = self._waited_s > MAX_START_DELAY_MS / 1000 + self._tolerated_s
            self._call_log.info.start_allowance_ms = self._choose_allowance_ms(0) if was_allowance_needed else 0

    def prepare_next_run(self) -> None:
        """Call it after a miss, once the log has answered. Raises ClusterError if no longer allowance is left."""
        limit_ms = self._call_log.answer_timeout_ms
        if self.allowance_ms >= limit_ms:
            raise ClusterError(f"the log has delayed the start by more than {limit_ms:,} ms, so the tool did not run")
        assert self._waiting_since_s is not None
        self._waited_s += self._loop.time() - self._waiting_since_s
        self._missed_runs += 1
        self.allowance_ms = max(self.allowance_ms, self._choose_allowance_ms(self._missed_runs))
        self.is_missed = False

    def _stop_clock(self, execution: ToolExecution, since_s: float) -> None:
        self._waiting_since_s = since_s
        max_wait_ms = execution.max_start_delay_ms + self._call_log.answer_timeout_ms
        execution.waits_for_log_until_s = self._loop.time() + max_wait_ms / 1000

    def _choose_allowance_ms(self, missed_runs: int) -> int:
        return choose_allowance_ms(
            waited_ms=round(self._waited_s * 1000),
            missed_runs=missed_runs,
            timeout_ms=self._tool.timeout_ms,
            limit_ms=self._call_log.answer_timeout_ms,
        )
