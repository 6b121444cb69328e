"""Lets a program fork while its other threads use SQLite.

SQLite has locks for the whole process. If a thread holds one of them at a fork, the child gets it locked, and hangs at
its next use of SQLite. So each use is in a block `with sqlite_use:`. A fork waits for the blocks of other threads.
"""

import os
import threading
from collections.abc import Callable

_MOST_S = 1.0
"""A fork waits no longer. A thread that stays longer waits for another process's transaction, without those locks."""


class _SqliteUse:
    """A context manager for any number of threads, which wait only for a fork. A thread may enter it again inside."""

    def __init__(self) -> None:
        self._changed = threading.Condition(threading.Lock())
        self._inside: dict[int, int] = {}
        """How often each thread has entered it."""
        self._forks: set[int] = set()
        """The threads that are forking. A fork that began before this import calls only the handlers for its end."""
        self.before_fork: list[Callable[[], None]] = []
        """A fork calls these after it has waited for the other threads. They use SQLite without a block."""
        os.register_at_fork(
            before=self._before_fork, after_in_parent=self._after_in_parent, after_in_child=self._after_in_child
        )

    def __enter__(self) -> None:
        thread = threading.get_ident()
        if thread in self._inside:  # each statement of a transaction comes here, and only this thread changes its count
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
