"""A per-connection cache of recent decisions and of log search results.

Clients constantly query calls that have just finished, and log searches are slow and run one at a time. Committed
records are immutable, so entries never go stale. `seq` numbers a partition's decisions without gaps, and `call_seq`
numbers those of one call.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from typing import Any

from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import CommittedRecord

_MAX_BYTES = 16 << 20
"""Applies separately to the tail and to the search results."""
_OVERHEAD_BYTES = 500
"""Estimated Python object overhead per record."""


class RecentRecords:
    """The connection appends every decision that it reads, so each partition's tail has no gaps. Not thread-safe."""

    def __init__(self, decode: Callable[[CommittedRecord], CommittedDecision]) -> None:
        self._decode = decode
        self._eviction_order: deque[int] = deque()  # the partition of each record in the tail, oldest first
        self._tail_by_partition: defaultdict[int, deque[CommittedRecord]] = defaultdict(deque)
        self._tail_by_key: dict[tuple[int, bytes | None], list[CommittedRecord]] = {}
        self._search_results: OrderedDict[object, tuple[Any, int]] = OrderedDict()  # (result, bytes), oldest first
        self._tail_bytes = self._search_bytes = 0

    def append(self, record: CommittedRecord) -> None:
        self._eviction_order.append(record.partition)
        self._tail_by_partition[record.partition].append(record)
        self._tail_by_key.setdefault((record.partition, record.key), []).append(record)
        self._tail_bytes += len(record.value or b"") + _OVERHEAD_BYTES
        self._evict_oldest()

    def prepend(self, records: list[CommittedRecord]) -> None:
        """Add the decisions that directly precede a partition's cached tail."""
        for record in reversed(records):
            self._eviction_order.appendleft(record.partition)
            self._tail_by_partition[record.partition].appendleft(record)
            self._tail_by_key.setdefault((record.partition, record.key), []).insert(0, record)
            self._tail_bytes += len(record.value or b"") + _OVERHEAD_BYTES
        self._evict_oldest()

    def _evict_oldest(self) -> None:
        while self._tail_bytes > _MAX_BYTES:
            oldest = self._tail_by_partition[self._eviction_order.popleft()].popleft()
            self._tail_bytes -= len(oldest.value or b"") + _OVERHEAD_BYTES
            same_key = self._tail_by_key[oldest.partition, oldest.key]
            del same_key[0]
            if not same_key:
                del self._tail_by_key[oldest.partition, oldest.key]

    def covers(self, partition: int, offset: int) -> bool:
        records = self._tail_by_partition[partition]
        return bool(records) and records[0].offset <= offset <= records[-1].offset

    def get_newest(self, partition: int, key: bytes) -> CommittedDecision | None:
        records = self._tail_by_key.get((partition, key))
        return self._decode(records[-1]) if records else None

    def get_decision(self, partition: int, seq: int) -> CommittedDecision | None:
        records = self._tail_by_partition[partition]
        if not records:
            return None
        distance = self._decode(records[-1]).decision.seq - seq
        if not 0 <= distance < len(records):
            return None
        committed = self._decode(records[-1 - distance])
        return committed if committed.decision.seq == seq else None

    def get_earlier_decisions(
        self, later: CommittedDecision, stop_at: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision] | None:
        """Return the same call's decisions before `later`, oldest first, or None if any is not cached.

        Stops after the first one that satisfies `stop_at`.
        """
        earlier: list[CommittedDecision] = []
        next_call_seq = 1
        for committed in self._iter_same_call(later):
            if committed.offset >= later.offset or committed.decision.call_seq != next_call_seq:
                continue  # too new, already taken from the other cache, or after a gap
            earlier.append(committed)
            next_call_seq += 1
            if stop_at(committed) or next_call_seq >= later.decision.call_seq:
                return earlier
        return None

    def _iter_same_call(self, later: CommittedDecision) -> Iterator[CommittedDecision]:
        """Yield the cached decisions with the same call id and incarnation: search results first, then the tail."""
        decision = later.decision
        yield from self.get_cached((decision.call_id, decision.incarnation)) or ()
        for record in self._tail_by_key.get((later.partition, decision.call_id.encode()), ()):
            if (committed := self._decode(record)).decision.incarnation == decision.incarnation:
                yield committed

    def cache_earlier_decisions(self, later: CommittedDecision, earlier: list[CommittedDecision]) -> None:
        bodies = [body for committed in earlier for body in get_bodies(committed)]
        self.cache_result((later.decision.call_id, later.decision.incarnation), earlier, *bodies)

    def cache_result(self, cache_key: object, value: object, *bodies: bytes | None) -> None:
        """Cache a search result. `bodies` are its large fields, used to estimate its size."""
        size = _OVERHEAD_BYTES + sum(len(body or b"") + _OVERHEAD_BYTES for body in bodies)
        _, replaced_size = self._search_results.pop(cache_key, (None, 0))
        self._search_bytes += size - replaced_size
        self._search_results[cache_key] = value, size
        while self._search_bytes > _MAX_BYTES:
            _, (_, evicted_size) = self._search_results.popitem(last=False)
            self._search_bytes -= evicted_size

    def get_cached(self, cache_key: object) -> Any:
        value, _ = self._search_results.get(cache_key, (None, 0))
        return value


def get_bodies(committed: CommittedDecision) -> tuple[bytes | None, ...]:
    """Return the fields of a decision that may be large."""
    decision = committed.decision
    if decision.dispatch is None:
        return decision.payload, None, None
    return decision.payload, decision.dispatch.arguments, decision.dispatch.evidence
