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

_MOST_BYTES = 16 << 20
"""Applies separately to the tail and to the search results."""
_OVERHEAD_BYTES = 500
"""Estimated Python object overhead per record."""


class RecentRecords:
    """Caches the contiguous tail of each `decisions` partition, plus search results. Not thread-safe."""

    def __init__(self, decode: Callable[[CommittedRecord], CommittedDecision]) -> None:
        self._decode = decode
        self._order: deque[int] = deque()
        """The partition of each record in the tail, oldest first."""
        self._of_partition: defaultdict[int, deque[CommittedRecord]] = defaultdict(deque)
        self._of_key: dict[tuple[int, bytes | None], list[CommittedRecord]] = {}
        self._kept: OrderedDict[object, tuple[Any, int]] = OrderedDict()
        """Cache key -> (result, size in bytes), oldest first."""
        self._followed_bytes = self._kept_bytes = 0

    def follow(self, record: CommittedRecord) -> None:
        self._order.append(record.partition)
        self._of_partition[record.partition].append(record)
        self._of_key.setdefault((record.partition, record.key), []).append(record)
        self._followed_bytes += len(record.value or b"") + _OVERHEAD_BYTES
        self._forget_oldest()

    def precede(self, records: list[CommittedRecord]) -> None:
        """Add the decisions that directly precede a partition's cached tail."""
        for record in reversed(records):
            self._order.appendleft(record.partition)
            self._of_partition[record.partition].appendleft(record)
            self._of_key.setdefault((record.partition, record.key), []).insert(0, record)
            self._followed_bytes += len(record.value or b"") + _OVERHEAD_BYTES
        self._forget_oldest()

    def _forget_oldest(self) -> None:
        while self._followed_bytes > _MOST_BYTES:
            oldest = self._of_partition[self._order.popleft()].popleft()
            self._followed_bytes -= len(oldest.value or b"") + _OVERHEAD_BYTES
            same = self._of_key[oldest.partition, oldest.key]
            del same[0]
            if not same:
                del self._of_key[oldest.partition, oldest.key]

    def has(self, partition: int, offset: int) -> bool:
        records = self._of_partition[partition]
        return bool(records) and records[0].offset <= offset <= records[-1].offset

    def decision(self, partition: int, seq: int) -> CommittedDecision | None:
        records = self._of_partition[partition]
        if not records:
            return None
        back = self._decode(records[-1]).decision.seq - seq
        if not 0 <= back < len(records):
            return None
        committed = self._decode(records[-1 - back])
        if committed.decision.seq != seq:
            return None
        return committed

    def before(
        self, later: CommittedDecision, enough: Callable[[CommittedDecision], bool]
    ) -> list[CommittedDecision] | None:
        """Return the same call's decisions before `later`, oldest first, or None if any is not cached.

        Stops after the first one that satisfies `stop_at`.
        """
        before: list[CommittedDecision] = []
        for committed in self._about(later):
            if committed.offset < later.offset and committed.decision.call_seq == len(before) + 1:
                before.append(committed)
                if enough(committed) or len(before) + 1 >= later.decision.call_seq:
                    return before
        return None

    def _about(self, later: CommittedDecision) -> Iterator[CommittedDecision]:
        """Yield the cached decisions with the same call id and incarnation: search results first, then the tail."""
        decision = later.decision
        yield from self.kept((decision.call_id, decision.incarnation)) or ()
        for record in self._of_key.get((later.partition, decision.call_id.encode()), ()):
            if (committed := self._decode(record)).decision.incarnation == decision.incarnation:
                yield committed

    def keep_first_decisions(self, later: CommittedDecision, first: list[CommittedDecision]) -> None:
        bodies = [body for committed in first for body in bodies_of(committed)]
        self.keep((later.decision.call_id, later.decision.incarnation), first, *bodies)

    def keep(self, name: object, value: object, *bodies: bytes | None) -> None:
        """Cache a search result. `bodies` are its large fields, used to estimate its size."""
        size = sum(len(body or b"") + _OVERHEAD_BYTES for body in (None, *bodies))
        self._kept_bytes += size - self._kept.pop(name, (None, 0))[1]
        self._kept[name] = value, size
        while self._kept_bytes > _MOST_BYTES:
            self._kept_bytes -= self._kept.popitem(last=False)[1][1]

    def kept(self, name: object) -> Any:
        return self._kept.get(name, (None, 0))[0]


def bodies_of(committed: CommittedDecision) -> tuple[bytes | None, ...]:
    """Return the fields of a decision that may be large."""
    decision = committed.decision
    if decision.dispatch is None:
        return decision.payload, None, None
    return decision.payload, decision.dispatch.arguments, decision.dispatch.evidence
