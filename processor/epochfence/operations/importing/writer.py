"""Write imported records to Kafka, each at its original offset.

Transactions in the original log left offsets without a visible record. Kafka cannot skip offsets, so the writer
recreates each gap with a transaction:

- A gap of one offset: commit the preceding record in a transaction, whose commit marker fills the gap.
- A longer gap: write empty records and abort. The abort marker fills the last offset.
- One offset without a preceding record: abort a record that the broker has refused, which leaves only the marker.

For records at offsets 0, 2 and 6, it commits 0 (marker at 1), writes 2, aborts 3 and 4 (marker at 5), and writes 6.
Transactions cost several round trips, so each one serves all partitions of the topic.

A topic limits the compressed size, and the sender's codec may have packed a record better than ours does. So while a
record is written that may not fit, the topic's limit is raised.
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from itertools import chain, pairwise
from typing import NamedTuple

from confluent_kafka import IsolationLevel, KafkaError, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.errors import ClusterError, UsageError
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES, RECORD_OVERHEAD_BYTES, LogRecord
from epochfence.log.kafka.admin_requests import (
    LATEST,
    call_kafka,
    list_offsets,
    no_response_error,
    translate_kafka_error,
)
from epochfence.log.kafka.options import MEBIBYTE, import_config, import_gap_config, open_client
from epochfence.log.kafka.propagation import set_topic_config
from epochfence.log.kafka.topic_metadata import fetch_message_limits
from epochfence.log.kafka.topic_requirements import MAX_UNPACKED_RECORD_BYTES, MESSAGE_LIMIT, UNPACKED_LIMIT
from epochfence.settings import Settings
from epochfence.text.formatting import pluralize

_TIMEOUT_S = 120.0
_MAX_BROKER_LIMIT_BYTES = 2_147_483_639
_MARKER_POLL_S = 0.002
_FILLER_TIMESTAMP_MS = 1
"""So old that the first real record starts a new segment, and the broker can free the filler's. 0 would mean now."""
_FILLER_BATCH_RECORDS = 50_000  # within the producer's queue


class WriteMode(Enum):
    NON_TRANSACTIONAL = auto()
    COMMITTED = auto()
    ABORTED = auto()
    MARKER_ONLY = auto()


class WriteStep(NamedTuple):
    """Writes `record` at each of `offsets`. In a transaction, the marker takes the offset after them."""

    mode: WriteMode
    record: LogRecord
    offsets: range


def build_filler(offset: int) -> LogRecord:
    return LogRecord(offset, _FILLER_TIMESTAMP_MS, None, None)


def require_exact_transactions(cluster_id: str) -> None:
    """Redpanda also gives an offset to the start of a transaction, so it cannot leave a gap of one offset."""
    if cluster_id.startswith("redpanda."):
        raise UsageError(
            "this log has events that were sent in transactions, and Redpanda cannot restore their offsets, which are "
            "fence tokens: import it into Apache Kafka, or into a file. Nothing was written"
        )


def plan_write_steps(records: Iterable[LogRecord], end_offset: int) -> Iterator[WriteStep]:
    """Yield the steps that append `records` at their offsets. Raises UsageError if an offset is unreachable."""
    for record, next_record in pairwise(chain(records, [None])):
        assert record is not None
        gap = record.offset - end_offset
        if gap < 0:
            raise UsageError(
                f"cannot restore the record at offset {record.offset}, because its partition ends at {end_offset}: an "
                "import was stopped inside a transaction. Delete the topics, create them again, and import again"
            )
        if gap:
            filler = record._replace(key=None, value=None)
            mode = WriteMode.ABORTED if gap > 1 else WriteMode.MARKER_ONLY
            yield WriteStep(mode, filler, range(end_offset, record.offset - 1))
        end_offset = record.offset + 1
        if next_record is not None and next_record.offset == end_offset + 1:
            yield WriteStep(WriteMode.COMMITTED, record, range(record.offset, end_offset))
            end_offset += 1
        else:
            yield WriteStep(WriteMode.NON_TRANSACTIONAL, record, range(record.offset, end_offset))


class ImportWriter:
    """Produces the records of an import. Raises ClusterError, or UsageError for a missing ACL.

    `has_gaps` initializes a transactional producer, which also ends any transaction that an interrupted import left
    open.
    """

    def __init__(self, settings: Settings, bootstrap: str, admin: AdminClient, *, has_gaps: bool) -> None:
        self._admin = admin
        self._failures: list[Exception] = []
        self._original_limits: dict[str, int] = {}  # of the topics whose limit is raised
        self._limits: dict[str, int] = {}
        self._producer = open_client(Producer, import_config(settings, bootstrap))
        self._gap_config = import_gap_config(settings, bootstrap)
        self._transactional_producer = self._open_transactional_producer() if has_gaps else None

    def _open_transactional_producer(self) -> Producer:
        producer = open_client(Producer, self._gap_config)
        required_acl = f"WRITE on the transactional id {self._gap_config['transactional.id']}"
        call_kafka("begin transactions", partial(producer.init_transactions, _TIMEOUT_S), required_acl)
        return producer

    def append(self, topic: str, partition: int, records: Iterable[LogRecord]) -> None:
        """Write records whose offsets and times do not matter."""
        for record in records:
            self._send(self._producer, topic, partition, record._replace(timestamp_ms=0), offset=None)
        self._flush(self._producer, topic)
        self._restore_limit(topic)

    def write_plain(self, topic: str, partition: int, steps: Iterable[WriteStep], *, has_offsets: bool) -> int | None:
        """Write up to the first step that needs a transaction or a higher limit, which only one process may arrange.

        Return how many steps came before that one, or None if all are written.
        """
        max_bytes = min(self._fetch_limit(topic), MAX_UNPACKED_RECORD_BYTES) - RECORD_OVERHEAD_BYTES
        for count, (mode, record, _) in enumerate(steps):
            if mode is not WriteMode.NON_TRANSACTIONAL or len(record.key or b"") + len(record.value or b"") > max_bytes:
                self._flush(self._producer, topic)
                return count
            if has_offsets:
                self._send(self._producer, topic, partition, record, record.offset)
            else:
                self._send(self._producer, topic, partition, record._replace(timestamp_ms=0), offset=None)
        self._flush(self._producer, topic)
        return None

    def fill(self, topic: str, partition: int, offsets: range, progress: Callable[[str], None]) -> None:
        """Write filler at `offsets`. A callback for each record would halve the speed, so a batch's last has one."""
        produce = partial(self._producer.produce, topic, None, None, partition, timestamp=_FILLER_TIMESTAMP_MS)

        def produce_all(count: int) -> None:
            for _ in range(count):
                try:
                    produce()
                except BufferError:
                    self._flush(self._producer, topic)
                    produce()

        for first in offsets[::_FILLER_BATCH_RECORDS]:
            progress(f"partition {partition}: {first:,} of {offsets.stop:,} offsets before the cut of {topic}")
            last = min(first + _FILLER_BATCH_RECORDS, offsets.stop) - 1
            call_kafka(f"write to {topic}", partial(produce_all, last - first))
            self._send(self._producer, topic, partition, build_filler(last), last)
            self._flush(self._producer, topic)

    def run_steps(self, topic: str, steps: Mapping[int, Iterator[WriteStep]]) -> None:
        """Advance every partition to its next gap, fill those gaps together, and repeat until all steps are done."""
        while steps:
            next_steps = {partition: self._write_until_gap(topic, partition, steps[partition]) for partition in steps}
            self._flush(self._producer, topic)
            gap_steps = {partition: step for partition, step in next_steps.items() if step is not None}
            for mode in (WriteMode.COMMITTED, WriteMode.ABORTED):
                batch = {partition: step for partition, step in gap_steps.items() if step.mode is mode}
                if batch:
                    self._write_in_transaction(topic, mode, batch)
            for partition, step in gap_steps.items():
                if step.mode is WriteMode.MARKER_ONLY:
                    self._write_marker(topic, partition, step)
            steps = {partition: steps[partition] for partition in gap_steps}
        self._restore_limit(topic)

    def _make_room(self, topic: str, size_bytes: int) -> None:
        if topic not in self._limits:
            self._limits[topic] = self._fetch_limit(topic)
        needed = size_bytes + RECORD_OVERHEAD_BYTES
        if needed > MAX_UNPACKED_RECORD_BYTES:
            # For good, because the broker also applies it when it searches by time. Older brokers have no such limit.
            with suppress(ClusterError, UsageError):
                set_topic_config(self._admin, [topic], UNPACKED_LIMIT, str(_MAX_BROKER_LIMIT_BYTES))
        if needed > self._limits[topic]:
            original, self._limits[topic] = self._limits[topic], -(-needed // MEBIBYTE) * MEBIBYTE
            with suppress(ClusterError, UsageError):  # a hosted service has a maximum, and the record may fit anyway
                self._set_limit(topic, self._limits[topic])
                self._original_limits.setdefault(topic, original)

    def _restore_limit(self, topic: str) -> None:
        self._limits.pop(topic, None)
        if topic in self._original_limits:
            self._set_limit(topic, self._original_limits.pop(topic))

    def _set_limit(self, topic: str, limit_bytes: int) -> None:
        set_topic_config(self._admin, [topic], MESSAGE_LIMIT, str(limit_bytes))

    def _write_until_gap(self, topic: str, partition: int, steps: Iterator[WriteStep]) -> WriteStep | None:
        """Write up to the first step that needs a transaction and return it, or None if there is none."""
        for step in steps:
            if step.mode is not WriteMode.NON_TRANSACTIONAL:
                return step
            self._send(self._producer, topic, partition, step.record, step.offsets.start)
        return None

    def _write_in_transaction(self, topic: str, mode: WriteMode, steps: Mapping[int, WriteStep]) -> None:
        producer = self._transactional_producer
        assert producer is not None, "the manifest has shown the gaps"
        call_kafka(f"write to {topic}", producer.begin_transaction)
        for partition, step in steps.items():
            for offset in step.offsets:
                self._send(producer, topic, partition, step.record, offset)
        self._flush(producer, topic)  # an abort would drop the records that are not sent yet
        end_transaction = producer.commit_transaction if mode is WriteMode.COMMITTED else producer.abort_transaction
        call_kafka(f"write to {topic}", partial(end_transaction, _TIMEOUT_S))
        self._wait_for_markers(topic, steps)

    def _write_marker(self, topic: str, partition: int, step: WriteStep) -> None:
        """librdkafka adds a partition to a transaction only for a record, so send one that is too large."""
        producer = self._transactional_producer
        assert producer is not None, "the manifest has shown the gaps"
        too_large = os.urandom(self._fetch_limit(topic) + 1)  # which no codec can pack
        call_kafka(f"write to {topic}", producer.begin_transaction)
        call_kafka(f"write to {topic}", partial(producer.produce, topic, too_large, None, partition))
        self._flush(producer, topic)
        call_kafka(f"write to {topic}", partial(producer.abort_transaction, _TIMEOUT_S))
        self._wait_for_markers(topic, {partition: step})
        self._transactional_producer = self._open_transactional_producer()  # the old one would fail its next write

    def _fetch_limit(self, topic: str) -> int:
        return fetch_message_limits(self._admin, [topic]).get(topic, INPUT_MESSAGE_MAX_BYTES)

    def _wait_for_markers(self, topic: str, steps: Mapping[int, WriteStep]) -> None:
        """Wait for the transaction markers. They are written asynchronously, so the next record could overtake them."""
        specs = {TopicPartition(topic, partition): LATEST for partition in steps}
        deadline_s = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline_s:
            ends = list_offsets(f"ask for the offsets of {topic}", self._admin, specs, IsolationLevel.READ_UNCOMMITTED)
            if all(end > steps[tp.partition].offsets.stop for tp, end in ends.items()):
                return
            time.sleep(_MARKER_POLL_S)
        raise no_response_error(f"write to {topic}", "a transaction marker was not written")

    def _send(self, producer: Producer, topic: str, partition: int, record: LogRecord, offset: int | None) -> None:
        """Produce a record. If `offset` is set, verify on delivery that it got that offset and kept its timestamp."""
        _, timestamp_ms, key, value = record
        size_bytes = len(key or b"") + len(value or b"")
        if size_bytes > RECORD_OVERHEAD_BYTES:  # a smaller one shares a batch, which fits into every topic
            self._make_room(topic, size_bytes)

        def on_delivery(error: KafkaError | None, message: Message) -> None:
            if error is not None and error.code() == KafkaError.MSG_SIZE_TOO_LARGE:
                reason = f"{topic} refuses a record of {size_bytes:,} bytes, and its {MESSAGE_LIMIT} cannot be raised"
                self._failures.append(UsageError(f'{reason}: set "compression.type" = "zstd" under [kafka], and rerun'))
            elif error is not None:
                self._failures.append(translate_kafka_error(f"write to {topic}", error, f"WRITE on the topic {topic}"))
            elif offset is not None and (message.offset(), message.timestamp()[1]) != (offset, timestamp_ms):
                reason = (
                    f"{topic}[{partition}]@{offset} was written with a different offset or timestamp: another program "
                    "may be writing to the topic"
                )
                self._failures.append(ClusterError(f"{reason}. Delete the topics, and import again"))

        def produce() -> None:
            producer.produce(topic, value, key, partition, on_delivery=on_delivery, timestamp=timestamp_ms)

        while not self._failures:
            try:
                call_kafka(f"write to {topic}", produce)
                break
            except BufferError:
                producer.poll(0.1)
        producer.poll(0)
        if self._failures:
            producer.purge()  # so that no later record takes the offset of the failed one
            raise self._failures[0]

    def _flush(self, producer: Producer, topic: str) -> None:
        unacknowledged = producer.flush(_TIMEOUT_S)
        if self._failures:
            raise self._failures[0]
        if unacknowledged:
            raise no_response_error(f"write to {topic}", f"{pluralize(unacknowledged, 'record')} not acknowledged")
