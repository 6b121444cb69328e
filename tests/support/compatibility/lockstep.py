"""Virtual time for tasks and threads. Only one of them runs at a time, so the machine's load changes no outcome.

`epochfence.testing.run` cannot do this: it follows the real clock while a thread works.
"""

import asyncio
import selectors
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from functools import partial
from queue import SimpleQueue
from typing import Any
from unittest.mock import patch

_real_wait = threading.Condition.wait


class _Job(threading.Thread):
    """An executor's job. It runs only while the event loop waits in `resume`."""

    def __init__(self, function: Callable[[], Any]) -> None:
        super().__init__(daemon=True)
        self.future: Future[Any] = Future()
        self.is_ready: Callable[[], bool] = lambda: True
        self._function = function
        self._resumed: SimpleQueue[None] = SimpleQueue()
        self._paused: SimpleQueue[None] = SimpleQueue()

    def run(self) -> None:
        self._resumed.get()
        if self.future.set_running_or_notify_cancel():
            try:
                self.future.set_result(self._function())
            except BaseException as error:  # noqa: BLE001 - as in any executor
                self.future.set_exception(error)
        self._paused.put(None)

    def resume(self) -> None:
        """Run the job until it pauses or ends."""
        self._resumed.put(None)
        self._paused.get()

    def pause_until(self, is_ready: Callable[[], bool]) -> None:
        self.is_ready = is_ready
        self._paused.put(None)
        self._resumed.get()


def _wait(condition: Any, timeout: float | None = None) -> bool:
    """`Condition.wait`, in which futures and events block. A job pauses instead, and never times out."""
    job = threading.current_thread()
    if not isinstance(job, _Job) or timeout == 0:
        return _real_wait(condition, timeout)
    waiter = threading.Lock()
    waiter.acquire()
    condition._waiters.append(waiter)  # `notify` releases it
    condition.release()
    job.pause_until(lambda: not waiter.locked())
    condition.acquire()
    return True


class _Scheduler(selectors.SelectSelector):
    """Where the loop would wait for I/O, this resumes a job, or else moves the clock to the next timer."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self.jobs: list[_Job] = []

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout == 0:
            return []
        for job in self.jobs:
            if job.is_ready():
                job.resume()
                if job.future.done():
                    self.jobs.remove(job)
                return []
        if timeout is None:
            raise RuntimeError("deadlock: every task and thread waits")
        self.now_s += timeout
        return []


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._scheduler = _Scheduler()
        super().__init__(self._scheduler)

    def time(self) -> float:
        return self._scheduler.now_s

    def run_in_executor(self, executor: Executor | None, func: Any, *args: Any) -> "asyncio.Future[Any]":
        job = _Job(partial(func, *args))
        job.start()
        self._scheduler.jobs.append(job)
        return asyncio.wrap_future(job.future, loop=self)


def run(main: Coroutine[Any, Any, Any]) -> Any:
    """Like `asyncio.run`, for a program without sockets."""
    with patch.object(threading.Condition, "wait", _wait), asyncio.Runner(loop_factory=_Loop) as runner:
        return runner.run(main)
