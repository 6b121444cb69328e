"""A thread pool that keeps working during interpreter shutdown.

Closing a `Fence` runs pending undos, often from an `atexit` handler. The standard executor cannot do that:

1. ThreadPoolExecutor rejects new work once the main thread has returned.
2. Python 3.12 cannot start threads in `atexit` handlers, or (before 3.12.3) at all after the main thread has returned.

So this pool uses daemon threads, which run until the last handler has finished. On 3.12 it can fall back on spare
threads that were started in advance.
"""

import atexit
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from queue import Empty, SimpleQueue
from typing import Any, ParamSpec, TypeAlias, TypeVar

Value = TypeVar("Value")
Params = ParamSpec("Params")
_Job: TypeAlias = "tuple[Future[Any], Callable[[], Any]]"
_Inbox: TypeAlias = "SimpleQueue[_Job | None]"

_MAX_IDLE_S = 5.0
_SPARE_THREADS = 8 if sys.version_info[:2] == (3, 12) else 0


class _ProcessState:
    """Shutdown state shared by all pools. It is reset after a fork, since the child has none of the threads."""

    def __init__(self) -> None:
        self.reset()
        os.register_at_fork(after_in_child=self.reset)
        atexit.register(self._on_exit)

    def reset(self) -> None:
        self.running_jobs: set[Future[Any]] = set()
        self.exit_callbacks: list[Callable[[], None]] = []
        self._watcher: threading.Thread | None = None
        self.exit_deadline_s: float | None = None
        self._spare_count = 0
        self._idle_spares = threading.Semaphore(0)
        self._spare_queue: SimpleQueue[Callable[[], None]] = SimpleQueue()

    def _on_exit(self) -> None:
        """Close whatever other `atexit` handlers left open, then wait so that exit does not interrupt running jobs."""
        while self.exit_callbacks:
            self.exit_callbacks.pop()()
        remaining_s = None if self.exit_deadline_s is None else max(0, self.exit_deadline_s - time.monotonic())
        wait(self.running_jobs.copy(), remaining_s)

    def start_exit_watcher(self) -> None:
        """Emulate `atexit` in a `multiprocessing` child, which skips those handlers but joins non-daemon threads."""
        multiprocessing = sys.modules.get("multiprocessing")
        if self._watcher is None and multiprocessing is not None and multiprocessing.parent_process() is not None:
            self._watcher = threading.Thread(target=self._watch_for_exit, name="epochfence-end", daemon=False)
            with suppress(RuntimeError):
                self._watcher.start()

    def _watch_for_exit(self) -> None:
        def blocks_exit(thread: threading.Thread) -> bool:
            return thread.is_alive() and not thread.daemon and thread is not self._watcher

        while thread := next(filter(blocks_exit, threading.enumerate()), None):
            thread.join()
        self._on_exit()

    def start_spares(self) -> None:
        with suppress(RuntimeError):
            while self._spare_count < _SPARE_THREADS:
                threading.Thread(target=self._run_spare, name="epochfence-spare", daemon=True).start()
                self._spare_count += 1
                self._idle_spares.release()

    def _run_spare(self) -> None:
        while True:
            self._spare_queue.get()()
            self._idle_spares.release()

    def start_thread(self, target: Callable[[], None], name: str) -> None:
        """Run `target` in a new thread, or in a spare one during shutdown. Raise RuntimeError if both fail."""
        try:
            threading.Thread(target=target, name=name, daemon=True).start()
        except RuntimeError as error:
            if not _is_shutdown_error(error) or not self._idle_spares.acquire(blocking=False):
                raise
            self._spare_queue.put(target)


_process_state = _ProcessState()


def limit_wait_at_exit(seconds: float | None) -> None:
    """Set a deadline, `seconds` from now, after which exit no longer waits for running jobs. None removes it."""
    _process_state.exit_deadline_s = None if seconds is None else time.monotonic() + seconds


def start_spare_threads() -> None:
    _process_state.start_spares()


@contextmanager
def close_at_exit(close: Callable[[], None]) -> Iterator[None]:
    atexit.register(close)
    _process_state.exit_callbacks.append(close)
    _process_state.start_exit_watcher()
    try:
        yield
    finally:
        atexit.unregister(close)
        with suppress(ValueError):
            _process_state.exit_callbacks.remove(close)


def _is_shutdown_error(error: RuntimeError) -> bool:
    return "shutdown" in str(error)


class ThreadPool(ThreadPoolExecutor):
    """A pool of daemon threads that accepts work even in `atexit` handlers.

    It subclasses ThreadPoolExecutor only because `loop.set_default_executor` requires that. With one thread, jobs run
    in order. Idle threads are reused LIFO, so few hold thread-local connections and the rest time out. The last thread
    exits on `shutdown` or when the pool is garbage collected.
    """

    def __init__(self, max_threads: int, name: str) -> None:
        self._workers = _Workers(max_threads, name)
        weakref.finalize(self, self._workers.close).atexit = False

    def submit(
        self, function: Callable[Params, Value], /, *args: Params.args, **kwargs: Params.kwargs
    ) -> "Future[Value]":
        """Schedule the function. If no thread can be started, raise RuntimeError and never run it."""
        future: Future[Value] = Future()
        self._workers.assign((future, partial(function, *args, **kwargs)))
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting jobs. Queued jobs still run: `cancel_futures` is ignored."""
        self._workers.shut_down(wait=wait)


class _Workers:
    """A pool's threads, each identified by its inbox. Separate from the pool so that they do not keep it alive."""

    def __init__(self, max_threads: int, name: str) -> None:
        self._max_threads = max_threads
        self._names = (f"{name}_{number}" for number in count())
        self._lock = threading.Lock()
        self._thread_ended = threading.Condition(self._lock)
        self._alive: set[_Inbox] = set()
        self._idle: list[_Inbox] = []
        self._backlog: deque[_Job] = deque()
        self._is_closed = False

    def assign(self, job: _Job) -> None:
        with self._lock:
            if self._is_closed:
                raise RuntimeError("cannot schedule new futures after shutdown")
            if not self._idle and len(self._alive) < self._max_threads:
                self._start_thread()
            if self._idle:
                self._idle.pop().put(job)
            else:
                self._backlog.append(job)

    def close(self) -> None:
        """Tell idle threads to exit. Lock-free, because the garbage collector may call it while the lock is held."""
        self._is_closed = True
        for inbox in self._idle.copy():
            inbox.put(None)

    def shut_down(self, *, wait: bool) -> None:
        with self._lock:
            self.close()
            while wait and self._alive:
                self._thread_ended.wait()

    def _start_thread(self) -> None:
        inbox: _Inbox = SimpleQueue()
        try:
            _process_state.start_thread(partial(self._run_worker, inbox), next(self._names))
        except RuntimeError as error:
            # During interpreter shutdown, the job can wait in the backlog for an existing thread.
            if not _is_shutdown_error(error) or not self._alive:
                raise
        else:
            self._alive.add(inbox)
            self._idle.append(inbox)

    def _run_worker(self, inbox: _Inbox) -> None:
        release_worker = partial(self._release_worker, inbox)
        while (job := self._wait_for_job(inbox)) is not None:
            _run_job(*job, release_worker)
            del job  # an idle thread must not keep the job's objects alive
        with self._lock:
            self._alive.discard(inbox)
            self._thread_ended.notify_all()

    def _wait_for_job(self, inbox: _Inbox) -> "_Job | None":
        """Return the next job, or None to exit. The last thread stays, as 3.12 could not replace it at exit."""
        with suppress(Empty):
            return inbox.get(timeout=_MAX_IDLE_S)
        with self._lock:
            # If the inbox is no longer idle, `assign` gave it a job just after the timeout.
            if inbox in self._idle and len(self._alive) > 1:
                self._idle.remove(inbox)
                self._alive.remove(inbox)
                return None
        return inbox.get()

    def _release_worker(self, inbox: _Inbox) -> None:
        with self._lock:
            if self._backlog:
                inbox.put(self._backlog.popleft())
                return
            self._idle.append(inbox)
            # Check after the append, so that either this or a concurrent `close` stops the thread.
            if self._is_closed:
                inbox.put(None)


def _run_job(future: "Future[Any]", function: Callable[[], Any], release_worker: Callable[[], None]) -> None:
    if not future.set_running_or_notify_cancel():
        release_worker()
        return
    _process_state.running_jobs.add(future)
    try:
        resolve_future = partial(future.set_result, function())
    except BaseException as error:  # noqa: BLE001 - the future raises it
        resolve_future = partial(future.set_exception, error)
    # Free the worker before resolving the future, so that the caller's next job can reuse it.
    release_worker()
    _process_state.running_jobs.discard(future)
    resolve_future()
    # Avoid a reference cycle through the exception's traceback, which holds this frame.
    del resolve_future, future, function
