"""One partition of the topics, as a processor sees it of Kafka: transactions that are open, and what is committed."""

from bisect import bisect_left
from collections.abc import Iterator
from dataclasses import dataclass
from operator import attrgetter
from typing import NamedTuple

from epochfence.log.committed_decision import CommittedDecision, decode_committed
from epochfence.log.interface import Bounds, CommittedRecord, LogRecord, TopicLayout
from epochfence.log.sealed_records import SealFilter
from epochfence.operations.repair import RepairPlanner
from epochfence.protocol.admission import Parameters
from epochfence.wire.codec import CHECKPOINT_KEY, NoLookup, OutputDecoder, build_event_decoders
from tests.support.independent.log import Record

_OFFSET = attrgetter("offset")


class Place(NamedTuple):
    """A partition of a topic."""

    topic: str
    partition: int


@dataclass(slots=True)
class _Written:
    """A record of a transaction. `committed` is None until the marker of its partition comes."""

    record: LogRecord
    producer: str
    committed: bool | None = None


class SeededLog:
    """A PartitionHistory. Aborted records and control records take offsets and are never read.

    `broker_of`: of each topic the broker that leads this partition of it; the broker's clock is what it stamps.
    """

    def __init__(self, number: int, facts: TopicLayout, broker_of: dict[str, int]) -> None:
        self.number = number
        self.broker_of = broker_of
        self.decisions: list[CommittedDecision] = []
        """Those that count."""
        self.void = 0
        """Decisions that are visible and do not count."""
        self.was_table_cut = False
        self._facts = facts
        self._records: dict[str, list[LogRecord]] = {name: [] for name in broker_of}
        """Up to the last stable offset."""
        self._ends = dict.fromkeys(broker_of, 0)
        self._unstable: dict[str, list[_Written]] = {name: [] for name in broker_of}
        """From the first record on that is in an open transaction."""
        self._decoder = OutputDecoder(NoLookup())
        self._sealed = SealFilter(facts.decisions_topic, self._decoder)

    # ---- History --------------------------------------------------------------------------------------------------

    def bounds(self, topic: str) -> Bounds:
        """See PartitionHistory."""
        return Bounds(0, self._ends[topic])

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        """See PartitionHistory. Who reads to an end waits before that until `has_open` is not so any more."""
        records = self._records[topic]
        first = bisect_left(records, start, key=_OFFSET)
        return iter(records[first : bisect_left(records, end, key=_OFFSET)])

    @property
    def has_open(self) -> bool:
        """Whether the last stable offset of an output is below its high watermark."""
        return bool(self._unstable[self._facts.decisions_topic] or self._unstable[self._facts.table_topic])

    def last_record(self, topic: str) -> LogRecord | None:
        """The newest committed record."""
        return self._records[topic][-1] if self._records[topic] else None

    def fetch_stable_offset(self, topic: str) -> int:
        """The last stable offset."""
        return self._unstable[topic][0].record.offset if self._unstable[topic] else self._ends[topic]

    # ---- writing --------------------------------------------------------------------------------------------------

    def append(self, topic: str, key: bytes, value: bytes | None, timestamp_ms: int) -> int:
        """An input record. Returns its offset."""
        record = self._next(topic, key, value, timestamp_ms)
        if self._unstable[topic]:
            self._unstable[topic].append(_Written(record, "", committed=True))
        else:
            self._records[topic].append(record)
        return record.offset

    def _next(self, topic: str, key: bytes, value: bytes | None, timestamp_ms: int) -> LogRecord:
        offset = self._ends[topic]
        self._ends[topic] = offset + 1
        return LogRecord(offset, timestamp_ms, key, value)

    def is_open(self, topic: str, producer: str) -> bool:
        """Whether this producer has a transaction open there."""
        return any(one.producer == producer and one.committed is None for one in self._unstable[topic])

    def write(self, topic: str, producer: str, key: bytes, value: bytes | None, timestamp_ms: int) -> None:
        """A record of a transaction. Nobody reads it before the marker comes."""
        self._unstable[topic].append(_Written(self._next(topic, key, value, timestamp_ms), producer))

    def mark(self, topic: str, producer: str, commit: bool) -> list[CommittedDecision]:
        """The coordinator's word of how the transaction ended comes. Returns the decisions that count from now on."""
        unstable = self._unstable[topic]
        for one in unstable:
            if one.producer == producer and one.committed is None:
                one.committed = commit
        self._ends[topic] += 1  # the control record
        stable = next((at for at, one in enumerate(unstable) if one.committed is None), len(unstable))
        visible = [one.record for one in unstable[:stable] if one.committed]
        del unstable[:stable]
        self._records[topic] += visible
        return self._seal(visible) if topic == self._facts.decisions_topic else []

    def _seal(self, visible: list[LogRecord]) -> list[CommittedDecision]:
        found = []
        for record in visible:
            for one in self._sealed.add(CommittedRecord(self.number, *record)):
                found.append(decode_committed(self._facts.decisions_topic, one, self._decoder))
        self.decisions += found
        self.void += len(visible) - len(found)
        return found

    # ---- for those who check ----------------------------------------------------------------------------------------

    def age_table(self, kept: int) -> None:
        """Of the epoch table nothing is left but its first `kept` transactions: a cache may be as old as it likes."""
        table = self._records[self._facts.table_topic]
        ends = [place + 1 for place, record in enumerate(table) if _ends_a_write(record)]
        del table[ends[kept - 1] if kept else 0 :]

    def cut_table(self, share: float) -> None:
        """The epoch table loses this share of its records, oldest first, as by `kafka-delete-records`."""
        table = self._records[self._facts.table_topic]
        del table[: int(share * len(table))]
        self.was_table_cut = True

    def repair_table(self) -> None:
        """As `epochfence repair`. A worker that has kept its own copy has no reason to complete the topic."""
        planner = RepairPlanner(self._facts, Parameters(), build_event_decoders(NoLookup()), self._decoder)
        plan = planner.plan(self.number, self, (0,) * 4, group_seq=0)
        assert plan.unrepairable_reason is None, plan.unrepairable_reason
        list(planner.write_transactions(plan, self, 0, self))

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        """See Sink. Only for `repair_table`."""
        self.append(self._facts.table_topic, key, value, 0)

    @property
    def table_transactions(self) -> int:
        """How many transactions the epoch table holds."""
        return sum(map(_ends_a_write, self._records[self._facts.table_topic]))

    def as_checked(self) -> dict[str, list[Record]]:
        """The committed records by full name of topic, as the independent checker takes them."""
        return {name: [Record(*record) for record in records] for name, records in self._records.items()}


def _ends_a_write(record: LogRecord) -> bool:
    return record.key == CHECKPOINT_KEY and record.value is not None
