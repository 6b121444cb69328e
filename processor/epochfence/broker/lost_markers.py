"""Ends the transactions that a lone broker has left open when it stopped.

Seen with Apache Kafka 4.4.0, if a broker without replicas stops or is killed under load:

1. A producer commits. The coordinator notes the commit in its log, `__transaction_state`.
2. The coordinator writes a marker into each partition of the transaction.
3. The broker stops before all markers are written. After the start some partitions lack their marker.

No timeout ends the transaction in such a partition, and readers of committed records wait for ever. The coordinator's
log still has the result of the transaction, so this module writes the missing markers.
"""

import logging
import struct
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from confluent_kafka import OFFSET_BEGINNING, Consumer, IsolationLevel, KafkaError, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from epochfence.errors import ClusterError

_COORDINATORS_LOG = "__transaction_state"
_TIMEOUT_S = 10.0
_VALUE = struct.Struct(">hqhib")
"""The beginning of a value in the coordinator's log: version, producer id, its epoch, timeout in ms, status."""
_COMMITS, _ABORTS, _DONE = {2, 4}, {3, 5}, {4, 5}
"""The coordinator notes the statuses 2 and 3 before it writes the markers, and 4 and 5 afterwards."""


class _Note(NamedTuple):
    """The coordinator's note about a producer's transaction."""

    producer_id: int
    epoch: int
    status: int
    at_ms: int


class _Marker(NamedTuple):
    """The missing end of a transaction in one partition."""

    place: TopicPartition
    producer_id: int
    epoch: int
    coordinator_epoch: int
    """The coordinator epoch of the producer's last marker in this partition. The broker refuses an older one."""
    commits: bool


def write_lost_markers(admin: AdminClient, config: dict[str, Any], access: dict[str, Any]) -> int:
    """Write the missing markers, as the coordinator's log has them. Returns their number.

    If the coordinator still has a transaction as open, it is left alone. `config` is librdkafka's for a reader.
    `access` is kafka-python's, which can write markers. Raises KafkaException or ClusterError.
    """
    waiting = _places_behind_open_transactions(admin)
    if not waiting:
        return 0
    # Read the notes first. If a transaction is still open after its end was noted, a marker is lost.
    notes = list(_notes(admin, config))
    from kafka.errors import KafkaError as RefusedError  # takes a tenth of a second

    try:
        with _MarkerWriter(access) as writer:
            missing = list(writer.open_in(waiting, notes))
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
    asked = admin.list_offsets(dict.fromkeys(places, spec), isolation_level=level, request_timeout=_TIMEOUT_S)
    return [int(asked[place].result(_TIMEOUT_S + 1).offset) for place in places]


def _notes(admin: AdminClient, config: dict[str, Any]) -> Iterator[_Note]:
    """The coordinator's log, partition by partition. It has at least the newest note of each transactional id."""
    numbers = admin.list_topics(_COORDINATORS_LOG, timeout=_TIMEOUT_S).topics[_COORDINATORS_LOG].partitions
    reader = Consumer({**config, "group.id": "epochfence-broker", "enable.partition.eof": True})
    try:
        reader.assign([TopicPartition(_COORDINATORS_LOG, number, OFFSET_BEGINNING) for number in numbers])
        unread = set(numbers)
        while unread:
            first = reader.poll(_TIMEOUT_S)
            if first is None:
                raise ClusterError(f"the broker does not give out {_COORDINATORS_LOG}")
            for message in [first, *reader.consume(10_000, 0)]:
                error, value = message.error(), message.value()
                if error is not None:
                    if error.code() != KafkaError._PARTITION_EOF:
                        raise ClusterError(f"{_COORDINATORS_LOG} cannot be read: {error}")
                    unread.discard(message.partition() or 0)
                elif value is not None:
                    _, producer_id, epoch, _, status = _VALUE.unpack_from(value)
                    yield _Note(producer_id, epoch, status, message.timestamp()[1])
    finally:
        reader.close()


class _MarkerWriter:
    """kafka-python's admin client: librdkafka can neither name the open transactions of a partition nor end them."""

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

    def open_in(self, places: Iterable[TopicPartition], notes: list[_Note]) -> Iterator[_Marker]:
        """The missing markers of these partitions, as the coordinator has noted them."""
        described = self._admin.describe_producers([self._asked(place.topic, place.partition) for place in places])
        for place, state in described.items():
            for producer in state.active_producers:
                if producer.current_transaction_start_offset >= 0:
                    end = _end_of(producer, notes)
                    if end is not None:
                        where = TopicPartition(place.topic, place.partition)
                        yield _Marker(
                            where, producer.producer_id, end.epoch, producer.coordinator_epoch, end.status in _COMMITS
                        )

    def write(self, marker: _Marker) -> None:
        """Write a marker. Raises ClusterError if the broker refuses."""
        from kafka.errors import for_code
        from kafka.protocol.producer.transaction import WriteTxnMarkersRequest

        ended = WriteTxnMarkersRequest.WritableTxnMarker
        topic = ended.WritableTxnMarkerTopic(name=marker.place.topic, partition_indexes=[marker.place.partition])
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
            raise ClusterError(f"{marker.place.topic}[{marker.place.partition}]: {for_code(code).__name__}")

    async def _send(self, request: Any) -> Any:
        (node,) = self._admin._manager.cluster.brokers()
        return await self._admin._manager.send(request, node_id=node.node_id)


def _end_of(producer: Any, notes: list[_Note]) -> _Note | None:
    """The first end that was noted after the producer's last record in a partition, if its markers count as written."""
    later = [
        note
        for note in notes
        if note.producer_id == producer.producer_id
        and note.epoch >= producer.producer_epoch
        and note.at_ms >= producer.last_timestamp
        and note.status in _COMMITS | _ABORTS
    ]
    return later[0] if any(note.status in _DONE for note in later) else None
