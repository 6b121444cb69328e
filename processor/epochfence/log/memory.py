"""An in-memory log for tests, with Kafka's offset and transaction semantics."""

from collections.abc import Iterator

from epochfence.log.interface import Bounds, LogRecord, TopicFacts, with_snapshot
from epochfence.wire.schemas import INPUT_TOPICS


def memory_facts(prefix: str, partition_count: int) -> TopicFacts:
    inputs = tuple(prefix + topic for topic in INPUT_TOPICS)
    decisions = f"{prefix}decisions"
    table = f"{prefix}epoch-table"
    return TopicFacts(
        inputs, tuple(f"id of {name}" for name in inputs), decisions, f"id of {decisions}", table, partition_count
    )


class MemoryLog:
    """One partition of every topic. Implements PartitionHistory and Sink. Not thread-safe.

    As in Kafka, transaction markers and aborted records use up offsets but are invisible to readers.
    """

    def __init__(self, facts: TopicFacts) -> None:
        names = (*facts.input_topics, facts.decisions_topic, facts.table_topic)
        self._decisions = facts.decisions_topic
        self._table = facts.table_topic
        self.topics: dict[str, list[LogRecord]] = {name: [] for name in names}
        """The committed records of each topic, by its full name."""
        self.ends = dict.fromkeys(names, 0)
        """The high watermark of each topic."""
        self.pending: list[tuple[str, bytes, bytes | None]] = []
        """(topic, key, value) of each record in the open transaction."""
        self._snapshots: dict[int, bytes] = {}
        """Snapshot headers by index in `pending`."""

    def bounds(self, topic: str) -> Bounds:
        return Bounds(0, self.ends[topic])

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return iter([record for record in self.topics[topic] if start <= record.offset < end])

    def append(self, topic: str, offset: int, timestamp_ms: int, key: bytes | None, value: bytes | None) -> None:
        """Write a record outside the transaction."""
        assert offset >= self.ends[topic]
        self.topics[topic].append(LogRecord(offset, timestamp_ms, key, value))
        self.ends[topic] = offset + 1

    def decision(self, partition: int, key: bytes, value: bytes) -> None:
        self.pending.append((self._decisions, key, value))

    def decision_with_snapshot(self, partition: int, key: bytes, value: bytes, snapshot: bytes) -> None:
        self._snapshots[len(self.pending)] = snapshot
        self.decision(partition, key, value)

    def table(self, partition: int, key: bytes, value: bytes | None) -> None:
        self.pending.append((self._table, key, value))

    def commit(self, timestamp_ms: int = 0) -> None:
        """Commit the pending records, with `timestamp_ms` as their broker timestamp."""
        for index, (topic, key, value) in enumerate(self.pending):
            record = LogRecord(self.ends[topic], timestamp_ms, key, value)
            if index in self._snapshots:
                record = with_snapshot(record, self._snapshots[index])
            self.topics[topic].append(record)
            self.ends[topic] += 1
        self._write_markers()

    def abort(self) -> None:
        for topic, _, _ in self.pending:
            self.ends[topic] += 1
        self._write_markers()

    def _write_markers(self) -> None:
        for topic in {topic for topic, _, _ in self.pending}:
            self.ends[topic] += 1  # the control record
        self.pending = []
        self._snapshots = {}
