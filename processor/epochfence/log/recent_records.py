"""The newest records that a connection has seen, so that it need not search the log for them.

A search takes several round trips or unpacks many records, and searches wait for each other. Fenced calls ask all the
time about calls that have just ended. Committed records never change, so nothing here can be outdated.
"""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator
from typing import Any

from epochfence.log.committed_decision import CommittedDecision
from epochfence.log.interface import CommittedRecord

_MOST_BYTES = 16 << 20
"""For the decisions that were followed, and again for the results of searches."""
_OVERHEAD_BYTES = 500
"""The memory of a record's Python objects."""


class RecentRecords:
    """The newest decisions and the results of searches, each up to 16 MiB. Use it in one thread."""

    def __init__(self, decode: Callable[[CommittedRecord], CommittedDecision]) -> None:
        self._decode = decode
        self._order: deque[int] = deque()
        self._of_partition: defaultdict[int, deque[CommittedRecord]] = defaultdict(deque)
        self._of_key: dict[tuple[int, bytes | None], list[CommittedRecord]] = {}
        self._kept: OrderedDict[object, tuple[Any, int]] = OrderedDict()
        self._followed_bytes = self._kept_bytes = 0

    def follow(self, record: CommittedRecord) -> None:
        """Add the next sealed decision of its partition."""
        self._order.append(record.partition)
        self._of_partition[record.partition].append(record)
        self._of_key.setdefault((record.partition, record.key), []).append(record)
        self._followed_bytes += len(record.value or b"") + _OVERHEAD_BYTES
        self._forget_oldest()

    def precede(self, records: list[CommittedRecord]) -> None:
        """Add the decisions of a partition that came before the first followed one."""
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
        """Whether this offset is among the followed ones."""
        records = self._of_partition[partition]
        return bool(records) and records[0].offset <= offset <= records[-1].offset

    def decision(self, partition: int, seq: int) -> CommittedDecision | None:
        """The decision with this `seq`, if it was followed."""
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
        """The decisions about the same call before `later`, from the opening up to the first that is `enough`.

        None if memory lacks one of them.
        """
        before: list[CommittedDecision] = []
        for committed in self._about(later):
            if committed.offset < later.offset and committed.decision.call_seq == len(before) + 1:
                before.append(committed)
                if enough(committed) or len(before) + 1 >= later.decision.call_seq:
                    return before
        return None

    def _about(self, later: CommittedDecision) -> Iterator[CommittedDecision]:
        """The decisions in memory about the incarnation of `later`: first the searched, then the followed ones."""
        decision = later.decision
        yield from self.kept((decision.call_id, decision.incarnation)) or ()
        for record in self._of_key.get((later.partition, decision.call_id.encode()), ()):
            if (committed := self._decode(record)).decision.incarnation == decision.incarnation:
                yield committed

    def keep_first_decisions(self, later: CommittedDecision, first: list[CommittedDecision]) -> None:
        """Keep the result of a search for the decisions before `later`."""
        bodies = [body for committed in first for body in bodies_of(committed)]
        self.keep((later.decision.call_id, later.decision.incarnation), first, *bodies)

    def keep(self, name: object, value: object, *bodies: bytes | None) -> None:
        """Keep the result of a search. Its `bodies` give its size."""
        size = sum(len(body or b"") + _OVERHEAD_BYTES for body in (None, *bodies))
        self._kept_bytes += size - self._kept.pop(name, (None, 0))[1]
        self._kept[name] = value, size
        while self._kept_bytes > _MOST_BYTES:
            self._kept_bytes -= self._kept.popitem(last=False)[1][1]

    def kept(self, name: object) -> Any:
        """The value that was kept under this name, or None."""
        return self._kept.get(name, (None, 0))[0]


def bodies_of(committed: CommittedDecision) -> tuple[bytes | None, ...]:
    """The parts of a decision that may be large."""
    decision = committed.decision
    if decision.dispatch is None:
        return decision.payload, None, None
    return decision.payload, decision.dispatch.arguments, decision.dispatch.evidence
