"""Blocking `read_committed` Kafka readers, used by recovery, audits and clients.

CommittedReader polls several partitions of one topic. KafkaHistory reads offset ranges of one partition of any topic.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Any, Final, NamedTuple

from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, IsolationLevel, KafkaError, Message, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from epochfence.errors import LogError
from epochfence.log.interface import (
    SNAPSHOT_HEADER,
    Bounds,
    CommittedRecord,
    KeyValueBatch,
    LogRecord,
    iter_search_starts,
    with_snapshot,
)
from epochfence.log.interface import Stopped as Stopped
from epochfence.log.kafka.admin_requests import (
    EARLIEST,
    LATEST,
    RESPONSE_TIMEOUT_S,
    list_offsets,
    lost_topic_error,
    mark_topic_present,
    translate_kafka_error,
)
from epochfence.log.kafka.errors import MISSING_OFFSET_CODES, UNKNOWN_TOPIC_CODES, is_transient_error
from epochfence.log.kafka.large_batches import LargeBatchReader
from epochfence.log.kafka.reconnect import ReconnectingConsumer
from epochfence.log.table_checksum import CHECKSUM_HEADER, parse_checksum, with_checksum
from epochfence.logger import Logger
from epochfence.wire.codec import CHECKPOINT_KEY, STAND_IN_VALUE, is_too_large_to_keep

log = Logger()

_BATCH_SIZE: Final = 2_000
_POLL_TIMEOUT_S: Final = 0.1
_HISTORY_BATCH_SIZE: Final = 500
"""Small enough for a batch to fit in the CPU cache."""
_HISTORY_POLL_TIMEOUT_S: Final = 0.05
_STALL_WARNING_S: Final = 15.0
_PREFETCH_CONFIG: Final = {"queued.min.messages": 20_000}
_NEW_TUPLE: Final[Any] = tuple.__new__
"""Builds a named tuple three times as fast as its constructor."""


def raise_unless_transient(error: KafkaError, topic: str, partition: int | None, group: str = "") -> None:
    """Raise for a consumer error event, unless librdkafka recovers from it by itself.

    Raises LogError if records were deleted, AccessError if access is denied, UsageError if the topic has been missing
    for a minute, and otherwise ClusterError.
    """
    if is_transient_error(error, partition, is_standalone=not group):
        return
    location = f"{topic}[{partition}]"
    if error.code() in MISSING_OFFSET_CODES:
        raise LogError(f"{location}: records were deleted while they were read: {error.str()}")
    if error.code() in UNKNOWN_TOPIC_CODES:
        raise lost_topic_error(topic, error.str())
    is_group_error = error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED
    required_acl = f"READ on the group {group}" if is_group_error else f"READ on the topic {topic}"
    raise translate_kafka_error(f"read {location}", error, required_acl)


class FetchedBatch(NamedTuple):
    """The result of a fetch: records in the order of each partition, and how far each partition was read."""

    records: list[CommittedRecord]
    next_offsets: dict[int, int]
    at_end: set[int]  # partitions that had no more records


class _UnpackedMessage:
    """A record from `LargeBatchReader`, with the methods of a Message."""

    def __init__(self, partition: int, record: LogRecord) -> None:
        self._partition = partition
        self._record = record

    def partition(self) -> int:
        return self._partition

    def offset(self) -> int:
        return self._record.offset

    def timestamp(self) -> tuple[int, int]:
        return TIMESTAMP_LOG_APPEND_TIME, self._record.timestamp_ms

    def key(self) -> bytes | None:
        return self._record.key

    def value(self) -> bytes | None:
        return self._record.value

    def headers(self) -> None:
        return None


class CommittedReader:
    """A `read_committed` consumer on partitions of one topic, for one thread. The caller closes `consumer`."""

    def __init__(self, config: Mapping[str, Any], topic: str, group: str = "") -> None:
        self.consumer = ReconnectingConsumer(config)
        self._topic = topic
        self._group = group
        self._large_batches = LargeBatchReader(config)
        self.eof_offsets: dict[int, int] = {}
        """The end offset of each partition that reported EOF in the last `poll_batch`.

        This is the last stable offset, so an open transaction may follow. Because of transaction markers, it can exceed
        the last record's offset plus 1.
        """

    def assign(self, start_offsets: Mapping[int, int]) -> None:
        partitions = [TopicPartition(self._topic, partition, offset) for partition, offset in start_offsets.items()]
        self.consumer.assign(partitions)
        self.eof_offsets = {}

    def poll_batch(self, max_records: int, timeout_s: float) -> list[Message]:
        """Return the available records, waiting up to `timeout_s` for the first. Raises for non-transient errors."""
        self.eof_offsets = {}
        records: list[Message] = []
        for message in self.consumer.poll_batch(max_records, timeout_s):
            error = message.error()
            if error is None:
                records.append(message)
            elif error.code() == KafkaError._PARTITION_EOF:
                self.eof_offsets[message.partition() or 0] = message.offset() or 0
            elif error.code() == KafkaError._BAD_COMPRESSION:
                records += self._read_large_batch(message.partition() or 0, _get_offset(message))
            else:
                raise_unless_transient(error, self._topic, message.partition(), self._group)
        if records or self.eof_offsets:
            mark_topic_present(self._topic)
        return records

    def _read_large_batch(self, partition: int, batch_offset: int) -> list[Any]:
        position = self.consumer.position(self._topic, partition)
        records, next_offset = self._large_batches.read(self._topic, partition, batch_offset, position)
        self.consumer.seek(TopicPartition(self._topic, partition, next_offset))
        return [_UnpackedMessage(partition, record) for record in records]

    def fetch(self, max_records: int = _BATCH_SIZE, timeout_s: float = _POLL_TIMEOUT_S) -> FetchedBatch:
        """Like `poll_batch`, but also report each partition's position."""
        records = [to_committed_record(message) for message in self.poll_batch(max_records, timeout_s)]
        next_offsets = {record.partition: record.offset + 1 for record in records}
        at_end = {partition for partition, end in self.eof_offsets.items() if next_offsets.get(partition, 0) <= end}
        next_offsets |= {partition: self.eof_offsets[partition] for partition in at_end}
        return FetchedBatch(records, next_offsets, at_end)

    def fetch_rows(
        self, max_records: int, timeout_s: float
    ) -> tuple[dict[int, list[tuple[bytes, bytes | None]]], dict[int, int]]:
        """Like `fetch`, but faster. Return the rows of `epoch-table` by partition, and the partitions' next offsets."""
        by_partition: dict[int, list[Message]] = defaultdict(list)
        for message in self.poll_batch(max_records, timeout_s):
            by_partition[message.partition() or 0].append(message)
        rows = {}
        next_offsets = dict(self.eof_offsets)
        for partition, messages in by_partition.items():
            rows[partition] = _to_table_rows(messages)
            next_offsets[partition] = max(next_offsets.get(partition, 0), _get_offset(messages[-1]) + 1)
        return rows, next_offsets


def to_committed_record(message: Message) -> CommittedRecord:
    partition = message.partition()
    offset = message.offset()
    assert partition is not None
    assert offset is not None
    fields: tuple[Any, ...] = partition, offset, message.timestamp()[1], message.key(), message.value()
    record: CommittedRecord = _NEW_TUPLE(CommittedRecord, fields)
    return record


def _to_table_rows(messages: list[Message]) -> list[tuple[bytes, bytes | None]]:
    rows: list[tuple[bytes, bytes | None]] = []
    for message in messages:
        key = message.key() or b""
        rows.append((key, _read_checkpoint(message) if key == CHECKPOINT_KEY else message.value()))
    return rows


def _read_checkpoint(message: Message) -> bytes | None:
    """Return the value of the table's checkpoint, with the checksum from its header."""
    value = message.value()
    headers: Any = message.headers() or ()
    return None if value is None else with_checksum(value, parse_checksum(dict(headers).get(CHECKSUM_HEADER)))


def _get_offset(message: Message) -> int:
    offset = message.offset()
    assert offset is not None
    return offset


def fetch_high_watermarks(
    admin: AdminClient, topics: Iterable[str], partitions: list[int]
) -> dict[tuple[str, int], int]:
    return _fetch_offsets(admin, topics, partitions, LATEST)


def fetch_earliest_offsets(
    admin: AdminClient, topics: Iterable[str], partitions: list[int]
) -> dict[tuple[str, int], int]:
    return _fetch_offsets(admin, topics, partitions, EARLIEST)


def fetch_stable_offsets(
    admin: AdminClient, topics: Iterable[str], partitions: list[int]
) -> dict[tuple[str, int], int]:
    return _fetch_offsets(admin, topics, partitions, LATEST, IsolationLevel.READ_COMMITTED)


def fetch_bounds(admin: AdminClient, topics: tuple[str, ...], partitions: list[int]) -> dict[tuple[str, int], Bounds]:
    earliest = _fetch_offsets(admin, topics, partitions, EARLIEST)
    return {key: Bounds(earliest[key], end) for key, end in fetch_high_watermarks(admin, topics, partitions).items()}


def _fetch_offsets(
    admin: AdminClient,
    topics: Iterable[str],
    partitions: list[int],
    spec: OffsetSpec,
    level: IsolationLevel = IsolationLevel.READ_UNCOMMITTED,
) -> dict[tuple[str, int], int]:
    specs = {TopicPartition(topic, partition): spec for topic in topics for partition in partitions}
    offsets = list_offsets(f"ask for the offsets of the partitions {partitions}", admin, specs, level) if specs else {}
    return {(topic_partition.topic, topic_partition.partition): offset for topic_partition, offset in offsets.items()}


def fetch_last_records(
    admin: AdminClient, config: Mapping[str, Any], topic: str, partitions: list[int], stop: Callable[[], bool]
) -> dict[int, CommittedRecord]:
    """Return the newest committed record of each partition that has one, waiting for open transactions.

    Reads all tails with one consumer, going further back where they hold no committed record. Raises Stopped if `stop`
    returns True.
    """
    earliest = _fetch_offsets(admin, [topic], partitions, EARLIEST)
    ends = {partition: end for (_, partition), end in fetch_high_watermarks(admin, [topic], partitions).items()}
    searches = {
        partition: iter_search_starts(Bounds(earliest[topic, partition], ends[partition])) for partition in partitions
    }
    last_by_partition: dict[int, CommittedRecord] = {}
    reader = CommittedReader(config, topic)
    with closing(reader.consumer):
        while True:
            remaining = [partition for partition in searches if partition not in last_by_partition]
            starts = {partition: next(searches[partition], -1) for partition in remaining}  # -1: fully searched
            positions = {partition: start for partition, start in starts.items() if start >= 0}
            if not positions:
                return last_by_partition
            reader.assign(positions)
            waiting_since_s = time.monotonic()
            while positions:
                if stop():
                    raise Stopped
                batch = reader.fetch()
                last_by_partition.update({record.partition: record for record in batch.records})
                positions.update(batch.next_offsets)
                positions = {partition: offset for partition, offset in positions.items() if offset < ends[partition]}
                if time.monotonic() - waiting_since_s > _STALL_WARNING_S:
                    waiting_since_s = time.monotonic()
                    for partition in positions:
                        _warn_stalled(reader, topic, partition, ends[partition])


class KafkaHistory:
    """The Kafka implementation of PartitionHistory. Reads poll `stop` and raise Stopped when it returns True.

    If given, `readers` caches one reader per topic between reads, and the caller must close them.
    """

    def __init__(
        self,
        partition: int,
        admin: AdminClient,
        reader_config: Mapping[str, Any],
        stop: Callable[[], bool] = lambda: False,
        response_timeout_s: float = RESPONSE_TIMEOUT_S,
        readers: dict[str, CommittedReader] | None = None,
    ) -> None:
        self._readers = readers
        self._partition = partition
        self._admin = admin
        self._config = {**reader_config, **_PREFETCH_CONFIG}
        self._stop = stop
        self._response_timeout_s = response_timeout_s

    def bounds(self, topic: str) -> Bounds:
        """Return the earliest offset and the high watermark (not the last stable offset)."""
        return Bounds(self._fetch_offset(topic, EARLIEST), self._fetch_offset(topic, LATEST))

    def find_offset_by_time(self, topic: str, timestamp_ms: int) -> int:
        latest = self._fetch_offset(topic, LATEST)  # read first, so that records that arrive meanwhile are not lost
        offset = self._fetch_offset(topic, OffsetSpec.for_timestamp(timestamp_ms))
        if offset >= 0:
            return offset
        # The broker searches only the first segment that reaches this timestamp. It finds nothing if that segment's
        # records were deleted but its file still exists, so check the first remaining record.
        earliest = self._fetch_offset(topic, EARLIEST)
        first = next(self.read(topic, earliest, self.fetch_stable_offset(topic)), None) if earliest else None
        if first is not None and first.timestamp_ms >= timestamp_ms:
            return earliest
        return latest

    def fetch_stable_offset(self, topic: str) -> int:
        return self._fetch_offset(topic, LATEST, IsolationLevel.READ_COMMITTED)

    def _fetch_offset(
        self, topic: str, spec: OffsetSpec, isolation: IsolationLevel = IsolationLevel.READ_UNCOMMITTED
    ) -> int:
        tp = TopicPartition(topic, self._partition)
        action = f"ask for the offsets of {topic}[{self._partition}]"
        return list_offsets(action, self._admin, {tp: spec}, isolation, self._response_timeout_s)[tp]

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        # Ignore headers on other topics, where senders may set anything.
        is_decisions, is_table = topic.endswith("decisions"), topic.endswith("epoch-table")
        with closing(self._read_batches(topic, start, end)) as batches:
            for messages in batches:
                for message in messages:
                    key = message.key()
                    value = _read_checkpoint(message) if is_table and key == CHECKPOINT_KEY else message.value()
                    if is_too_large_to_keep(key, value):
                        key, value = None, STAND_IN_VALUE
                    fields = message.offset(), message.timestamp()[1], key, value
                    record = _NEW_TUPLE(LogRecord, fields)
                    headers: Any = message.headers() if is_decisions else None
                    if headers and SNAPSHOT_HEADER in dict(headers):
                        record = with_snapshot(record, dict(headers)[SNAPSHOT_HEADER] or b"")
                    yield record

    def read_rows(self, topic: str, start: int, end: int) -> Iterator[KeyValueBatch]:
        """Yield the rows of `epoch-table` in [start, end) in batches. Faster than `read` for millions of records."""
        with closing(self._read_batches(topic, start, end)) as batches:
            for messages in batches:
                yield KeyValueBatch(_get_offset(messages[0]), _to_table_rows(messages))

    def _read_batches(self, topic: str, start: int, end: int) -> Generator[list[Message], None, None]:
        """Yield the messages in [start, end) in non-empty batches."""
        if start >= end:
            return
        reader = (self._readers or {}).get(topic) or CommittedReader(self._config, topic)
        if self._readers is not None:
            self._readers[topic] = reader
        try:
            reader.assign({self._partition: start})
            waiting_since_s = time.monotonic()
            next_offset = start
            while next_offset < end and reader.eof_offsets.get(self._partition, -1) < end:
                messages = reader.poll_batch(_HISTORY_BATCH_SIZE, _HISTORY_POLL_TIMEOUT_S)
                if self._stop():
                    raise Stopped
                if messages:
                    waiting_since_s = time.monotonic()
                    next_offset = _get_offset(messages[-1]) + 1
                elif time.monotonic() - waiting_since_s > _STALL_WARNING_S:
                    waiting_since_s = time.monotonic()
                    _warn_stalled(reader, topic, self._partition, end)
                if next_offset > end:
                    messages = [message for message in messages if _get_offset(message) < end]
                if messages:
                    yield messages
        finally:
            if self._readers is None:
                reader.consumer.close()
            else:
                reader.consumer.unassign()


def _warn_stalled(reader: CommittedReader, topic: str, partition: int, end: int) -> None:
    log.warning(
        "waiting for an open transaction, or for the cluster",
        topic=topic,
        partition=partition,
        at_offset=reader.consumer.position(topic, partition),
        until_offset=end,
        hint="a transaction is open from at_offset on. The cluster ends it after its timeout",
    )
