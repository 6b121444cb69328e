"""Produce events and consume decisions with confluent-kafka's own `Producer` and `Consumer`.

docs/clients/confluent-kafka.md has examples. Each `settings` argument defaults to `load_settings()`.
"""

import base64
import json
import time
import uuid
from collections.abc import Mapping
from functools import cached_property
from typing import Any

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka.serialization import Deserializer, SerializationContext, SerializationError, Serializer

from epochfence.errors import LogError
from epochfence.log.choice import find_cluster
from epochfence.log.committed_decision import CommittedDecision, decision_of
from epochfence.log.interface import CommittedRecord, look_back_from
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import plain_consumer_config, sender_config
from epochfence.log.kafka.reader import Fetched, committed_record
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_facts import read_topic_facts
from epochfence.log.sealed_records import SealedRecords
from epochfence.log.topics import DECISIONS, topic_name
from epochfence.protocol.admission import Parameters, fault
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.protocol.ledgers import is_about_ledger
from epochfence.protocol.vocabulary import Reason
from epochfence.settings import Settings, load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder, ValueDecoder, encode_event
from epochfence.wire.errors import DecodeError
from epochfence.wire.jsonl import LineError, read_event
from epochfence.wire.routing import key_of, partition_of
from epochfence.wire.schemas import EVENT_SCHEMAS, INPUT_TOPICS, TOPIC_OF_EVENT

_REBALANCING = (
    KafkaError.REBALANCE_IN_PROGRESS,
    KafkaError.ILLEGAL_GENERATION,
    KafkaError.UNKNOWN_MEMBER_ID,
    KafkaError.STALE_MEMBER_EPOCH,
    KafkaError._ASSIGNMENT_LOST,
)


def producer_config(settings: Settings | None = None) -> dict[str, Any]:
    """The config of a `Producer` of events: brokers, `[kafka]`, murmur2, idempotence and `acks=all`."""
    settings = settings or load_settings()
    return _with_default_logging(sender_config(settings, find_cluster(settings)))


def consumer_config(group_id: str, settings: Settings | None = None) -> dict[str, Any]:
    """The config of a `Consumer`: brokers, `[kafka]`, `read_committed`, the earliest offset, and no auto commit."""
    settings = settings or load_settings()
    return _with_default_logging(plain_consumer_config(settings, find_cluster(settings), group_id))


def _with_default_logging(config: dict[str, Any]) -> dict[str, Any]:
    """Our logger is silent by default, and would hide from the user that no broker answers."""
    return {name: value for name, value in config.items() if name != "logger"}


class Partitioner:
    """Gives the partition of a call by the log's pinned count, for `produce(..., partition=partitioner(call_id))`.

    librdkafka's murmur2 gives the same partition, but only until somebody adds partitions to the topic. The constructor
    asks the cluster. It raises UsageError if a topic is missing, and ClusterError.
    """

    def __init__(self, settings: Settings | None = None) -> None:
        settings = settings or load_settings()
        self.partition_count = read_topic_facts(settings, find_cluster(settings)).partition_count

    def __call__(self, call_id: str) -> int:
        """The partition of all records of this call."""
        return partition_of(key_of(call_id), self.partition_count)


class EventSerializer(Serializer):
    """Serializes an event, or a dict with its fields. `source` is the sender's name for a dict that has none.

    A dict has the fields of docs/reference/json-lines.md, and its bodies may also be bytes. The topic gives its `type`.
    By default `event_id` and `execution_id` are random, `occurred_at_ms` is now, and `orphans` is COMPENSATE.
    """

    def __init__(self, source: str = "") -> None:
        self._source = source

    def __call__(self, obj: Event | Mapping[str, Any], ctx: SerializationContext | None = None) -> bytes:
        """The value of the record. Raises SerializationError if the event is malformed or belongs to another topic."""
        topic = None if ctx is None else _input_topic(ctx.topic)
        event = self._from_fields(obj, topic) if isinstance(obj, Mapping) else obj
        kind = type(event)
        if kind not in TOPIC_OF_EVENT:
            raise SerializationError(f"expected an event or a dict, not {kind.__name__}")
        if topic not in (None, TOPIC_OF_EVENT[kind]):
            raise SerializationError(f"a {kind.__name__} belongs in {TOPIC_OF_EVENT[kind]}, not in {topic}")
        try:
            value = encode_event(event)
        except (ValueError, TypeError) as error:
            raise SerializationError(f"the event cannot be written: {error}") from None
        found = fault(event, event.occurred_at_ms, Parameters())
        if found is not None and found.reason is Reason.MALFORMED:  # the other limits are the processor's settings
            raise SerializationError(found.why)
        return value

    def _from_fields(self, given: Mapping[str, Any], topic: str | None) -> Event:
        fields = {"event_id": uuid.uuid4().hex, "source": self._source, **given}
        if topic is not None:
            fields.setdefault("type", EVENT_SCHEMAS[topic])
        if "tool" in fields:
            fields.setdefault("orphans", "COMPENSATE")
        for name in ("arguments", "payload"):
            if isinstance(body := fields.get(name), bytes):
                fields[name] = {"base64": base64.b64encode(body).decode()}
        try:
            return read_event(json.dumps(fields).encode(), 0, now_ms=wall_clock_ms()).event
        except (LineError, TypeError, ValueError) as error:
            raise SerializationError(str(error)) from None


def _input_topic(topic: str) -> str:
    for name in INPUT_TOPICS:
        if topic.endswith(name):
            return name
    raise SerializationError(f"{topic} is no topic of events: their names end with {', '.join(INPUT_TOPICS)}")


class _LookupOnDemand:
    """Connects to the cluster only when a value has a schema that this release does not have."""

    def __init__(self, settings: Settings | None) -> None:
        self._settings = settings

    @cached_property
    def _lookup(self) -> TopicSchemaLookup:
        settings = self._settings or load_settings()
        bootstrap = find_cluster(settings)
        return TopicSchemaLookup(settings, bootstrap, open_admin(settings, bootstrap))

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        self._lookup.records_arrived()
        return self._lookup.by_fingerprint(fingerprint)

    def by_registry_id(self, schema_id: int) -> str | None:
        self._lookup.records_arrived()
        return self._lookup.by_registry_id(schema_id)


class RecordDeserializer(Deserializer):
    """Deserializes a value of `decisions` or of a topic of events. Without a context it expects a decision.

    A single decision may be void. To act on decisions, read them with `SealedConsumer`.
    """

    def __init__(self, settings: Settings | None = None) -> None:
        lookup = _LookupOnDemand(settings)
        schemas = {DECISIONS: "decision", **EVENT_SCHEMAS}
        self._decoders = {topic: ValueDecoder(schema, lookup) for topic, schema in schemas.items()}

    def __call__(self, value: bytes | None, ctx: SerializationContext | None = None) -> Decision | Event | None:
        """Raises SerializationError for other bytes, and ClusterError if the writer's schema cannot be looked up."""
        if value is None:
            return None
        topic = DECISIONS if ctx is None or ctx.topic.endswith(DECISIONS) else _input_topic(ctx.topic)
        try:
            decoded: Decision | Event = self._decoders[topic].decode(value)
        except DecodeError as error:
            raise SerializationError(f"not a record of {topic}: {error}") from None
        return decoded


class SealedConsumer:
    """Subscribes a plain `Consumer` to `decisions`, and returns only the decisions about calls that count.

    The consumer needs `read_committed` and no auto commit, as in `consumer_config`. Do not poll, seek or subscribe it
    yourself. You close it. For one thread.
    """

    def __init__(self, consumer: Consumer, settings: Settings | None = None) -> None:
        settings = settings or load_settings()
        self._consumer = consumer
        self._topic = topic_name(settings.topic_prefix, DECISIONS)
        self._decoder = OutputDecoder(_LookupOnDemand(settings))
        self._seals: dict[int, SealedRecords] = {}
        self._next_offsets: dict[int, int] = {}
        self._first_offsets: dict[int, int] = {}
        self._in_step: set[int] = set()
        """The partitions in which every record before the consumer's position has reached the seal."""
        consumer.subscribe([self._topic], on_assign=self._assigned, on_revoke=self._forget)

    def poll(self, timeout: float = 1.0) -> list[CommittedDecision]:
        """The next decisions of one partition, in order, or an empty list after `timeout` seconds. -1 waits for ever.

        Raises KafkaException for an error of the consumer, LogError if decisions are missing or unreadable, and
        ClusterError if a schema cannot be looked up. No error skips a decision: the next call reads it again.
        """
        try:
            return self._poll(timeout)
        except BaseException:
            self._in_step.clear()  # an interrupt may have dropped a message
            raise

    def _poll(self, timeout: float) -> list[CommittedDecision]:
        deadline_s = time.monotonic() + timeout
        self._pass_markers()  # a busy partition must not keep the lag of the idle ones
        while True:
            left_s = -1 if timeout < 0 else max(0.0, deadline_s - time.monotonic())
            message = self._consumer.poll(left_s)
            if message is None:
                self._pass_markers()
                return []
            decisions = self._take(message)
            if decisions or left_s == 0:
                return decisions

    def offsets(self) -> list[TopicPartition]:
        """The offsets after all that `poll` has returned, for `Producer.send_offsets_to_transaction`."""
        return [TopicPartition(self._topic, number, offset) for number, offset in self._next_offsets.items()]

    def commit(self) -> bool:
        """Commit `offsets()` for the group, and wait for the answer. Raises KafkaException.

        Returns False if a rebalance has prevented the commit. The decisions may then be delivered again.
        """
        offsets = self.offsets()
        try:
            if offsets:
                self._consumer.commit(offsets=offsets, asynchronous=False)
        except KafkaException as error:
            if error.args[0].code() not in _REBALANCING:
                raise
            return False
        return True

    def _pass_markers(self) -> None:
        """Move the offsets past commit markers and aborted records, which the consumer skips and a monitor counts."""
        for place in self._consumer.position([TopicPartition(self._topic, number) for number in self._in_step]):
            number = place.partition
            if place.offset <= self._next_offsets.get(number, 0):
                continue
            if number in self._seals:
                self._next_offsets |= self._seals[number].of(Fetched([], {number: place.offset}, set())).next_offsets
            else:
                self._find_start(number, place.offset)  # the consumer may also have skipped archived decisions
                self._next_offsets[number] = place.offset

    def _assigned(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self._forget(consumer, partitions)
        self._in_step.update(place.partition for place in partitions)

    def _forget(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        for place in partitions:
            self._in_step.discard(place.partition)
            self._seals.pop(place.partition, None)
            self._next_offsets.pop(place.partition, None)
            self._first_offsets.pop(place.partition, None)

    def _take(self, message: Message) -> list[CommittedDecision]:
        error = message.error()
        if error is not None:
            if error.code() == KafkaError._PARTITION_EOF:
                return []
            raise KafkaException(error)
        record = committed_record(message)
        number = record.partition
        self._first_offsets.setdefault(number, record.offset)
        try:
            return self._seal(record)
        except Exception:
            self._seals.pop(number, None)
            self._consumer.seek(TopicPartition(self._topic, number, record.offset))
            raise

    def _seal(self, record: CommittedRecord) -> list[CommittedDecision]:
        number = record.partition
        if number not in self._seals:
            begin = self._begin_partition(number)
            if begin < record.offset:
                self._in_step.discard(number)
                self._consumer.seek(TopicPartition(self._topic, number, begin))
                return []
        sealed = [decision_of(self._topic, each, self._decoder) for each in self._seals[number].take(record)]
        self._in_step.add(number)
        if sealed:
            self._next_offsets[number] = record.offset + 1
        return [committed for committed in sealed if not is_about_ledger(committed.decision)]

    def _begin_partition(self, number: int) -> int:
        """Returns the offset to read from. The seal must see the checkpoint before the first wanted decision."""
        start, earliest = self._find_start(number, self._first_offsets[number])
        self._seals[number] = SealedRecords(self._topic, self._decoder, {number: start})
        return look_back_from(max(start, earliest), earliest)

    def _find_start(self, number: int, first_offset: int) -> tuple[int, int]:
        """The group's next offset, and the partition's earliest. Raises LogError if the next one is gone."""
        place = TopicPartition(self._topic, number)
        start = self._next_offsets.get(number)
        if start is None:
            start = self._consumer.committed([place], ANSWER_TIMEOUT_S)[0].offset
        if start < 0:
            start = first_offset
        earliest, end = self._consumer.get_watermark_offsets(place, ANSWER_TIMEOUT_S)
        if not earliest - 1 <= start <= end:  # the offset after a checkpoint is only a commit marker
            raise LogError(
                f"{self._topic}[{number}]@{start}, the group's next decision, is gone: it was archived, or this is "
                "another log. Reset the group's offsets, and rebuild what it has derived"
            )
        return start, earliest
