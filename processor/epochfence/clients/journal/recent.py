"""The journal of a fence that was given none. It has only the newest done keys, so its memory is bounded.

A fence does not depend on a done key: the ledger `undos` says which undos have run, to this process as to a replica or
a new start. A key saves reading that ledger, and lets a repeated OK name the first execution.
"""

import threading
from collections.abc import Mapping, Sequence

from epochfence.clients.journal.interfaces import Done
from epochfence.system.bounded_dict import BoundedDict

_MAX_KEYS = 10_000


class RecentDoneKeys:
    """A `DoneJournal` in memory for one compensator. Threads may share it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._done: BoundedDict[str, Done] = BoundedDict(_MAX_KEYS)

    def done_keys(self, topic_id: str, name: str) -> "RecentDoneKeys":
        """The journal of its one compensator."""
        return self

    def positions(self) -> dict[int, int]:
        """There are none, because no start comes before this one."""
        return {}

    def move(self, next_offsets: Mapping[int, int]) -> None:
        """No later start could read the positions."""

    def done(self, keys: Sequence[str]) -> list[Done | None]:
        """For each key its entry, or None if it is not done or was dropped."""
        with self._lock:
            return [self._done.get(key) for key in keys]

    def finish(self, done: Sequence[Done], now_ms: int) -> list[Done]:
        """Record keys as done. Returns for each key the first entry, which may be of another execution."""
        with self._lock:
            return [self._done.setdefault(entry.key, entry) for entry in done]

    def forget(self, done_before_ms: int) -> int:
        """Keys are dropped by their number, not by their age."""
        return 0
