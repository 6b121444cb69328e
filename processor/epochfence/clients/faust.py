"""Faust topics for sending events and reading the processor's decisions. Requires `epochfence[faust]`.

Send to `event_topic`, and consume `decisions_topic`. Regardless of the app's settings, they ensure that:

- only committed records are read;
- Faust never creates the topics;
- undecodable records are never skipped;
- offsets are committed only for fully processed decisions;
- the partitioner is murmur2.

docs/clients/decisions.md explains why the processor itself cannot run on Faust.

Example:

    import faust
    from epochfence.clients.faust import decisions_topic, event_topic
    from epochfence.protocol.events import ToolCall

    app = faust.App("orders", broker="kafka://localhost:9092")  # `faust -A MODULE worker` starts it
    calls = event_topic(app, ToolCall)  # for `await calls.send(value=ToolCall(…))`
    assert calls.get_topic_name() == "epochfence.tool-calls"

    @app.agent(decisions_topic(app))
    async def show(decisions):
        async for committed in decisions:
            print(committed.decision.call_id, committed.decision.verdict)
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar, cast

from confluent_kafka import KafkaError, TopicCollection
from confluent_kafka.admin import AdminClient

from epochfence.clients.encryption.event_encryptor import EventEncryptor
from epochfence.clients.encryption.key_reader import KeyReader
from epochfence.clients.encryption.records import decrypt_committed, has_ciphertext
from epochfence.clients.faust_consumer import has_committed_consumer, install_consumer
from epochfence.clients.faust_internals import require_overridden_methods
from epochfence.clients.round_trip import retry
from epochfence.errors import ClusterError, UsageError, extra, tag_not_found
from epochfence.log.committed_decision import CommittedDecision, decode_committed
from epochfence.log.interface import CommittedRecord
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, failed_with, format_describe_acl, wait_for_response
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.input_topics import fetch_sender_partition_count
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.topics import DECISIONS, topic_name
from epochfence.logger import Logger
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.settings import Settings, load_settings
from epochfence.system.threads import run_in_thread
from epochfence.wire.codec import (
    FRAME_BYTES,
    EventDecoder,
    NoLookup,
    OutputDecoder,
    SealFields,
    encode_event,
    get_recent_decision_frames,
)
from epochfence.wire.routing import key_of, partition_for_key
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS

with extra("faust"):
    import faust
    from faust.transport.drivers import aiokafka as driver
    from faust.types import EventT, FutureMessage, Message, ProcessingGuarantee

log = Logger()

Value = TypeVar("Value")
Sent = TypeVar("Sent", ToolCall, Timeout, Result, Compensation)

_RETRY_INTERVAL_S = 1.0


def event_topic(app: faust.App, event_type: type[Sent], settings: Settings | None = None) -> "EventTopic":
    """Return the input topic for an event type. Send with `await topic.send(value=event)`.

    The key and partition are derived from the event. Result and Compensation report the outcome of a dispatch, so they
    require an exactly-once app, as in `acting_on_dispatches`.

    `settings` defaults to `load_settings()`. Only its topic prefix, keyring and `[kafka]` are used; the brokers come
    from the app. Raises UsageError if the app has a custom partitioner or does not use aiokafka.
    """
    if event_type not in TOPIC_BY_EVENT_CLASS:
        names = ", ".join(event_class.__name__ for event_class in TOPIC_BY_EVENT_CLASS)
        raise UsageError(f"{event_type.__name__} is not an event. Events are {names}")
    return EventTopic(app, settings=settings or load_settings(), event_type=event_type)


def decisions_topic(app: faust.App, settings: Settings | None = None) -> "DecisionsTopic":
    """The decision topic, for views. Its values are `CommittedDecision`s, in the order of `seq` in each partition.

    If an agent acts on dispatches, use `acting_on_dispatches`. For `settings` and errors, see `event_topic`. After this
    call, the app reads only committed records from all its topics.
    """
    return DecisionsTopic(app, settings=settings or load_settings(), acts=False)


def acting_on_dispatches(app: faust.App, settings: Settings | None = None) -> "DecisionsTopic":
    """Return the decision topic for an agent that executes dispatches (commands to run a tool or an undo).

    Like `decisions_topic`, but raises UsageError unless the app's `processing_guarantee` is `exactly_once`. This does
    not replace a gateway: docs/clients/decisions.md lists the missing guarantees.
    """
    return DecisionsTopic(app, settings=settings or load_settings(), acts=True)


class _FencedTopic(faust.Topic):
    """Base class for epochfence topics, which are validated before first use and never created by Faust."""

    def __init__(self, app: Any, *, settings: Settings, name: str = "", acts: bool = False, **kwargs: Any) -> None:
        require_overridden_methods()
        _require_aiokafka(app)
        self.settings = settings
        self._name = name
        self._needs_exactly_once = acts  # the app acts on dispatches, or reports their outcomes
        self._is_verified = False
        self._partition_count: int | None = None
        # Marking the topic internal makes Faust call `declare` before it subscribes.
        kwargs |= {"topics": [topic_name(settings.topic_prefix, name)], "internal": True, "pattern": None}
        super().__init__(app, **kwargs)
        self._validate_app_config()

    def _validate_app_config(self) -> None:
        conf: Any = self.app.conf
        if conf.producer_partitioner is not None:
            raise UsageError(
                "remove producer_partitioner from the app: events need Faust's default partitioner (murmur2 of the key)"
            )
        guarantee = conf.processing_guarantee
        if self._needs_exactly_once and guarantee is not ProcessingGuarantee.EXACTLY_ONCE:
            raise UsageError(
                f"to act on dispatches, the app needs processing_guarantee='exactly_once', not {guarantee.value!r}"
            )

    def _clone_args(self) -> Any:
        inherited = super()._clone_args()
        return {**inherited, "settings": self.settings, "name": self._name, "acts": self._needs_exactly_once}

    def derive_topic(self, **kwargs: Any) -> Any:
        """Raises UsageError, because a topic of the protocol has no derived topics."""
        raise UsageError(f"{self} belongs to the protocol: no topic can be derived from it")

    async def declare(self) -> None:
        """Check once that the topic exists. Raises UsageError if it is missing, or ClusterError.

        This must precede Faust's own metadata request, which could make the broker auto-create the topic with its
        default partition count.
        """
        if self._is_verified:
            return
        self._validate_app_config()  # the settings may have changed
        await run_in_thread(self._require_topic)
        self._is_verified = True

    def _require_topic(self) -> None:
        """Verify the topic, and fetch the partition count that the log was created with. Blocks."""
        topic = self.get_topic_name()
        # Hold a reference until the response arrives: an admin client closes when it is garbage-collected.
        admin = self._open_admin()
        futures = admin.describe_topics(TopicCollection([topic]), request_timeout=RESPONSE_TIMEOUT_S)
        if failed_with(futures[topic], KafkaError.UNKNOWN_TOPIC_OR_PART):
            message = f"topics are missing: {topic}. `epochfence topics apply` creates them"
            raise tag_not_found("topic", UsageError(message))
        description = wait_for_response(f"describe {topic}", futures[topic], format_describe_acl(topic))
        counts = [len(description.partitions)]
        bootstrap = self._get_bootstrap_servers()
        self._partition_count = fetch_sender_partition_count(self.settings, bootstrap, admin, counts)

    def _get_bootstrap_servers(self) -> str:
        transport: Any = self.app.transport
        return ",".join(f"{url.host}:{url.port or transport.default_port}" for url in transport.url)

    def _open_admin(self) -> AdminClient:
        return open_admin(self.settings, self._get_bootstrap_servers())


class EventTopic(_FencedTopic):
    """An input topic. `event_topic` returns it."""

    def __init__(self, app: Any, *, settings: Settings, event_type: type[Event], **kwargs: Any) -> None:
        self.event_type = event_type
        kwargs |= {"acts": event_type in (Result, Compensation), "name": TOPIC_BY_EVENT_CLASS[event_type]}
        kwargs |= {"key_serializer": "raw", "value_serializer": "raw"}
        super().__init__(app, settings=settings, **kwargs)
        self._encryptor: EventEncryptor | None = None
        self._encryption_order = asyncio.Lock()

    def _clone_args(self) -> Any:
        return {**super()._clone_args(), "event_type": self.event_type}

    def __aiter__(self) -> Any:
        raise UsageError(
            f"{self} holds events that are not decided yet, so no agent may act on them: read decisions_topic"
        )

    def as_future_message(
        self, key: Any = None, value: Any = None, partition: int | None = None, *args: Any, **kwargs: Any
    ) -> FutureMessage:
        """Encode an event as a message. All of Faust's send methods go through here.

        Raises UsageError if the value is not this topic's event type, or if a key or partition is given.
        """
        if not isinstance(value, self.event_type):
            raise UsageError(f"{self} takes a {self.event_type.__name__}, not a {type(value).__name__}")
        call_key = key_of(value.call_id)
        if key not in (None, value.call_id, call_key) or partition is not None:
            raise UsageError("leave out key and partition: both are derived from the call_id")
        return super().as_future_message(call_key, encode_event(value), None, *args, **kwargs)

    async def publish_message(self, fut: FutureMessage, wait: bool = False) -> Any:
        """Send the message to its call's partition. Raises UsageError if the topic is missing."""
        await self.declare()
        if self.settings.keyring is not None:
            async with self._encryption_order:
                value = await run_in_thread(self._encrypt, cast(bytes, fut.message.key), cast(bytes, fut.message.value))
            fut.message = fut.message._replace(value=value)
        if self._partition_count is not None:
            partition = partition_for_key(cast(bytes, fut.message.key), self._partition_count)
            fut.message = fut.message._replace(partition=partition)
        return await super().publish_message(fut, wait)

    def _encrypt(self, key: bytes, value: bytes) -> bytes:
        """It blocks, so `as_future_message` cannot do it."""
        if self._encryptor is None:
            location = {"bootstrap_servers": self._get_bootstrap_servers(), "log": None}
            self._encryptor = EventEncryptor(self.settings.model_copy(update=location))
        event = EventDecoder(self._name, NoLookup())(key, value)
        assert event is not None, "`as_future_message` has encoded it"
        return encode_event(self._encryptor(event))

    async def _get_producer(self) -> Any:
        """Bypass Faust's transaction manager if the consumer has no metadata about this topic.

        The manager would pass such a record to the non-transactional producer anyway, but drop its explicit partition.
        """
        producer = await super()._get_producer()
        if self.app.in_transaction and self.app.consumer.key_partition(self.get_topic_name(), b"") is None:
            return self.app.producer
        return producer


class DecisionsTopic(_FencedTopic):
    """The decision topic. `decisions_topic` and `acting_on_dispatches` return it."""

    def __init__(self, app: Any, *, settings: Settings, **kwargs: Any) -> None:
        kwargs |= {"name": DECISIONS, "key_type": bytes, "value_type": CommittedDecision}
        super().__init__(app, settings=settings, **kwargs)
        # Faust's own decoding would skip a record that cannot be decoded.
        self.decode = self._decode_committed  # type: ignore[method-assign]
        self._current_schema_decoder = OutputDecoder(NoLookup())
        self._other_schema_decoder: OutputDecoder | None = None
        self._schema_lookup: TopicSchemaLookup | None = None
        self._get_key = KeyReader(settings)
        install_consumer(app, DecisionsTopic)
        app.transport.decision_topics[self.get_topic_name()] = self

    def as_future_message(self, *args: Any, **kwargs: Any) -> FutureMessage:
        """Raises UsageError, because only the processor writes decisions."""
        raise UsageError(f"only the processor writes to {self}: send events to their own topics")

    async def _decode_committed(self, message: Message, *, propagate: bool = False) -> EventT[Any]:
        """Decode a decision. An undecodable record raises LogError, which stops the worker."""
        if not has_committed_consumer(self.app):
            raise UsageError(f"the app's consumer was replaced, and could read uncommitted records of {self}")
        timestamp_ms = round(message.timestamp * 1000)
        record = CommittedRecord(message.partition, message.offset, timestamp_ms, message.key, message.value)
        committed = await self._decode_with_schema(message, partial(decode_committed, message.topic, record))
        if has_ciphertext(committed.decision):
            committed = await retry(partial(run_in_thread, decrypt_committed, committed, self._get_key))
        return self.app.create_event(message.key, committed, message.headers, message)

    async def glance(self, record: Any) -> SealFields:
        """Decode only `seq` and the checkpoint, for `faust_consumer.py`. Raises DecodeError if it is no decision."""
        return await self._decode_with_schema(record, lambda decoder: decoder.peek(record.value))

    async def _decode_with_schema(self, record: Any, decode: Callable[[OutputDecoder], Value]) -> Value:
        """Call `decode` with a decoder for the record's schema, retrying while the schema cannot be fetched."""
        if (record.value or b"")[:FRAME_BYTES] in get_recent_decision_frames():
            return decode(self._current_schema_decoder)
        while True:
            try:
                return await run_in_thread(self._look_up_and_decode, decode)
            except ClusterError as error:
                log.warning("waiting for a schema", topic=record.topic, offset=record.offset, error=str(error))
                await asyncio.sleep(_RETRY_INTERVAL_S)

    def _look_up_and_decode(self, decode: Callable[[OutputDecoder], Value]) -> Value:
        """Decode a record written by another release, fetching its schema from the cluster. Blocking."""
        if self._schema_lookup is None or self._other_schema_decoder is None:
            self._schema_lookup = TopicSchemaLookup(self.settings, self._get_bootstrap_servers(), self._open_admin())
            self._other_schema_decoder = OutputDecoder(self._schema_lookup)
        self._schema_lookup.records_arrived()  # clears cached misses
        return decode(self._other_schema_decoder)


def _require_aiokafka(app: faust.App) -> None:
    if not isinstance(app.transport, driver.Transport):
        raise UsageError(f"the app's broker must begin with kafka:// (aiokafka), not {app.transport.url[0].scheme}://")
