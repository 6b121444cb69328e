"""An event loop with virtual time: if all tasks wait, the clock jumps to the next timer.

So a test of a call with a deadline of a day takes a millisecond, and has the same order each time. Real work cannot be
skipped, so the clock follows these rules:

1. While a job runs in an executor, as a plain tool does, the clock runs at real speed.
2. It also does while a socket is open or another thread is busy. These may never end, so after five seconds without
   an event the clock jumps again, with a warning.
3. Code that blocks the loop itself takes no virtual time. If a timer would have expired meanwhile, there is a warning.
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

from epochfence.system.threads import is_client_pool
from epochfence.testing.busy_threads import BusyThreads

Value = TypeVar("Value")

_TICK_S = 0.02
"""Real time reaches the clock in steps of at least this size, so that quick jobs leave a test's times exact."""
_CLIENT_JOB_S = 1.0
"""A job of the clients, such as a write to a journal, takes no virtual time if it ends within this time."""
_SILENCE_S = 5.0
_BLOCKED_S = 0.5
_BLOCKED_CPU_SHARE = 0.02
_THREAD_POLL_S = 0.002


class NothingWillComeError(RuntimeError):
    """All tasks wait for something that will never happen. The test, or the tested program, hangs."""


class VirtualClockWarning(RuntimeWarning):
    """The test may end differently under the real clock, because it does real work that the virtual clock skips."""


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer when every task waits. `time()` begins at 0, in seconds."""

    def __init__(self) -> None:
        self._virtual_s = 0.0
        self._jobs: set[object] = set()
        self._client_jobs: set[object] = set()
        self._pacer = _PacingSelector(self)
        super().__init__(self._pacer)
        self._pacer.ignore_open_sockets()  # the loop's own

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
        """Whether a thread is still working."""
        return bool(self._jobs or self._client_jobs)

    @contextmanager
    def at_real_speed(self) -> Iterator[None]:
        """In this block the clock does not jump."""
        job = object()
        self._jobs.add(job)
        try:
            yield
        finally:
            self._jobs.discard(job)

    def timers(self) -> list[asyncio.TimerHandle]:
        """The timers that have not expired."""
        return [timer for timer in vars(self)["_scheduled"] if not timer.cancelled()]

    def abort(self, error: Exception) -> None:
        """End the test: the function that runs this loop raises `error`."""
        self._pacer.error = error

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
        """End the default executor. This waits for a thread of its own."""
        with self.at_real_speed():
            await super().shutdown_default_executor(*args)


class _PacingSelector(selectors.DefaultSelector):
    """Moves the loop's clock by the rules of this module, each time that the loop would wait."""

    def __init__(self, loop: VirtualTimeLoop) -> None:
        super().__init__()
        self.error: Exception | None = None
        self._loop = loop
        self._threads = BusyThreads()
        self._ignored_sockets: dict[int, selectors.SelectorKey] = {}
        self._unbooked_s = 0.0
        """Real time that is not on the clock yet."""
        self._silent_s = 0.0
        """Real time that the loop has waited since the last event."""
        self._resumed_s = math.inf
        self._resumed_cpu_s = 0.0

    def ignore_open_sockets(self) -> None:
        self._ignored_sockets = {key.fd: key for key in self.get_map().values()}

    def select(self, timeout: float | None = None) -> list[Any]:
        if self.error is not None:
            error = self.error
            self.error = None
            raise error
        self._warn_if_blocked()
        if timeout is not None and timeout <= 0:
            events = super().select(0)
        else:
            events = self._pass_time(math.inf if timeout is None else timeout)
        if events:
            self._silent_s = 0.0
        self._resumed_s = time.monotonic()
        self._resumed_cpu_s = time.thread_time()
        return events

    def _pass_time(self, until_timer_s: float) -> list[Any]:
        if self._loop._jobs:
            return self._wait(until_timer_s)
        if self._loop.waits_for_threads:
            return self._wait_for_client_job(until_timer_s)
        # Threads come before events: a thread reports its result before it becomes idle.
        threads = self._threads.find()
        if threads or self._has_open_socket():
            if self._silent_s < _SILENCE_S:
                return self._wait(until_timer_s, _THREAD_POLL_S if threads else _SILENCE_S - self._silent_s)
            self._stop_waiting_for(threads)
        events = super().select(0)
        if events:
            return events
        if until_timer_s == math.inf:
            raise NothingWillComeError("every task waits, and no event can wake one")
        self._unbooked_s = self._silent_s = 0.0
        self._loop.jump(until_timer_s)
        return []

    def _wait(self, until_timer_s: float, longest_s: float = _SILENCE_S) -> list[Any]:
        """Wait for an event in real time, and move the clock along. It stops at each timer, to keep their order."""
        began_s = time.monotonic()
        events = super().select(min(until_timer_s - self._unbooked_s, longest_s))
        waited_s = time.monotonic() - began_s
        self._silent_s += waited_s
        self._unbooked_s += waited_s
        if self._unbooked_s >= min(_TICK_S, until_timer_s):
            step_s = min(self._unbooked_s, until_timer_s)
            self._unbooked_s -= step_s
            self._loop.jump(step_s)
        return events

    def _wait_for_client_job(self, until_timer_s: float) -> list[Any]:
        if self._silent_s < _CLIENT_JOB_S:
            events = super().select(_CLIENT_JOB_S)
            if events:
                return events
            self._silent_s += _CLIENT_JOB_S
            self._unbooked_s += _CLIENT_JOB_S
        return self._wait(until_timer_s)

    def _has_open_socket(self) -> bool:
        return any(self._ignored_sockets.get(key.fd) is not key for key in self.get_map().values())

    def _stop_waiting_for(self, threads: list[threading.Thread]) -> None:
        self._threads.ignored.update(threads)
        self.ignore_open_sockets()
        what = f"the thread {threads[0].name!r}" if threads else "an open socket"
        _warn(f"{what} has been silent for {_SILENCE_S:g} s, and the virtual clock no longer waits for it")

    def _warn_if_blocked(self) -> None:
        """Computing, such as a slow import, is no reason for a warning. Sleeping and blocking I/O are."""
        blocked_s = time.monotonic() - self._resumed_s
        self._resumed_s = math.inf
        if blocked_s < _BLOCKED_S or time.thread_time() - self._resumed_cpu_s > blocked_s * _BLOCKED_CPU_SHARE:
            return
        if any(timer.when() <= self._loop.time() + blocked_s for timer in self._loop.timers()):
            _warn(f"async code has blocked the event loop for {blocked_s:.1f} s, and the virtual clock stood still")


def _warn(what: str) -> None:
    warnings.warn(f"{what}. To test with the real clock, use asyncio.run", VirtualClockWarning, stacklevel=2)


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
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(main)
