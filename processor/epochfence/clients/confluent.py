"""Produce events and consume decisions with confluent-kafka's own `Producer` and `Consumer`.

`read_committed` is not enough to read decisions: a delayed Kafka commit or abort can expose invalid (*void*) ones. The
processor ends each transaction with a checkpoint, which *seals* its decisions if it continues the previous checkpoint.
`SealedConsumer` buffers decisions until then.

docs/clients/confluent-kafka.md has examples. Each `settings` argument defaults to `load_settings()`.
"""

import base64
import json
import time
import uuid
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import cached_property
from typing import Any, Self

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition
from confluent_kafka.serialization import Deserializer, SerializationContext, SerializationError, Serializer

from epochfence.clients.encryption.event_encryptor import EventEncryptor
from epochfence.clients.encryption.key_reader import KeyReader
from epochfence.clients.encryption.records import decrypt_committed, decrypt_decision, decrypt_event
from epochfence.clients.misuse import (
    require_attribute,
    require_settings,
)
from epochfence.clients.option_rules import check_options
from epochfence.errors import ClusterError, LogError, UsageError
from epochfence.log.committed_decision import CommittedDecision, decode_committed
from epochfence.log.discovery import find_cluster
from epochfence.log.gap_watch import lost_decisions_error
from epochfence.log.interface import CommittedRecord, get_lookback_offset
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S
from epochfence.log.kafka.exit_guard import guard_token_callback
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.fork_guard import ClientOwner
from epochfence.log.kafka.group_exit import ReportLimit, close_after_callbacks
from epochfence.log.kafka.options import reader_config, sender_config, user_consumer_config
from epochfence.log.kafka.reader import FetchedBatch, to_committed_record
from epochfence.log.kafka.schemas import TopicSchemaLookup, read_schemas
from epochfence.log.kafka.topic_metadata import connect_and_fetch_metadata
from epochfence.log.restores import Restore, get_last_old_seq, parse_restores
from epochfence.log.sealed_records import SealFilter
from epochfence.log.topics import DECISIONS, SCHEMAS, topic_name
from epochfence.logger import Logger
from epochfence.protocol.admission import Parameters, find_fault
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.protocol.ledgers import is_ledger_decision
from epochfence.protocol.vocabulary import Reason
from epochfence.settings import Settings, load_settings
from epochfence.system.clock import wall_clock_ms
from epochfence.wire.codec import OutputDecoder, ValueDecoder, encode_event
from epochfence.wire.errors import DecodeError
from epochfence.wire.jsonl import LineError, parse_event_line
from epochfence.wire.routing import key_of, partition_for_key
from epochfence.wire.schemas import EVENT_SCHEMAS, INPUT_TOPICS, TOPIC_BY_EVENT_CLASS

log = Logger()

_GAP_POLL_S = 1.0
_SECURITY_PREFIXES = ("security.", "sasl.", "ssl.", "https.", "enable.ssl.", "enable.sasl.", "oauth_cb")
_REBALANCE_ERRORS = (
    KafkaError.REBALANCE_IN_PROGRESS,
    KafkaError.ILLEGAL_GENERATION,
    KafkaError.UNKNOWN_MEMBER_ID,
    KafkaError.STALE_MEMBER_EPOCH,
    KafkaError._ASSIGNMENT_LOST,
)
_OUTAGE_ERRORS = (
    KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
    KafkaError.COORDINATOR_NOT_AVAILABLE,
    KafkaError.NOT_COORDINATOR,
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.NETWORK_EXCEPTION,
    KafkaError.REQUEST_TIMED_OUT,
    KafkaError._ALL_BROKERS_DOWN,
    KafkaError._DESTROY_BROKER,
    KafkaError._RESOLVE,
    KafkaError._TIMED_OUT,
    KafkaError._TIMED_OUT_QUEUE,
    KafkaError._TRANSPORT,
    KafkaError._WAIT_COORD,
)
"""What a request can get while a broker restarts."""


def producer_config(settings: Settings | None = None) -> dict[str, Any]:
    """Return a `Producer` config for events: brokers, `[kafka]`, murmur2, idempotence and `acks=all`."""
    settings = _resolve_settings(settings)
    return _with_default_logging(sender_config(settings, find_cluster(settings)))


def consumer_config(group_id: str, settings: Settings | None = None) -> dict[str, Any]:
    """Return a `Consumer` config: brokers, `[kafka]`, `read_committed`, the earliest offset, and no auto commit."""
    if issubclass(type(group_id), dict | list | tuple | set | Settings):  # confluent-kafka would apply str() to it
        raise UsageError(
            f'consumer_config got a {type(group_id).__name__} as its group id: write consumer_config("GROUP_ID"), '
            'with any Settings as the second argument. To add Kafka properties, append | {"NAME": VALUE}'
        )
    settings = _resolve_settings(settings)
    return _with_default_logging(user_consumer_config(settings, find_cluster(settings), group_id))


def _resolve_settings(settings: Settings | None) -> Settings:
    settings = settings or load_settings()
    require_settings(settings)
    return settings


def _with_default_logging(config: dict[str, Any]) -> dict[str, Any]:
    """Remove epochfence's logger, which is silent by default and would hide broker connection errors."""
    return {name: value for name, value in config.items() if name != "logger"}


class Partitioner:
    """Maps a call_id to its partition, for `produce(..., partition=partitioner(call_id))`.

    Uses the log's pinned partition count, so unlike librdkafka's murmur2 it stays correct when partitions are added.
    The constructor queries the cluster, and raises ClusterError, or UsageError if a topic is missing.
    """

    def __init__(self, settings: Settings | None = None) -> None:
        settings = _resolve_settings(settings)
        self.partition_count = connect_and_fetch_metadata(settings, find_cluster(settings)).partition_count

    def __call__(self, call_id: str) -> int:
        """The partition of all records of this call."""
        return partition_for_key(key_of(call_id), self.partition_count)

    def __repr__(self) -> str:  # librdkafka quotes this if it is given as the `partitioner` property
        return "<Partitioner: use it as produce(..., partition=partitioner(call_id))>"


class EventSerializer(Serializer):
    """Serializes an event, or a dict of its fields. `source` is the default sender name for dicts.

    A dict follows docs/reference/cli.md, except that `arguments` and `payload` may also be bytes. By default,
    `type` is inferred from the topic, `event_id` and `execution_id` are random, and `occurred_at_ms` is now.

    If the settings name a keyring, it encrypts the event, for which it connects to the log. It may then also raise
    TenantErasedError and ClusterError.
    """

    def __init__(self, source: str = "", settings: Settings | None = None) -> None:
        self._source = source
        self._encrypt = EventEncryptor(settings)

    def __call__(self, obj: Event | Mapping[str, Any], ctx: SerializationContext | None = None) -> bytes:
        """Encode the event. Raises SerializationError if it is malformed or belongs to another topic."""
        topic = None if ctx is None else _get_base_topic(ctx)
        event = self._from_fields(obj, topic) if isinstance(obj, Mapping) else obj
        event_type = type(event)
        if event_type not in TOPIC_BY_EVENT_CLASS:
            raise SerializationError(f"expected an event or a dict, not {event_type.__name__}")
        expected_topic = TOPIC_BY_EVENT_CLASS[event_type]
        if topic not in (None, expected_topic):
            raise SerializationError(f"a {event_type.__name__} belongs in {expected_topic}, not in {topic}")
        try:
            value = encode_event(event)
        except (ValueError, TypeError) as error:
            raise SerializationError(f"the event cannot be serialized: {error}") from None
        violation = find_fault(event, event.occurred_at_ms, Parameters())
        # Size and age limits depend on the processor's settings, so they are not enforced here.
        if violation is not None and violation.reason is Reason.MALFORMED:
            raise SerializationError(violation.message)
        stored = self._encrypt(event)
        return value if stored is event else encode_event(stored)

    def _from_fields(self, values: Mapping[str, Any], topic: str | None) -> Event:
        fields = {"event_id": uuid.uuid4().hex, "source": self._source, **values}
        if topic is not None:
            fields.setdefault("type", EVENT_SCHEMAS[topic])
        elif "type" not in fields:
            raise SerializationError(
                'type is missing: pass a SerializationContext, or add a key such as "type": "result"'
            )
        if isinstance(fields.get("occurred_at_ms"), int):  # parsing reports any other type
            try:
                check_options(occurred_at_ms=fields["occurred_at_ms"])
            except UsageError as error:
                raise SerializationError(str(error)) from None
        for name in ("arguments", "payload"):
            if isinstance(body := fields.get(name), bytes):
                fields[name] = {"base64": base64.b64encode(body).decode()}
        try:
            return parse_event_line(json.dumps(fields).encode(), line_index=0, now_ms=wall_clock_ms()).event
        except (LineError, TypeError, ValueError) as error:
            raise SerializationError(str(error)) from None


def _get_base_topic(ctx: SerializationContext, valid_names: Collection[str] = INPUT_TOPICS) -> str:
    """Return the name of the context's topic without its prefix."""
    require_attribute(ctx, "topic", "ctx", "SerializationContext(topic, MessageField.VALUE)")
    topic = ctx.topic
    for name in valid_names:
        if topic.endswith(name):
            return name
    raise SerializationError(f"{topic} is not an event topic: the name must end with one of {', '.join(valid_names)}")


class _LazySchemaLookup:
    """Connects to the cluster only when a record uses a schema that this release does not know."""

    def __init__(self, settings: Settings | None) -> None:
        self._settings = settings

    @cached_property
    def _lookup(self) -> TopicSchemaLookup:
        settings = _resolve_settings(self._settings)
        bootstrap = find_cluster(settings)
        return TopicSchemaLookup(settings, bootstrap, open_admin(settings, bootstrap))

    def by_fingerprint(self, fingerprint: bytes) -> str | None:
        self._lookup.records_arrived()  # clears its cached misses
        return self._lookup.by_fingerprint(fingerprint)

    def by_registry_id(self, schema_id: int) -> str | None:
        self._lookup.records_arrived()
        return self._lookup.by_registry_id(schema_id)


class RecordDeserializer(Deserializer):
    """Deserializes a value of `decisions` or of a topic of events. Without a context it expects a decision.

    A single decision may be void. To act on decisions, read them with `SealedConsumer`. Both decrypt, if the
    settings name a keyring.
    """

    def __init__(self, settings: Settings | None = None) -> None:
        lookup = _LazySchemaLookup(settings)
        self._get_key = KeyReader(settings)
        schemas = {DECISIONS: "decision", **EVENT_SCHEMAS}
        self._decoders = {topic: ValueDecoder(schema, lookup) for topic, schema in schemas.items()}

    def __call__(self, value: bytes | None, ctx: SerializationContext | None = None) -> Decision | Event | None:
        """Decode a value. Raises SerializationError if it is invalid, or ClusterError if the schema lookup fails."""
        if value is None:
            return None
        require_attribute(value, "startswith", "value", "the bytes from message.value()")
        topic = DECISIONS if ctx is None else _get_base_topic(ctx, self._decoders)
        try:
            decoded: Decision | Event = self._decoders[topic].decode(value)
        except DecodeError as error:
            raise SerializationError(f"not a record of {topic}: {error}") from None
        if isinstance(decoded, Decision):
            return decrypt_decision(decoded, self._get_key)
        return decrypt_event(decoded, self._get_key)


def _adopt_cluster(settings: Settings, config: Mapping[str, Any]) -> Settings:
    """Return settings for the config's brokers and credentials, so that schemas come from the same cluster."""
    security = {name: value for name, value in config.items() if name.startswith(_SECURITY_PREFIXES)}
    changes: dict[str, Any] = {"kafka": settings.kafka | security}
    if bootstrap := config.get("bootstrap.servers") or config.get("metadata.broker.list"):
        changes["kafka"].pop("bootstrap.servers", None)
        changes |= {"bootstrap_servers": bootstrap, "log": None}
    return settings.model_copy(update=changes)


def _complete_config(config: Mapping[str, Any], settings: Settings) -> dict[str, Any]:
    """Fill in the rest from `consumer_config`. Raises UsageError for a property that would defeat the seal."""
    if not config.get("group.id"):
        raise UsageError('the config has no group.id: pass consumer_config("GROUP_ID")')
    completed = consumer_config(config["group.id"], settings) | dict(config)
    if str(completed["enable.auto.commit"]).lower() not in ("false", "f", "0"):
        raise UsageError(
            "enable.auto.commit would skip decisions that wait for their seal: remove it, and call commit()"
        )
    if str(completed["isolation.level"]).lower() != "read_committed":
        raise UsageError("isolation.level must be read_committed, or aborted decisions would be returned: remove it")
    return guard_token_callback(completed)


def _is_outage(error: KafkaException) -> bool:
    return error.args[0].code() in _OUTAGE_ERRORS or bool(error.args[0].retriable())


def _fetch_restores(settings: Settings) -> list[Restore]:
    bootstrap = find_cluster(settings)
    topic = topic_name(settings.topic_prefix, SCHEMAS)
    try:
        return parse_restores(read_schemas(open_admin(settings, bootstrap), reader_config(settings, bootstrap), topic))
    except ClusterError as error:
        raise KafkaException(KafkaError(KafkaError._TIMED_OUT, str(error))) from None  # an outage like any other


class _HeldConsumer(ClientOwner):
    def __init__(self, consumer: Consumer) -> None:
        super().__init__()
        self.consumer = consumer


class SealedConsumer:
    """Subscribes to `decisions`, and returns only sealed decisions about calls. Not thread-safe.

    Pass a config with a `group.id`, such as `consumer_config(group_id)`. Auto commit is off, so call `commit`. Raises
    UsageError if the config asks for auto commit or uncommitted records, and for a `Consumer`, whose config cannot be
    read.

    In a restored log, the decisions from before the recovery point come without their dispatches, which were served
    from the old log. A reader that acts on none may ask for them with `old_dispatches=True`.
    """

    def __init__(
        self, config: Mapping[str, Any], settings: Settings | None = None, *, old_dispatches: bool = False
    ) -> None:
        check_options(old_dispatches=old_dispatches)
        require_attribute(config, "items", "config", 'consumer_config("GROUP_ID"). SealedConsumer creates the Consumer')
        settings = _adopt_cluster(_resolve_settings(settings), config)
        self._reports = ReportLimit()
        consumer = Consumer(self._reports.apply_to(_complete_config(config, settings)))
        self._consumer = consumer
        self._held = _HeldConsumer(consumer)
        self._topic = topic_name(settings.topic_prefix, DECISIONS)
        self._decoder = OutputDecoder(_LazySchemaLookup(settings))
        self._settings = settings
        self._get_key = KeyReader(settings)
        self._keeps_old_dispatches = old_dispatches
        self._restores: list[Restore] | None = None
        self._filters: dict[int, SealFilter] = {}
        self._offsets_to_commit: dict[int, int] = {}
        self._first_polled_offsets: dict[int, int] = {}
        self._has_just_raised = False
        self._synced_partitions: set[int] = set()
        """Partitions whose filter has seen every polled record. Elsewhere, `_skip_markers` could skip a decision."""
        consumer.subscribe([self._topic], on_assign=self._on_assign, on_revoke=self._reset_partitions)

    def poll(self, timeout: float = 1.0) -> list[CommittedDecision]:
        """Return the next decisions of one partition, in order, or [] after `timeout` seconds (-1: no limit).

        Returns [] while brokers restart. Raises KafkaException for any other consumer error, LogError if decisions are
        missing or unreadable, and ClusterError if a schema lookup or the keyring fails. An error never skips a
        decision: the next call reads it again.
        """
        try:
            return self._poll(timeout)
        except BaseException as error:
            self._synced_partitions.clear()  # an interrupt may have dropped a message
            self._has_just_raised = True
            if isinstance(error, KafkaException) and _is_outage(error):
                log.warning("decisions cannot be read at the moment", why=error.args[0].name())
                return []
            raise

    def _poll(self, timeout: float) -> list[CommittedDecision]:
        deadline_s = time.monotonic() + timeout
        # Do this up front too, or one busy partition would keep the idle ones from reaching zero lag.
        self._skip_markers()
        if not self._has_just_raised:  # a caller that polls on must stay in its group, and see a repair
            self._raise_if_stuck()
        self._has_just_raised = False
        while True:
            remaining_s = -1 if timeout < 0 else max(0.0, deadline_s - time.monotonic())
            has_gap = any(seal_filter.gap_watches for seal_filter in self._filters.values())
            wait_s = _GAP_POLL_S if has_gap and not 0 <= remaining_s <= _GAP_POLL_S else remaining_s
            message = self._consumer.poll(wait_s)
            if message is None:
                self._skip_markers()
            elif decisions := self._handle_message(message):
                return decisions
            if has_gap:
                self._raise_if_stuck()
            if remaining_s == 0 or (message is None and wait_s == remaining_s):
                return []

    def _raise_if_stuck(self) -> None:
        """Raise LogError if a partition was read to its end, and a gap still makes its decisions void."""
        for partition, seal_filter in self._filters.items():
            watch = seal_filter.gap_watches.get(partition)
            if watch is None or not watch.is_cut_off():
                continue
            tp = TopicPartition(self._topic, partition)
            if watch.end_offset is None:
                _, watch.end_offset = self._consumer.get_watermark_offsets(tp, RESPONSE_TIMEOUT_S)
            if self._consumer.position([tp])[0].offset >= watch.end_offset:
                raise lost_decisions_error(self._topic, partition, watch.seq)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the consumer and leave its group, without a commit. In a forked child, do nothing."""
        if not self._held.is_inherited:
            close_after_callbacks(self._consumer, self._reports)

    def consumer_group_metadata(self) -> Any:
        """Return the second argument of `Producer.send_offsets_to_transaction`."""
        return self._consumer.consumer_group_metadata()

    def offsets(self) -> list[TopicPartition]:
        """Return the offsets to commit for everything polled so far, for `Producer.send_offsets_to_transaction`."""
        return [TopicPartition(self._topic, partition, offset) for partition, offset in self._offsets_to_commit.items()]

    def commit(self) -> bool:
        """Commit `offsets()` synchronously. Raises KafkaException.

        Returns False if a rebalance or an outage prevented the commit, in which case the decisions may be redelivered.
        """
        offsets = self.offsets()
        try:
            if offsets:
                self._consumer.commit(offsets=offsets, asynchronous=False)
        except KafkaException as error:
            # A broker that has just started may not know the topic yet. If it is really gone, `poll` says so.
            passing_codes = (*_REBALANCE_ERRORS, KafkaError.UNKNOWN_TOPIC_OR_PART)
            if error.args[0].code() not in passing_codes and not _is_outage(error):
                raise
            return False
        return True

    def _skip_markers(self) -> None:
        """Advance the offsets past commit markers and aborted records, which would otherwise show up as lag."""
        synced = [TopicPartition(self._topic, partition) for partition in self._synced_partitions]
        for tp in self._consumer.position(synced):
            partition = tp.partition
            if tp.offset <= self._offsets_to_commit.get(partition, 0):
                continue
            if partition in self._filters:
                empty_batch = FetchedBatch([], {partition: tp.offset}, set())
                self._offsets_to_commit |= self._filters[partition].add_batch(empty_batch).resume_offsets
            else:
                self._fetch_start(partition, tp.offset)  # raises if the consumer has also skipped archived decisions
                self._offsets_to_commit[partition] = tp.offset

    def _on_assign(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        self._reset_partitions(consumer, partitions)
        self._restores = None  # the topics may have been created again
        self._synced_partitions.update(tp.partition for tp in partitions)

    def _reset_partitions(self, consumer: Consumer, partitions: list[TopicPartition]) -> None:
        for tp in partitions:
            self._synced_partitions.discard(tp.partition)
            self._filters.pop(tp.partition, None)
            self._offsets_to_commit.pop(tp.partition, None)
            self._first_polled_offsets.pop(tp.partition, None)

    def _handle_message(self, message: Message) -> list[CommittedDecision]:
        error = message.error()
        if error is not None:
            if error.code() == KafkaError._PARTITION_EOF:
                return []
            failure = KafkaException(error)
            if error.code() == KafkaError.UNKNOWN_TOPIC_OR_PART:
                failure.add_note(
                    "Check topic_prefix: SealedConsumer(config, settings) needs the same settings as "
                    "consumer_config. For a new log, run `epochfence topics apply`"
                )
            raise failure
        record = to_committed_record(message)
        partition = record.partition
        self._first_polled_offsets.setdefault(partition, record.offset)
        try:
            return self._add_record(record)
        except Exception:
            # The filter may have released decisions that were never returned. A new one reads them again.
            self._filters.pop(partition, None)
            self._consumer.seek(TopicPartition(self._topic, partition, record.offset))
            raise

    def _add_record(self, record: CommittedRecord) -> list[CommittedDecision]:
        """Buffer a record and return the decisions that it seals. A partition's first record may cause a seek."""
        partition = record.partition
        if partition not in self._filters:
            seek_offset = self._create_filter(partition)
            if seek_offset < record.offset:
                self._synced_partitions.discard(partition)
                self._consumer.seek(TopicPartition(self._topic, partition, seek_offset))
                return []
        records = self._filters[partition].add(record)
        sealed = [decode_committed(self._topic, encoded, self._decoder) for encoded in records]
        sealed = [decrypt_committed(self._drop_old_dispatch(committed), self._get_key) for committed in sealed]
        self._synced_partitions.add(partition)
        if sealed:
            self._offsets_to_commit[partition] = record.offset + 1
        return [committed for committed in sealed if not is_ledger_decision(committed.decision)]

    def _drop_old_dispatch(self, committed: CommittedDecision) -> CommittedDecision:
        decision = committed.decision
        if decision.dispatch is None or self._keeps_old_dispatches:
            return committed
        if self._restores is None:  # `import` writes its record before the first decision
            self._restores = _fetch_restores(self._settings)
        if decision.seq > get_last_old_seq(self._restores, committed.partition):
            return committed
        return committed._replace(decision=replace(decision, dispatch=None))

    def _create_filter(self, partition: int) -> int:
        """Create the partition's filter, and return the offset from which it must be fed.

        If the group resumes at 100, the filter needs the checkpoint before 100 to verify the next one. So reading
        starts a little earlier, and the filter drops the decisions below 100.
        """
        start, low_watermark = self._fetch_start(partition, self._first_polled_offsets[partition])
        self._filters[partition] = SealFilter(self._topic, self._decoder, {partition: start})
        read_offset = get_lookback_offset(max(start, low_watermark), low_watermark)
        self._filters[partition].begin_at({partition: read_offset})
        return read_offset

    def _fetch_start(self, partition: int, default_start: int) -> tuple[int, int]:
        """Return (the group's next offset, the low watermark). Raises LogError if that offset is out of range."""
        tp = TopicPartition(self._topic, partition)
        start = self._offsets_to_commit.get(partition)
        if start is None:
            start = self._consumer.committed([tp], RESPONSE_TIMEOUT_S)[0].offset
        if start < 0:  # the group has no committed offset
            start = default_start
        low_watermark, end = self._consumer.get_watermark_offsets(tp, RESPONSE_TIMEOUT_S)
        # Allow one deleted offset: the one after a checkpoint holds only a commit marker.
        if not low_watermark - 1 <= start <= end:
            raise LogError(
                f"{self._topic}[{partition}]@{start}, the group's next decision, is gone: it was archived, or this is "
                "another log. Reset the group's offsets, and rebuild what it has derived"
            )
        return start, low_watermark
