"""Keep the time that a call waits for the log from counting against its tool.

Other replicas, the watchdog and the last undo all count from the moment at which a call opened. So a tool starts either
soon after that, or not at all: the run then fails as not started, and the request opens the next one.

    0 s      run 0 opens, with timeout=1. Its conversation's ledger is on a partition that is failing over
    1.1 s    run 0 fails as not started, before anybody times it out
    8 s      the ledger answers. Run 1 opens, and its tool starts with the whole second

A run's wait for the log uses up two budgets, one after the other, and then the start is *missed*:

    opening |------- start delay -------|-- lost time --| missed
              the tool keeps its whole    it comes out of
              timeout                     the timeout

The start delay is one second, plus the run's *allowance*. The lost time is a tenth of the timeout, and 3 s at most.

A first run has no allowance. But if the log stays slow, every run would miss its start. So a later run gets one, and
adds it to the timeout in its ToolCall. Replicas of every release go by that timeout if it differs from their own.
"""

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

from epochfence.calls.call_log import CallLog
from epochfence.calls.run_state import ToolExecution
from epochfence.calls.tools import Tool
from epochfence.errors import ClusterError
from epochfence.system.tasks import TimeLimit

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


class _LogWait:
    """How long one run has waited for the log before its tool starts. Meanwhile the tool's clock stands still."""

    def __init__(self, execution: ToolExecution, opened_ago_s: float, answer_timeout_ms: int) -> None:
        self.execution = execution
        self._answer_timeout_ms = answer_timeout_ms
        self._loop = asyncio.get_running_loop()
        self.ended_waits_s = 0.0
        self._waiting_since_s: float | None = None
        execution.deadline.extend(-opened_ago_s)
        self.stop_clock(since_s=self._loop.time() - opened_ago_s)

    @property
    def waited_s(self) -> float:
        current_wait_s = 0.0 if self._waiting_since_s is None else self._loop.time() - self._waiting_since_s
        return self.ended_waits_s + current_wait_s

    def stop_clock(self, since_s: float | None = None) -> float:
        """Begin a wait, unless one is under way. Return the loop's time at which the start delay is used up."""
        if self._waiting_since_s is None:
            self._waiting_since_s = self._loop.time() if since_s is None else since_s
            max_wait_ms = self.execution.max_start_delay_ms + self._answer_timeout_ms
            self.execution.waits_for_log_until_s = self._loop.time() + max_wait_ms / 1000
        return self._waiting_since_s - self.ended_waits_s + self.execution.max_start_delay_ms / 1000

    def resume_clock(self) -> None:
        self.ended_waits_s = self.waited_s
        self._waiting_since_s = None
        self.execution.resume_clock(self.ended_waits_s)


class StartLimit:
    """Serves one request. For each run that it starts: `begin`, any number of `wait`s, and `end`."""

    def __init__(self, call_log: CallLog, tool: Tool) -> None:
        self._call_log = call_log
        self._tool = tool
        self._max_lost_s = max_lost_ms(tool.timeout_ms) / 1000
        self.allowance_ms = call_log.info.start_allowance_ms
        """For the next run that this request opens."""
        self.is_missed = False
        self._missed_runs = 0
        self._log_wait: _LogWait | None = None

    def begin(self, execution: ToolExecution, timeout_in_log_ms: int, opened_ago_s: float) -> None:
        """Stop the tool's clock, which has just been started."""
        own_allowance_ms = max(timeout_in_log_ms - self._tool.timeout_in_log_ms, 0)
        execution.max_start_delay_ms = MAX_START_DELAY_MS + own_allowance_ms
        self._log_wait = _LogWait(execution, opened_ago_s, self._call_log.answer_timeout_ms)
        self.is_missed = False

    async def wait(self, execution: ToolExecution, writes: Awaitable[Value]) -> Value:
        """Await writes to the log while the tool's clock stands still. Raises StartMissedError."""
        log_wait = self._get_log_wait(execution)
        if log_wait is None:  # a takeover, whose lease records its start
            return await writes
        latest_start_s = log_wait.stop_clock() + self._max_lost_s
        time_limit = TimeLimit(latest_start_s)
        try:
            async with time_limit:
                value = await writes
        except TimeoutError:
            if not time_limit.expired():
                raise
        if self._get_log_wait(execution) is None:  # another process has closed the run, and the request has moved on
            raise StartMissedError
        if time_limit.expired() or asyncio.get_running_loop().time() > latest_start_s:
            self.is_missed = True
            raise StartMissedError
        log_wait.resume_clock()
        return value

    def end(self, execution: ToolExecution) -> None:
        """Tell the process's next calls whether they need an allowance too."""
        log_wait = self._get_log_wait(execution)
        if log_wait is not None and not self.is_missed:
            was_allowance_needed = log_wait.ended_waits_s > MAX_START_DELAY_MS / 1000 + self._max_lost_s
            allowance_ms = self._choose_allowance_ms(log_wait.ended_waits_s, missed_runs=0)
            self._call_log.info.start_allowance_ms = allowance_ms if was_allowance_needed else 0

    def prepare_next_run(self) -> None:
        """Call it after a miss, once the log has answered. Raises ClusterError if no longer allowance is left."""
        limit_ms = self._call_log.answer_timeout_ms
        if self.allowance_ms >= limit_ms:
            raise ClusterError(f"the log has delayed the start by more than {limit_ms:,} ms, so the tool did not run")
        assert self._log_wait is not None
        self._missed_runs += 1
        needed_ms = self._choose_allowance_ms(self._log_wait.waited_s, self._missed_runs)
        self.allowance_ms = max(self.allowance_ms, needed_ms)
        self.is_missed = False

    def _get_log_wait(self, execution: ToolExecution) -> _LogWait | None:
        """Return None unless `execution` is the run that began last."""
        return self._log_wait if self._log_wait is not None and self._log_wait.execution is execution else None

    def _choose_allowance_ms(self, waited_s: float, missed_runs: int) -> int:
        return choose_allowance_ms(
            waited_ms=round(waited_s * 1000),
            missed_runs=missed_runs,
            timeout_ms=self._tool.timeout_ms,
            limit_ms=self._call_log.answer_timeout_ms,
        )
