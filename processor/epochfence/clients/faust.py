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
import warnings
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Any, TypeVar, cast

from confluent_kafka import KafkaError, TopicCollection
from confluent_kafka.admin import AdminClient

from epochfence.clients.faust_batches import OpenBatches
from epochfence.clients.faust_progress import PartitionProgress
from epochfence.errors import ClusterError, UsageError, extra
from epochfence.log.committed_decision import CommittedDecision, decode_committed
from epochfence.log.interface import CommittedRecord, get_lookback_offset
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, failed_with, format_describe_acl, wait_for_response
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.input_topics import fetch_sender_partition_count
from epochfence.log.kafka.options import CONNECT_TIMEOUT_MS, REQUEST_TIMEOUT_MS
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.sealed_records import lost_decisions_error
from epochfence.log.topics import DECISIONS, topic_name
from epochfence.logger import Logger
from epochfence.protocol.events import Compensation, Event, Result, Timeout, ToolCall
from epochfence.settings import Settings, load_settings
from epochfence.system.threads import run_in_thread
from epochfence.wire.codec import FRAME_BYTES, NoLookup, OutputDecoder, SealFields, encode_event, get_frame
from epochfence.wire.errors import DecodeError
from epochfence.wire.routing import key_of, partition_for_key
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS

with extra("faust"):
    import faust
    from aiokafka.client import ConnectionGroup
    from faust.exceptions import AlreadyConfiguredWarning
    from faust.transport.drivers import aiokafka as driver
    from faust.types import EventT, FutureMessage, Message, ProcessingGuarantee

log = Logger()

Value = TypeVar("Value")
Sent = TypeVar("Sent", ToolCall, Timeout, Result, Compensation)

_READ_COMMITTED = "read_committed"
_RETRY_INTERVAL_S = 1.0


def event_topic(app: faust.App, event_type: type[Sent], settings: Settings | None = None) -> "EventTopic":
    """Return the input topic for an event type. Send with `await topic.send(value=event)`.

    The key and partition are derived from the event. Result and Compensation report the outcome of a dispatch, so they
    require an exactly-once app, as in `acting_on_dispatches`.

    `settings` defaults to `load_settings()`. Only its topic prefix and `[kafka]` are used; the brokers come from the
    app. Raises UsageError if the app has a custom partitioner or does not use aiokafka.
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
        _require_aiokafka(app)
        self.settings = settings
        self._name = name
        self._acts_on_dispatches = acts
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
        if self._acts_on_dispatches and guarantee is not ProcessingGuarantee.EXACTLY_ONCE:
            raise UsageError(
                f"to act on dispatches, the app needs processing_guarantee='exactly_once', not {guarantee.value!r}"
            )

    def _clone_args(self) -> Any:
        inherited = super()._clone_args()
        return {**inherited, "settings": self.settings, "name": self._name, "acts": self._acts_on_dispatches}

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
        """Verify the topic and fetch the log's pinned partition count, which ignores partitions added later. Blocks."""
        topic = self.get_topic_name()
        # Hold a reference until the response arrives: an admin client closes when it is garbage-collected.
        admin = self._open_admin()
        futures = admin.describe_topics(TopicCollection([topic]), request_timeout=RESPONSE_TIMEOUT_S)
        if failed_with(futures[topic], KafkaError.UNKNOWN_TOPIC_OR_PART):
            raise UsageError(f"topics are missing: {topic}. `epochfence topics apply` makes them")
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
            raise UsageError("leave out key and partition: both follow from the call_id")
        return super().as_future_message(call_key, encode_event(value), None, *args, **kwargs)

    async def publish_message(self, fut: FutureMessage, wait: bool = False) -> Any:
        """Send the message, partitioned by the pinned partition count. Raises UsageError if the topic is missing."""
        await self.declare()
        if self._partition_count is not None:
            partition = partition_for_key(cast(bytes, fut.message.key), self._partition_count)
            fut.message = fut.message._replace(partition=partition)
        return await super().publish_message(fut, wait)

    async def _get_producer(self) -> Any:
        """Bypass Faust's transaction manager for topics unknown to the consumer.

        It would forward their records to the non-transactional producer anyway, but drop the explicit partition.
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
        _enable_read_committed(app)
        app.transport.decision_topics[self.get_topic_name()] = self

    def as_future_message(self, *args: Any, **kwargs: Any) -> FutureMessage:
        """Raises UsageError, because only the processor writes decisions."""
        raise UsageError(f"only the processor writes to {self}")

    async def _decode_committed(self, message: Message, *, propagate: bool = False) -> EventT[Any]:
        """Decode a decision. An undecodable record raises LogError, which stops the worker."""
        if not isinstance(self.app.consumer, _CommittedConsumer):
            raise UsageError(f"the app's consumer was replaced, and could read uncommitted records of {self}")
        timestamp_ms = round(message.timestamp * 1000)
        record = CommittedRecord(message.partition, message.offset, timestamp_ms, message.key, message.value)
        committed = await self._decode_with_schema(message, partial(decode_committed, message.topic, record))
        return self.app.create_event(message.key, committed, message.headers, message)

    async def glance(self, record: Any) -> SealFields:
        """Decode only the fields needed to check a decision's seal. Raises DecodeError for any other record."""
        return await self._decode_with_schema(record, lambda decoder: decoder.peek(record.value))

    async def _decode_with_schema(self, record: Any, decode: Callable[[OutputDecoder], Value]) -> Value:
        """Call `decode` with a decoder for the record's schema, retrying while the schema cannot be fetched."""
        if (record.value or b"")[:FRAME_BYTES] == get_frame("decision"):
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


# ---- overrides of Faust's consumer -----------------------------------------------------------------------------------


class _ReadCommittedThread(driver.AIOKafkaConsumerThread):
    """Faust's consumer thread, but always with `read_committed`. Faust itself uses it only for exactly-once apps."""

    fetch_positions: Mapping[Any, int] = {}
    """The position in each partition after the last fetch. It includes the records that aiokafka has skipped."""

    def _create_worker_consumer(self, transport: Any) -> Any:
        """Create Faust's consumer with read_committed. Raises UsageError if this version of Faust ignores that."""
        consumer: Any = self.consumer
        was_in_transaction = consumer.in_transaction
        consumer.in_transaction = True  # only the isolation level depends on it here
        try:
            kafka_consumer = super()._create_worker_consumer(transport)
        finally:
            consumer.in_transaction = was_in_transaction
        if getattr(kafka_consumer, "_isolation_level", None) != _READ_COMMITTED:
            raise UsageError("this version of Faust also reads uncommitted records: use another version")
        conf: Any = self.app.conf
        if conf.broker_request_timeout == type(conf).broker_request_timeout.default:
            _shorten_timeouts(kafka_consumer._client)
        return kafka_consumer

    async def _fetch_records(self, consumer: Any, *args: Any, **kwargs: Any) -> Any:
        records = await super()._fetch_records(consumer, *args, **kwargs)
        states = {tp: consumer._subscription.subscription.assignment.state_value(tp) for tp in consumer.assignment()}
        self.fetch_positions = {tp: state.position for tp, state in states.items() if state.has_valid_position}
        return records

    async def _highwaters(self, partitions: Any) -> Any:
        """Query the broker. With exactly_once, Faust uses stale offsets from its last fetch and restores too little."""
        return await self._ensure_consumer().end_offsets(partitions)

    async def commit(self, offsets: Any) -> bool:
        """Commit, but stop waiting if this thread crashes. Faust would wait forever."""
        commit_task = asyncio.ensure_future(super().commit(offsets))
        try:
            while True:
                await asyncio.wait([commit_task], timeout=_RETRY_INTERVAL_S)
                if commit_task.done() or self.crashed:
                    return commit_task.done() and commit_task.result()
        finally:
            commit_task.cancel()


def _shorten_timeouts(client: Any) -> None:
    """Make an aiokafka client time out on an unresponsive broker as quickly as epochfence's other clients.

    aiokafka has one timeout for all requests, but a JoinGroup can take as long as a rebalance, so the group
    coordinator's connection keeps the app's timeout.
    """
    coordinator_timeout_ms = client._request_timeout_ms
    connect = client._get_conn

    async def connect_with_timeout(node_id: Any, *, group: int = ConnectionGroup.DEFAULT, **options: Any) -> Any:
        connection = await connect(node_id, group=group, **options)
        if connection is not None:
            timeout_ms = coordinator_timeout_ms if group == ConnectionGroup.COORDINATION else REQUEST_TIMEOUT_MS
            connection._request_timeout = timeout_ms / 1000
        return connection

    client._request_timeout_ms = CONNECT_TIMEOUT_MS
    client._get_conn = connect_with_timeout


class _CommittedConsumer(driver.Consumer):
    """Delivers only sealed decisions, and commits only acknowledged ones (see faust_progress.py).

    A decision is *sealed* once the checkpoint that ends its transaction has been read. The app's other topics keep
    Faust's own offset tracking.
    """

    _thread: _ReadCommittedThread

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._progress: dict[Any, PartitionProgress[Any]] = {}
        """By decisions partition. An entry lasts from Faust's seek after assignment until revocation."""
        self._fetch_lock = asyncio.Lock()
        """Another thread fetches. Without the lock, records from before a seek could arrive after it."""

    def _new_consumer_thread(self) -> _ReadCommittedThread:
        return _ReadCommittedThread(self, loop=self.loop, beacon=self.beacon)

    def _find_decisions_topic(self, tp: Any) -> DecisionsTopic | None:
        transport: Any = self.transport
        return cast(DecisionsTopic | None, transport.decision_topics.get(tp.topic))

    # ---- rebalances and seeks ---------------------------------------------------------------------------------------

    async def on_partitions_revoked(self, revoked: Any) -> None:
        """Collect acknowledgements first, because Faust discards them before its final commit."""
        self._collect_acks()
        if self.app.should_stop and self.app.conf.stream_wait_empty:
            await self.wait_empty()  # a worker that is stopping would give its partitions up without a commit
        await super().on_partitions_revoked(revoked)
        self._progress.clear()

    async def on_partitions_assigned(self, assigned: Any, generation_id: int = 0) -> None:
        """Reset the progress, because another worker may have consumed the partitions meanwhile."""
        self._progress.clear()
        if self.in_transaction:
            await self._stop_standby_producers(assigned)
        await super().on_partitions_assigned(assigned, generation_id)

    async def _stop_standby_producers(self, assigned: Any) -> None:
        """Faust keeps the producer of a partition that turns standby, and uses it after its new owner has fenced it."""
        transactions: Any = self.transactions
        active = transactions._tps_to_transactional_ids(assigned)
        await transactions._stop_transactions(set(transactions.producer._transaction_producers) - active)

    async def seek_to_committed(self) -> Any:
        """Continue at the first decision that is not finished. Faust also calls this after it has dropped a fetch."""
        async with self._fetch_lock:
            committed = await super().seek_to_committed()
            decision_partitions = [tp for tp in committed if self._find_decisions_topic(tp) is not None]
            if decision_partitions:
                for tp, earliest in (await self.earliest_offsets(*decision_partitions)).items():
                    await self._resume(tp, committed[tp], earliest)
            return committed

    async def _resume(self, tp: Any, committed: int | None, earliest: int) -> None:
        """Seek far enough back to read the checkpoint that precedes the first decision to deliver."""
        progress = self._progress.get(tp)
        if progress is None:
            if committed is not None:
                start = committed
            elif self.app.conf.consumer_auto_offset_reset == "earliest":
                start = earliest
            else:
                start = await self.position(tp) or 0
            progress = self._progress[tp] = PartitionProgress(start)
        progress.rewind()
        await super().seek_wait({tp: get_lookback_offset(progress.position, earliest)})

    async def seek(self, partition: Any, offset: int) -> None:
        """Seek, without reporting the skipped decisions as missing."""
        async with self._seeking({partition: offset}):
            await super().seek(partition, offset)

    async def seek_wait(self, partitions: Any) -> None:
        async with self._seeking(partitions):
            await super().seek_wait(partitions)

    @asynccontextmanager
    async def _seeking(self, offsets: Mapping[Any, int]) -> AsyncIterator[None]:
        starts = {tp: offset for tp, offset in offsets.items() if tp in self._progress}
        async with self._fetch_lock if starts else nullcontext():
            yield
            self._progress.update({tp: PartitionProgress(offset) for tp, offset in starts.items()})

    # ---- fetching ---------------------------------------------------------------------------------------------------

    async def _getmany(self, active_partitions: Any, timeout: float) -> Any:
        """Fetch as Faust does, and hold back each decision until a checkpoint seals it."""
        async with self._fetch_lock:
            fetched = await super()._getmany(active_partitions, timeout)
            records = {tp: batch for tp, batch in fetched.items() if self._find_decisions_topic(tp) is None}
            self._collect_acks()
            for tp, progress in list(self._progress.items()):
                await self._add_records(tp, progress, fetched.get(tp, []))
                # While the worker stops or rebalances, its last transaction may have ended already.
                if self.flow_active:
                    progress.skip_markers(self._thread.fetch_positions.get(tp, 0))  # Kafka's transaction markers
                # Faust drops the remainder of a batch when the app pauses the partition, so offer it again.
                if progress.undelivered and tp in active_partitions:
                    records[tp] = list(progress.undelivered)
                    self._read_offset[tp] = None  # or Faust would drop what it has seen before a seek
            return records

    async def _add_records(self, tp: Any, progress: PartitionProgress[Any], records: list[Any]) -> None:
        """Raises LogError if decisions are missing."""
        topic = self._find_decisions_topic(tp)
        assert topic is not None
        for record in records:
            try:
                header = await topic.glance(record)
            except DecodeError:
                header = None
            progress.add(record, header)
            if progress.missing_seq is not None:
                raise lost_decisions_error(tp.topic, tp.partition, progress.missing_seq)

    def _to_message(self, tp: Any, record: Any) -> Any:
        if tp in self._progress:
            self._progress[tp].mark_delivered(record)
        return super()._to_message(tp, record)

    async def _add_gap(self, tp: Any, offset_from: int, offset_to: int) -> None:
        if self._find_decisions_topic(tp) is None:
            await super()._add_gap(tp, offset_from, offset_to)

    # ---- committing -------------------------------------------------------------------------------------------------

    def _collect_acks(self) -> None:
        if self.app.agents.should_stop:
            return  # Faust also acknowledges the record of a handler that it cancels
        for tp, progress in self._progress.items():
            progress.acknowledge(self._acked[tp], self._committed_offset[tp] or 0)
            self._acked[tp].clear()
            self._acked_index[tp].clear()

    def stop_flow(self) -> None:
        """Collect the acknowledgements before a shutdown cancels the agents."""
        self._collect_acks()
        super().stop_flow()

    async def _wait_for_ack(self, timeout: float) -> None:
        """At shutdown, first acknowledge batches whose `async for` loop has exited, or the wait would hang."""
        if self.app.should_stop and not self.flow_active:
            transport: Any = self.transport
            await transport.open_batches.close_abandoned()
        await super()._wait_for_ack(timeout)

    def _filter_tps_with_pending_acks(self, topics: Any = None) -> Any:
        self._collect_acks()
        return super()._filter_tps_with_pending_acks(topics)

    def _new_offset(self, tp: Any) -> int | None:
        if self._find_decisions_topic(tp) is None:
            return super()._new_offset(tp)
        progress = self._progress.get(tp)
        return None if progress is None else progress.pop_offset_to_commit()

    async def _commit_offsets(self, offsets: Any, start_new_transaction: bool = True) -> bool:
        """Flush first: events bypass Faust's transactions, and must be stored before their input is committed."""
        if self.in_transaction:
            await self.app.producer.flush()
        return await super()._commit_offsets(offsets, start_new_transaction)

    async def commit_and_end_transactions(self) -> None:
        """Wait for any periodic commit, or Faust would skip this final one before a rebalance or shutdown."""
        while self._commit_fut is not None:
            await asyncio.wait([self._commit_fut])
        await super().commit_and_end_transactions()


def _enable_read_committed(app: faust.App) -> None:
    """Make the app read only committed records from all its topics, whatever its `processing_guarantee` is."""
    transport: Any = app.transport
    if transport.Consumer is not _CommittedConsumer:
        transport.Consumer = _CommittedConsumer
        transport.decision_topics = {}
        transport.open_batches = OpenBatches(DecisionsTopic)
        conf: Any = app.conf
        with warnings.catch_warnings(action="ignore", category=AlreadyConfiguredWarning):
            conf.Stream = transport.open_batches.extend(conf.Stream)


def _require_aiokafka(app: faust.App) -> None:
    if not isinstance(app.transport, driver.Transport):
        raise UsageError(f"the app's broker must begin with kafka:// (aiokafka), not {app.transport.url[0].scheme}://")
