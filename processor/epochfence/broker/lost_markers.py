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
from io import BytesIO
from typing import Any, NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, IsolationLevel, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from epochfence.errors import ClusterError
from epochfence.log.kafka.admin_requests import list_offsets

_COORDINATORS_LOG = "__transaction_state"
_TIMEOUT_S = 10.0
_COMMITTED = 4
_ABORTED = 5
"""The statuses that the coordinator records once it believes that all markers are written."""

Place = tuple[str, int]


class Note(NamedTuple):
    """A record of `__transaction_state`: Kafka's TransactionLogValue."""

    producer_id: int
    epoch: int
    status: int
    places: frozenset[Place]
    """The partitions in the transaction. Empty in the entry that completes it."""
    at_ms: int
    began_ms: int


class _Marker(NamedTuple):
    """A commit or abort marker that is missing from one partition."""

    place: Place
    producer_id: int
    epoch: int
    coordinator_epoch: int
    """The coordinator epoch of the producer's last marker in this partition. The broker refuses an older one."""
    commits: bool


def write_lost_markers(admin: AdminClient, config: dict[str, Any], access: dict[str, Any]) -> int:
    """Write the missing markers of completed transactions, and return how many were written.

    Transactions that the coordinator still considers open are left alone. `consumer_config` is for librdkafka. Raises
    KafkaException or ClusterError.
    """
    waiting = _places_behind_open_transactions(admin)
    if not waiting:
        return 0
    # Imported lazily, because kafka-python takes about 0.1 s to load.
    from kafka.errors import KafkaError as RefusedError

    try:
        with _MarkerWriter(access) as writer:
            # Producers may be active. A marker is lost only if the same transaction is open in the partition both
            # before and after reading the transaction log, and that log shows it as complete.
            before = writer.open_in(waiting)
            notes = list(_notes(admin, config, {producer.producer_id for _, producer in before}))
            missing = list(_markers([one for one in writer.open_in(waiting) if one in before], notes))
            for marker in missing:
                writer.write(marker)
    except RefusedError as error:
        raise ClusterError(f"{type(error).__name__}: {error}") from None
    return len(missing)


def _places_behind_open_transactions(admin: AdminClient) -> list[TopicPartition]:
    topics = admin.list_topics(timeout=_TIMEOUT_S).topics
    places = [TopicPartition(name, number) for name, topic in topics.items() for number in topic.partitions]
    ends = [_ends(admin, places, level) for level in (IsolationLevel.READ_COMMITTED, IsolationLevel.READ_UNCOMMITTED)]
    return [place for place, stable, high in zip(places, *ends, strict=True) if stable < high]


def _ends(admin: AdminClient, places: list[TopicPartition], level: IsolationLevel) -> list[int]:
    spec: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]
    ends = list_offsets("find the ends of the topics", admin, dict.fromkeys(places, spec), level, _TIMEOUT_S)
    return [ends[place] for place in places]


def _notes(admin: AdminClient, config: dict[str, Any], producer_ids: set[int]) -> Iterator[Note]:
    """Yield the entries of these producers, in order per producer. Compaction may have left only the latest."""
    numbers = admin.list_topics(_COORDINATORS_LOG, timeout=_TIMEOUT_S).topics[_COORDINATORS_LOG].partitions
    places = [TopicPartition(_COORDINATORS_LOG, number, OFFSET_BEGINNING) for number in numbers]
    # Stop at the current end offsets: while a producer is active no fetch is empty, so librdkafka never reports EOF.
    ends = dict(zip(numbers, _ends(admin, places, IsolationLevel.READ_UNCOMMITTED), strict=True))
    options = {"group.id": "epochfence-broker", "enable.auto.commit": False, "enable.partition.eof": True}
    reader = Consumer({**config, **options})
    try:
        reader.assign(places)
        unread = {number for number, end in ends.items() if end}
        while unread:
            first = reader.poll(_TIMEOUT_S)
            if first is None:
                raise ClusterError(f"the broker does not give out {_COORDINATORS_LOG}")
            for message in [first, *reader.consume(10_000, 0)]:
                error = message.error()
                value = message.value()
                number = message.partition() or 0
                if error is not None and error.code() != KafkaError._PARTITION_EOF:
                    raise ClusterError(f"{_COORDINATORS_LOG} cannot be read: {error}")
                if error is not None or (message.offset() or 0) + 1 >= ends[number]:
                    unread.discard(number)
                # The int64 producer id follows the int16 version.
                if error is None and value is not None and int.from_bytes(value[2:10]) in producer_ids:
                    yield note_of(value)
    finally:
        reader.close()


def note_of(value: bytes) -> Note:
    """Decode a TransactionLogValue.

    Layout: version (int16), producer id (int64), epoch (int16), timeout (int32), status (int8), an array of (topic,
    int32 partitions), update time (int64), start time (int64). From version 1, lengths are varints holding length + 1,
    and each struct ends with tagged fields, which are skipped.
    """
    read = BytesIO(value).read

    def numbers(form: str) -> tuple[int, ...]:
        return struct.unpack(f">{form}", read(struct.calcsize(f">{form}")))

    def varint() -> int:
        (byte,) = read(1)
        if byte < 128:
            return byte
        return byte & 127 | varint() << 7

    def length(form: str) -> int:
        if version:
            return varint() - 1
        return numbers(form)[0]

    version, producer_id, epoch, _timeout_ms, status = numbers("hqhib")
    places: set[Place] = set()
    for _ in range(length("i")):
        topic = read(length("h")).decode()
        places.update((topic, number) for number in numbers(f"{length('i')}i"))
        for _ in range(varint() if version else 0):
            varint()  # the tag
            read(varint())
    return Note(producer_id, epoch, status, frozenset(places), *numbers("qq"))


class _MarkerWriter:
    """Wraps kafka-python's admin client, because librdkafka supports neither DescribeProducers nor WriteTxnMarkers."""

    def __init__(self, access: dict[str, Any]) -> None:
        from kafka import TopicPartition as Asked
        from kafka.admin import KafkaAdminClient

        logging.getLogger("kafka").addHandler(logging.NullHandler())
        logging.getLogger("kafka").propagate = False
        self._asked = Asked
        self._admin = KafkaAdminClient(client_id="epochfence-broker", **access)

    def __enter__(self) -> "_MarkerWriter":
        return self

    def __exit__(self, *_: object) -> None:
        self._admin.close()

    def open_in(self, places: Iterable[TopicPartition]) -> list[tuple[Place, Any]]:
        """Return (partition, producer state) for each open transaction in these partitions."""
        described = self._admin.describe_producers([self._asked(place.topic, place.partition) for place in places])
        return [
            ((place.topic, place.partition), producer)
            for place, state in described.items()
            for producer in state.active_producers
            if producer.current_transaction_start_offset >= 0
        ]

    def write(self, marker: _Marker) -> None:
        """Write a marker. Raises ClusterError if the broker refuses."""
        from kafka.errors import for_code
        from kafka.protocol.producer.transaction import WriteTxnMarkersRequest

        name, number = marker.place
        ended = WriteTxnMarkersRequest.WritableTxnMarker
        topic = ended.WritableTxnMarkerTopic(name=name, partition_indexes=[number])
        request = WriteTxnMarkersRequest(
            markers=[
                ended(
                    producer_id=marker.producer_id,
                    producer_epoch=marker.epoch,
                    transaction_result=marker.commits,
                    topics=[topic],
                    coordinator_epoch=marker.coordinator_epoch,
                )
            ]
        )
        response = self._admin._manager.run(self._send, request)
        code = response.markers[0].topics[0].partitions[0].error_code
        if code != 0:
            raise ClusterError(f"{name}[{number}]: {for_code(code).__name__}")

    async def _send(self, request: Any) -> Any:
        (node,) = self._admin._manager.cluster.brokers()
        return await self._admin._manager.send(request, node_id=node.node_id)


def _markers(still_open: list[tuple[Place, Any]], notes: list[Note]) -> Iterator[_Marker]:
    for place, producer in still_open:
        own = [n for n in notes if n.producer_id == producer.producer_id and n.epoch >= producer.producer_epoch]
        end = end_of(place, producer.last_timestamp, own)
        if end is not None:
            yield _Marker(place, end.producer_id, end.epoch, producer.coordinator_epoch, end.status == _COMMITTED)


def end_of(place: Place, record_ms: int, notes: list[Note]) -> Note | None:
    """Return the entry that completed the transaction of a producer's last record in `partition`.

    `record_ms` is that record's timestamp. Return None if the transaction is still open or cannot be identified.
    It is normally the last transaction that lists the partition, since a later one would have written a marker there.
    Log order is preferred because clocks can step back. Timestamps are the fallback when no entry of the transaction
    lists the partition: it was compacted away, or the broker does not verify transactions.
    """
    last = max((at for at, note in enumerate(notes) if place in note.places), default=None)
    ends = [note for note in notes[last:] if note.status in (_COMMITTED, _ABORTED)]
    listed = ends[0] if ends and last is not None else None
    # Fall back to timestamps if there is no candidate, or it completed before the record was written.
    if listed is None or listed.began_ms <= listed.at_ms < record_ms:
        if notes and notes[-1].places and notes[-1].began_ms <= record_ms:
            return None  # the record may belong to the transaction that is open now
        return next((end for end in ends if end.began_ms <= record_ms <= end.at_ms), listed)
    return listed
