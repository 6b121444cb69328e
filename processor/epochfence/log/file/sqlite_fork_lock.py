"""Make fork() safe while other threads use SQLite.

SQLite has process-wide mutexes. If a thread holds one during a fork, the child inherits it locked and hangs on its next
SQLite call. So SQLite is used inside `with sqlite_fork_guard:`, and a fork waits for other threads to leave.
"""

import os
import threading
from collections.abc import Callable

_FORK_WAIT_TIMEOUT_S = 1.0
"""A thread that takes longer is waiting for another process's transaction, and holds none of those mutexes."""


class _SqliteForkGuard:
    """A reentrant shared lock: any number of threads may hold it, and only a fork excludes them."""

    def __init__(self) -> None:
        self._condition = threading.Condition(threading.Lock())
        self._depth_by_thread: dict[int, int] = {}
        self._forking_threads: set[int] = set()
        """A set rather than a counter: a fork already under way at import time runs only the after-fork hooks."""
        self.before_fork: list[Callable[[], None]] = []
        """Callbacks run after waiting for the other threads. They must not enter the guard."""
        os.register_at_fork(
            before=self._before_fork, after_in_parent=self._after_in_parent, after_in_child=self._after_in_child
        )

    def __enter__(self) -> None:
        thread = threading.get_ident()
        # Re-entry is the hot path. It needs no lock, since each thread changes only its own depth.
        if thread in self._depth_by_thread:
            self._depth_by_thread[thread] += 1
            return
        with self._condition:
            while self._forking_threads:
                self._condition.wait()
            self._depth_by_thread[thread] = 1

    def __exit__(self, *_: object) -> None:
        thread = threading.get_ident()
        if self._depth_by_thread[thread] > 1:
            self._depth_by_thread[thread] -= 1
            return
        with self._condition:
            del self._depth_by_thread[thread]
            if self._forking_threads:
                self._condition.notify_all()

    def _before_fork(self) -> None:
        thread = threading.get_ident()
        with self._condition:
            self._forking_threads.add(thread)
            self._condition.wait_for(lambda: self._depth_by_thread.keys() <= {thread}, _FORK_WAIT_TIMEOUT_S)
            for callback in self.before_fork:
                callback()

    def _after_in_parent(self) -> None:
        with self._condition:
            self._forking_threads.discard(threading.get_ident())
            self._condition.notify_all()

    def _after_in_child(self) -> None:
        # Another thread of the parent may have held the condition's lock, too.
        self._condition = threading.Condition(threading.Lock())
        survivor = threading.get_ident()
        self._depth_by_thread = {thread: depth for thread, depth in self._depth_by_thread.items() if thread == survivor}
        self._forking_threads = set()


sqlite_fork_guard = _SqliteForkGuard()
