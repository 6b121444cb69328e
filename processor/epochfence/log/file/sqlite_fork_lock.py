"""Make fork() safe while other threads use SQLite.

SQLite has process-wide mutexes. If a thread holds one during a fork, the child inherits it locked and hangs on its next
SQLite call. So SQLite is used inside `with sqlite_fork_guard:`, and a fork waits for other threads to leave.
"""

import os
import threading
from collections.abc import Callable

_MOST_S = 1.0
"""A thread that takes longer is waiting for another process's transaction, and holds none of those mutexes."""


class _SqliteUse:
    """A reentrant shared lock: any number of threads may hold it, and only a fork excludes them."""

    def __init__(self) -> None:
        self._changed = threading.Condition(threading.Lock())
        self._inside: dict[int, int] = {}
        self._forks: set[int] = set()
        """A set rather than a counter: a fork already under way at import time runs only the after-fork hooks."""
        self.before_fork: list[Callable[[], None]] = []
        """Callbacks run after waiting for the other threads. They must not enter the guard."""
        os.register_at_fork(
            before=self._before_fork, after_in_parent=self._after_in_parent, after_in_child=self._after_in_child
        )

    def __enter__(self) -> None:
        thread = threading.get_ident()
        # Re-entry is the hot path. It needs no lock, since each thread changes only its own depth.
        if thread in self._inside:
            self._inside[thread] += 1
            return
        with self._changed:
            while self._forks:
                self._changed.wait()
            self._inside[thread] = 1

    def __exit__(self, *_: object) -> None:
        thread = threading.get_ident()
        if self._inside[thread] > 1:
            self._inside[thread] -= 1
            return
        with self._changed:
            del self._inside[thread]
            if self._forks:
                self._changed.notify_all()

    def _before_fork(self) -> None:
        with self._changed:
            self._forks.add(threading.get_ident())
            self._changed.wait_for(lambda: self._inside.keys() <= {threading.get_ident()}, _MOST_S)
            for prepare in self.before_fork:
                prepare()

    def _after_in_parent(self) -> None:
        with self._changed:
            self._forks.discard(threading.get_ident())
            self._changed.notify_all()

    def _after_in_child(self) -> None:
        # Another thread of the parent may have held the condition's lock, too.
        self._changed = threading.Condition(threading.Lock())
        own = threading.get_ident()
        self._inside = {thread: times for thread, times in self._inside.items() if thread == own}
        self._forks = set()


sqlite_use = _SqliteUse()
