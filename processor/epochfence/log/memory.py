"""An in-memory log for tests, with Kafka's offset and transaction semantics."""

from collections.abc import Iterator

from epochfence.log.interface import Bounds, LogRecord, TopicLayout, with_snapshot
from epochfence.wire.schemas import INPUT_TOPICS


def build_memory_metadata(prefix: str, partition_count: int) -> TopicLayout:
    inputs = tuple(prefix + topic for topic in INPUT_TOPICS)
    input_ids = tuple(f"id of {name}" for name in inputs)
    decisions = f"{prefix}decisions"
    return TopicLayout(inputs, input_ids, decisions, f"id of {decisions}", f"{prefix}epoch-table", partition_count)


class MemoryLog:
    """One partition of every topic. Implements PartitionHistory and Sink. Not thread-safe.

    As in Kafka, transaction markers and aborted records use up offsets but are invisible to readers.
    """

    def __init__(self, layout: TopicLayout) -> None:
        names = (*layout.input_topics, layout.decisions_topic, layout.table_topic)
        self._decisions_topic = layout.decisions_topic
        self._table_topic = layout.table_topic
        self.topics: dict[str, list[LogRecord]] = {name: [] for name in names}
        """The committed records of each topic, by its full name."""
        self.end_offsets = dict.fromkeys(names, 0)
        """The high watermark of each topic."""
        self.pending: list[tuple[str, bytes, bytes | None]] = []  # the open transaction's (topic, key, value)
        self._snapshots: dict[int, bytes] = {}  # by index in `pending`

    def bounds(self, topic: str) -> Bounds:
        return Bounds(0, self.end_offsets[topic])

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        return iter([record for record in self.topics[topic] if start <= record.offset < end])

    def append(self, topic: str, offset: int, timestamp_ms: int, key: bytes | None, value: bytes | None) -> None:
        """Write a record outside the transaction."""
        assert offset >= self.end_offsets[topic]
        self.topics[topic].append(LogRecord(offset, timestamp_ms, key, value))
        self.end_offsets[topic] = offset + 1

    def write_decision(self, partition: int, key: bytes, value: bytes) -> None:
        self.pending.append((self._decisions_topic, key, value))

    def write_decision_with_snapshot(self, partition: int, key: bytes, value: bytes, snapshot: bytes) -> None:
        self._snapshots[len(self.pending)] = snapshot
        self.write_decision(partition, key, value)

    def write_table_row(self, partition: int, key: bytes, value: bytes | None) -> None:
        self.pending.append((self._table_topic, key, value))

    def commit(self, timestamp_ms: int = 0) -> None:
        for index, (topic, key, value) in enumerate(self.pending):
            record = LogRecord(self.end_offsets[topic], timestamp_ms, key, value)
            if index in self._snapshots:
                record = with_snapshot(record, self._snapshots[index])
            self.topics[topic].append(record)
            self.end_offsets[topic] += 1
        self._end_transaction()

    def abort(self) -> None:
        for topic, _, _ in self.pending:
            self.end_offsets[topic] += 1
        self._end_transaction()

    def _end_transaction(self) -> None:
        for topic in {topic for topic, _, _ in self.pending}:
            self.end_offsets[topic] += 1  # the control record
        self.pending = []
        self._snapshots = {}
