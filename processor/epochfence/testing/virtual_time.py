"""An event loop with virtual time: when all tasks are waiting, the clock jumps to the next timer.

A test with a one-day deadline thus finishes in a millisecond, in a deterministic order. Real work cannot be skipped, so
there are three exceptions:
1. While an executor job such as a sync tool is running, the clock runs at real speed.
2. The same applies while a socket is open or another thread is busy. Since these may never finish, the clock resumes
   jumping, with a warning, after five seconds without I/O events.
3. Code that blocks the loop takes no virtual time. A warning is issued if a timer would have expired meanwhile.
"""

import asyncio
import math
import selectors
import threading
import time
import warnings
from collections.abc import Coroutine, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from typing import Any, TypeVar

from epochfence.system.event_loops import find_running_loop
from epochfence.system.threads import is_client_pool
from epochfence.testing.busy_threads import BusyThreads

Value = TypeVar("Value")

_TICK_S = 0.02
"""Real time is added to the clock in steps of at least this size, so quick jobs do not disturb exact timings."""
_CLIENT_JOB_GRACE_S = 1.0
"""A job of epochfence's own clients, such as a journal write, takes no virtual time if it finishes this quickly."""
_IDLE_TIMEOUT_S = 5.0
_BLOCKED_WARNING_S = 0.5
_MAX_BLOCKED_CPU_SHARE = 0.02
_THREAD_POLL_S = 0.002


class NothingWillComeError(RuntimeError):
    """The test is deadlocked: every task is waiting for something that will never happen."""


class VirtualClockWarning(RuntimeWarning):
    """The virtual clock skipped real work, so the test may behave differently in real time."""


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer when every task waits. `time()` begins at 0, in seconds."""

    def __init__(self) -> None:
        self._virtual_s = 0.0
        self._jobs: set[object] = set()
        self._client_jobs: set[object] = set()
        self._pacer = _PacingSelector(self)
        super().__init__(self._pacer)
        self._pacer.ignore_open_sockets()  # the only one so far is asyncio's self-pipe

    def time(self) -> float:
        """The loop's virtual time in seconds."""
        return self._virtual_s

    def jump(self, seconds: float) -> None:
        """Move the clock forward."""
        self._virtual_s += seconds
        # After half a year a nanosecond is lost in rounding, and asyncio would never find a timer due.
        self._clock_resolution = max(1e-9, math.ulp(self._virtual_s))

    @property
    def waits_for_threads(self) -> bool:
        """Whether an executor job or an `at_real_speed` block is in progress."""
        return bool(self._jobs or self._client_jobs)

    @contextmanager
    def at_real_speed(self) -> Iterator[None]:
        """Run the clock at real speed for the duration of the block."""
        job = object()
        self._jobs.add(job)
        try:
            yield
        finally:
            self._jobs.discard(job)

    def timers(self) -> list[asyncio.TimerHandle]:
        """Return the pending timers."""
        return [timer for timer in vars(self)["_scheduled"] if not timer.cancelled()]

    def abort(self, error: Exception) -> None:
        """Abort the test by raising `error` from the call that runs this loop."""
        self._pacer.abort_error = error

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, func: Any, *args: Any
    ) -> "asyncio.Future[Any]":
        """Run a function in a thread. The clock does not jump until the work has ended."""
        jobs = self._client_jobs if is_client_pool(executor) else self._jobs
        future = super().run_in_executor(executor, func, *args)
        jobs.add(future)
        future.add_done_callback(jobs.discard)
        return future

    async def shutdown_default_executor(self, *args: Any) -> None:
        """Shut down the default executor at real speed, because asyncio waits for a helper thread to do it."""
        with self.at_real_speed():
            await super().shutdown_default_executor(*args)


class _PacingSelector(selectors.DefaultSelector):
    """A selector that advances the virtual clock whenever the loop would block."""

    def __init__(self, loop: VirtualTimeLoop) -> None:
        super().__init__()
        self.abort_error: Exception | None = None
        self._loop = loop
        self._busy_threads = BusyThreads()
        self._ignored_sockets: dict[int, selectors.SelectorKey] = {}
        self._unapplied_s = 0.0  # elapsed real time not yet added to the virtual clock
        self._idle_s = 0.0  # real time that the loop has waited since the last event
        self._resumed_at_s = math.inf
        self._resumed_cpu_s = 0.0

    def ignore_open_sockets(self) -> None:
        self._ignored_sockets = {key.fd: key for key in self.get_map().values()}

    def select(self, timeout: float | None = None) -> list[Any]:
        if self.abort_error is not None:
            error = self.abort_error
            self.abort_error = None
            raise error
        self._warn_if_blocked()
        if timeout is not None and timeout <= 0:
            events = super().select(0)
        else:
            events = self._advance_clock(math.inf if timeout is None else timeout)
        if events:
            self._idle_s = 0.0
        self._resumed_at_s = time.monotonic()
        self._resumed_cpu_s = time.thread_time()
        return events

    def _advance_clock(self, until_timer_s: float) -> list[Any]:
        if self._loop._jobs:
            return self._wait_in_real_time(until_timer_s)
        if self._loop._client_jobs:
            return self._wait_for_client_job(until_timer_s)
        # Check threads before polling for events. A thread posts its result before it becomes idle, so this order
        # cannot miss both.
        threads = self._busy_threads.find()
        if threads or self._has_open_socket():
            if self._idle_s < _IDLE_TIMEOUT_S:
                max_wait_s = _THREAD_POLL_S if threads else _IDLE_TIMEOUT_S - self._idle_s
                return self._wait_in_real_time(until_timer_s, max_wait_s)
            self._stop_waiting_for(threads)
        events = super().select(0)
        if events:
            return events
        if until_timer_s == math.inf:
            raise NothingWillComeError("deadlock: every task waits, and no timer or I/O is pending that could wake one")
        self._unapplied_s = self._idle_s = 0.0
        self._loop.jump(until_timer_s)
        return []

    def _wait_in_real_time(self, until_timer_s: float, max_wait_s: float = _IDLE_TIMEOUT_S) -> list[Any]:
        """Wait for I/O and add the elapsed time to the clock, but never past the next timer, to preserve order."""
        started_s = time.monotonic()
        events = super().select(min(until_timer_s - self._unapplied_s, max_wait_s))
        waited_s = time.monotonic() - started_s
        self._idle_s += waited_s
        self._unapplied_s += waited_s
        if self._unapplied_s >= min(_TICK_S, until_timer_s):
            step_s = min(self._unapplied_s, until_timer_s)
            self._unapplied_s -= step_s
            self._loop.jump(step_s)
        return events

    def _wait_for_client_job(self, until_timer_s: float) -> list[Any]:
        if self._idle_s < _CLIENT_JOB_GRACE_S:
            events = super().select(_CLIENT_JOB_GRACE_S)
            if events:
                return events
            self._idle_s += _CLIENT_JOB_GRACE_S
            self._unapplied_s += _CLIENT_JOB_GRACE_S
        return self._wait_in_real_time(until_timer_s)

    def _has_open_socket(self) -> bool:
        return any(self._ignored_sockets.get(key.fd) is not key for key in self.get_map().values())

    def _stop_waiting_for(self, threads: list[threading.Thread]) -> None:
        self._busy_threads.ignored.update(threads)
        self.ignore_open_sockets()
        source = f"the thread {threads[0].name!r}" if threads else "an open socket"
        _warn(f"{source} has been silent for {_IDLE_TIMEOUT_S:g} s, and the virtual clock no longer waits for it")

    def _warn_if_blocked(self) -> None:
        """Warn if sleeping or blocking I/O stalled the loop past a timer. CPU work, such as an import, is ignored."""
        blocked_s = time.monotonic() - self._resumed_at_s
        self._resumed_at_s = math.inf
        if blocked_s < _BLOCKED_WARNING_S:
            return
        was_computing = time.thread_time() - self._resumed_cpu_s > blocked_s * _MAX_BLOCKED_CPU_SHARE
        if not was_computing and any(timer.when() <= self._loop.time() + blocked_s for timer in self._loop.timers()):
            _warn(f"async code has blocked the event loop for {blocked_s:.1f} s, and the virtual clock stood still")


def _warn(message: str) -> None:
    warnings.warn(f"{message}. To test with the real clock, use asyncio.run", VirtualClockWarning, stacklevel=2)


def run(main: Coroutine[Any, Any, Value]) -> Value:
    """Run a test's coroutine in virtual time. Raises its exceptions, and NothingWillComeError if it hangs.

    Example:

        import asyncio
        from epochfence.testing import run

        async def a_day():
            await asyncio.sleep(86_400)  # returns at once
            return asyncio.get_running_loop().time()

        assert round(run(a_day())) == 86_400
    """
    if find_running_loop() is not None:
        raise RuntimeError(
            "run() cannot be called from a running event loop. Make the test a plain `def`, "
            "or write `await scenario()` to use the current loop and its clock"
        )
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(main)
