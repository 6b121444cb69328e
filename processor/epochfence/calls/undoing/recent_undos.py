"""The default journal of a `Fence`: a bounded in-memory cache of completed undos.

Losing an entry is safe, because the `undos` ledger in the log is the durable record for all replicas. A cache hit
avoids reading that ledger, and lets a resent OK result carry the id of the original execution.
"""

import threading
from collections.abc import Mapping, Sequence

from epochfence.clients.journal.interfaces import Done
from epochfence.system.bounded_dict import BoundedDict

_MAX_KEYS = 10_000


class RecentDoneKeys:
    """A thread-safe, in-memory `DoneJournal` for a single compensator."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entry_by_key: BoundedDict[str, Done] = BoundedDict(_MAX_KEYS)

    def done_keys(self, topic_id: str, name: str) -> "RecentDoneKeys":
        return self

    def positions(self) -> dict[int, int]:
        return {}

    def move(self, next_offsets: Mapping[int, int]) -> None:
        """Do nothing: saved offsets would not survive a restart."""

    def done(self, keys: Sequence[str]) -> list[Done | None]:
        with self._lock:
            return [self._entry_by_key.get(key) for key in keys]

    def finish(self, done: Sequence[Done], now_ms: int) -> list[Done]:
        with self._lock:
            return [self._entry_by_key.setdefault(entry.key, entry) for entry in done]

    def forget(self, done_before_ms: int) -> int:
        """Do nothing: entries are evicted by count, not by age."""
        return 0
