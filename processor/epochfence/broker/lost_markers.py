"""Repairs hanging transactions after a single-node Kafka broker restarts.

To commit or abort, the coordinator records the outcome in `__transaction_state`, and then writes a marker to each
partition of the transaction. If an unreplicated broker stops or is killed under load, some markers can be lost
(observed with Kafka 4.4.0). No timeout closes such a transaction, so read_committed consumers block forever.
`LocalBroker` calls `write_lost_markers` at startup, which rebuilds the markers from the recorded outcomes. In this
module, "epoch" means Kafka's producer or coordinator epoch.
"""

import logging
import struct
from collections.abc import Iterable, Iterator
from contextlib import closing
from io import BytesIO
from typing import Any, NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, IsolationLevel, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from epochfence.errors import ClusterError
from epochfence.log.kafka.admin_requests import list_offsets

_TRANSACTION_STATE_TOPIC = "__transaction_state"
_TIMEOUT_S = 10.0
_COMPLETE_COMMIT = 4
_COMPLETE_ABORT = 5
"""The statuses that the coordinator records once it believes that all markers are written."""

PartitionId = tuple[str, int]


class TransactionLogEntry(NamedTuple):
    """A record of `__transaction_state`: Kafka's TransactionLogValue."""

    producer_id: int
    epoch: int
    status: int
    partitions: frozenset[PartitionId]  # empty in the entry that completes the transaction
    updated_ms: int
    started_ms: int


class _OpenTransaction(NamedTuple):
    partition: PartitionId
    producer: Any  # its state in that partition, from a DescribeProducers response


class _Marker(NamedTuple):
    partition: PartitionId
    producer_id: int
    epoch: int
    coordinator_epoch: int  # that of the producer's last marker in this partition. The broker refuses an older one
    is_commit: bool


def write_lost_markers(admin: AdminClient, consumer_config: dict[str, Any], kafka_python_config: dict[str, Any]) -> int:
    """Write the missing markers of completed transactions, and return how many were written.

    Transactions that the coordinator still considers open are left alone. `consumer_config` is for librdkafka. Raises
    KafkaException or ClusterError.
    """
    blocked = _find_blocked_partitions(admin)
    if not blocked:
        return 0
    # Imported lazily, because kafka-python takes about 0.1 s to load.
    from kafka.errors import KafkaError as KafkaPythonError

    try:
        with closing(_MarkerWriter(kafka_python_config)) as writer:
            # Producers may be active. A marker is lost only if the same transaction is open in the partition both
            # before and after reading the transaction log, and that log shows it as complete.
            open_before = writer.fetch_open_transactions(blocked)
            producer_ids = {transaction.producer.producer_id for transaction in open_before}
            entries = list(_read_transaction_log(admin, consumer_config, producer_ids))
            open_after = writer.fetch_open_transactions(blocked)
            still_open = [transaction for transaction in open_after if transaction in open_before]
            missing = list(_find_missing_markers(still_open, entries))
            for marker in missing:
                writer.write(marker)
    except KafkaPythonError as error:
        raise ClusterError(f"{type(error).__name__}: {error}") from None
    return len(missing)


def _find_blocked_partitions(admin: AdminClient) -> list[TopicPartition]:
    """Return the partitions in which an open transaction holds back read_committed consumers."""
    topics = admin.list_topics(timeout=_TIMEOUT_S).topics
    partitions = [TopicPartition(name, index) for name, topic in topics.items() for index in topic.partitions]
    last_stable_offsets = _fetch_end_offsets(admin, partitions, IsolationLevel.READ_COMMITTED)
    high_watermarks = _fetch_end_offsets(admin, partitions, IsolationLevel.READ_UNCOMMITTED)
    offsets = zip(partitions, last_stable_offsets, high_watermarks, strict=True)
    return [partition for partition, last_stable, high_watermark in offsets if last_stable < high_watermark]


def _fetch_end_offsets(admin: AdminClient, partitions: list[TopicPartition], level: IsolationLevel) -> list[int]:
    spec: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]
    end_offsets = list_offsets("find the ends of the topics", admin, dict.fromkeys(partitions, spec), level, _TIMEOUT_S)
    return [end_offsets[partition] for partition in partitions]


def _read_transaction_log(
    admin: AdminClient, consumer_config: dict[str, Any], producer_ids: set[int]
) -> Iterator[TransactionLogEntry]:
    """Yield the entries of these producers, in order per producer. Compaction may have left only the latest."""
    metadata = admin.list_topics(_TRANSACTION_STATE_TOPIC, timeout=_TIMEOUT_S)
    indexes = metadata.topics[_TRANSACTION_STATE_TOPIC].partitions
    partitions = [TopicPartition(_TRANSACTION_STATE_TOPIC, index, OFFSET_BEGINNING) for index in indexes]
    # Stop at the current end offsets: while a producer is active no fetch is empty, so librdkafka never reports EOF.
    high_watermarks = _fetch_end_offsets(admin, partitions, IsolationLevel.READ_UNCOMMITTED)
    end_offsets = dict(zip(indexes, high_watermarks, strict=True))
    options = {"group.id": "epochfence-broker", "enable.auto.commit": False, "enable.partition.eof": True}
    with closing(Consumer({**consumer_config, **options})) as consumer:
        consumer.assign(partitions)
        unread = {index for index, end in end_offsets.items() if end}
        while unread:
            first = consumer.poll(_TIMEOUT_S)
            if first is None:
                raise ClusterError(f"the broker does not give out {_TRANSACTION_STATE_TOPIC}")
            for message in [first, *consumer.consume(num_messages=10_000, timeout=0)]:
                error = message.error()
                value = message.value()
                index = message.partition() or 0
                if error is not None and error.code() != KafkaError._PARTITION_EOF:
                    raise ClusterError(f"{_TRANSACTION_STATE_TOPIC} cannot be read: {error}")
                if error is not None or (message.offset() or 0) + 1 >= end_offsets[index]:
                    unread.discard(index)
                # The int64 producer id follows the int16 version.
                if error is None and value is not None and int.from_bytes(value[2:10]) in producer_ids:
                    yield decode_transaction_entry(value)


def decode_transaction_entry(value: bytes) -> TransactionLogEntry:
    """Decode a TransactionLogValue.

    Layout: version (int16), producer id (int64), epoch (int16), timeout (int32), status (int8), an array of (topic,
    int32 partitions), update time (int64), start time (int64). From version 1, lengths are varints holding length + 1,
    and each struct ends with tagged fields, which are skipped.
    """
    read = BytesIO(value).read

    def unpack(fmt: str) -> tuple[int, ...]:
        return struct.unpack(f">{fmt}", read(struct.calcsize(f">{fmt}")))

    def read_varint() -> int:
        (byte,) = read(1)
        return byte if byte < 0x80 else (byte & 0x7F) | (read_varint() << 7)

    def read_length(fmt: str) -> int:
        return read_varint() - 1 if version else unpack(fmt)[0]

    version, producer_id, epoch, _timeout_ms, status = unpack("hqhib")
    partitions: set[PartitionId] = set()
    for _ in range(read_length("i")):
        topic = read(read_length("h")).decode()
        partitions.update((topic, index) for index in unpack(f"{read_length('i')}i"))
        for _ in range(read_varint() if version else 0):
            read_varint()  # the tag
            read(read_varint())
    return TransactionLogEntry(producer_id, epoch, status, frozenset(partitions), *unpack("qq"))


class _MarkerWriter:
    """Wraps kafka-python's admin client, because librdkafka supports neither DescribeProducers nor WriteTxnMarkers."""

    def __init__(self, kafka_python_config: dict[str, Any]) -> None:
        from kafka.admin import KafkaAdminClient

        logging.getLogger("kafka").addHandler(logging.NullHandler())
        logging.getLogger("kafka").propagate = False
        self._admin = KafkaAdminClient(client_id="epochfence-broker", **kafka_python_config)

    def close(self) -> None:
        self._admin.close()

    def fetch_open_transactions(self, partitions: Iterable[TopicPartition]) -> list[_OpenTransaction]:
        from kafka import TopicPartition as KafkaPythonPartition

        requested = [KafkaPythonPartition(partition.topic, partition.partition) for partition in partitions]
        return [
            _OpenTransaction((partition.topic, partition.partition), producer)
            for partition, state in self._admin.describe_producers(requested).items()
            for producer in state.active_producers
            if producer.current_transaction_start_offset >= 0
        ]

    def write(self, marker: _Marker) -> None:
        from kafka.errors import for_code
        from kafka.protocol.producer.transaction import WriteTxnMarkersRequest

        name, index = marker.partition
        marker_type = WriteTxnMarkersRequest.WritableTxnMarker
        wire_marker = marker_type(
            producer_id=marker.producer_id,
            producer_epoch=marker.epoch,
            transaction_result=marker.is_commit,
            topics=[marker_type.WritableTxnMarkerTopic(name=name, partition_indexes=[index])],
            coordinator_epoch=marker.coordinator_epoch,
        )
        response = self._admin._manager.run(self._send, WriteTxnMarkersRequest(markers=[wire_marker]))
        code = response.markers[0].topics[0].partitions[0].error_code
        if code != 0:
            raise ClusterError(f"{name}[{index}]: {for_code(code).__name__}")

    async def _send(self, request: Any) -> Any:
        (node,) = self._admin._manager.cluster.brokers()
        return await self._admin._manager.send(request, node_id=node.node_id)


def _find_missing_markers(still_open: list[_OpenTransaction], entries: list[TransactionLogEntry]) -> Iterator[_Marker]:
    for partition, producer in still_open:
        producer_entries = (entry for entry in entries if entry.producer_id == producer.producer_id)
        current_entries = [entry for entry in producer_entries if entry.epoch >= producer.producer_epoch]
        completion = find_completion(partition, producer.last_timestamp, current_entries)
        if completion is not None:
            is_commit = completion.status == _COMPLETE_COMMIT
            yield _Marker(partition, completion.producer_id, completion.epoch, producer.coordinator_epoch, is_commit)


def find_completion(
    partition: PartitionId, record_ms: int, entries: list[TransactionLogEntry]
) -> TransactionLogEntry | None:
    """Return the entry that completed the transaction of a producer's last record in `partition`.

    `record_ms` is that record's timestamp. Return None if the transaction is still open or cannot be identified.
    It is normally the last transaction that lists the partition, since a later one would have written a marker there.
    Log order is preferred because clocks can step back. Timestamps are the fallback when no entry of the transaction
    lists the partition: it was compacted away, or the broker does not verify transactions.
    """
    last_index = max((index for index, entry in enumerate(entries) if partition in entry.partitions), default=None)
    completions = [entry for entry in entries[last_index:] if entry.status in (_COMPLETE_COMMIT, _COMPLETE_ABORT)]
    candidate = completions[0] if completions and last_index is not None else None
    if candidate is not None:
        clock_stepped_back = candidate.updated_ms < candidate.started_ms
        if record_ms <= candidate.updated_ms or clock_stepped_back:
            return candidate
    # Fall back to timestamps: there is no candidate, or it completed before the record was written.
    has_open_transaction = bool(entries and entries[-1].partitions)
    if has_open_transaction and entries[-1].started_ms <= record_ms:
        return None  # the record may belong to it
    return next((entry for entry in completions if entry.started_ms <= record_ms <= entry.updated_ms), candidate)
