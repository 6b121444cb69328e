"""The entry point of `epochfence publish`, and its publisher for the `outcomes` topic.

`publish_topics` runs the outcome publisher, the decision publisher (decision_publisher.py), or both. The outcome
publisher uses its SQLite store as an outbox:

1. Read committed decisions. In one transaction, update the calls' summaries, mark them as due and save the offsets.
2. Write the current summary of each due call, and wait for the acknowledgements.
3. Clear the marks. After a crash before this step, those calls are published again.

Nothing is written until the backlog has been read, so a call never reverts to an older outcome, even if the store was
lost.
"""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial

from confluent_kafka import KafkaError, KafkaException, Message
from confluent_kafka.admin import AdminClient

from epochfence.audit.archive import default_extents
from epochfence.audit.summaries import fetch_input_events
from epochfence.errors import ClusterError, LogError, UsageError
from epochfence.log.committed_decision import decode_committed
from epochfence.log.interface import Bounds, CommittedRecord, LogRecord, PartitionHistory, get_lookback_offset
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, format_describe_acl, wait_for_response
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config, sender_config
from epochfence.log.kafka.producer import DeliveryCallback, EventProducer
from epochfence.log.kafka.reader import CommittedReader, KafkaHistory, Stopped
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_metadata import (
    NO_TOPIC_ID,
    describe_topics,
    fetch_min_message_limit,
    fetch_topic_metadata,
)
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import ensure_outcomes_topic
from epochfence.log.sealed_records import SealFilter
from epochfence.log.topics import PUBLISHED_DECISIONS, topic_name
from epochfence.logger import Logger
from epochfence.operations.publishing import target
from epochfence.operations.publishing.decision_publisher import DecisionPublisher
from epochfence.operations.publishing.options import PublisherOptions
from epochfence.operations.publishing.records import OutcomeRecordEncoder
from epochfence.operations.publishing.state_files import check_state_option
from epochfence.operations.publishing.status import PublisherStatus, serve_status
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Event
from epochfence.settings import Settings
from epochfence.wire.codec import OutputDecoder
from epochfence.wire.data_files import read_outcome_schema
from epochfence.wire.routing import partition_for_key

__all__ = ["PublisherOptions", "publish", "publish_topics"]

log = Logger()

_WRITE_BATCH_SIZE = 200
_RETRY_DELAY_S = 2.0
_POLL_TIMEOUT_S = 0.1


def publish(settings: Settings, bootstrap: str, options: PublisherOptions, should_stop: Callable[[], bool]) -> int:
    return sum(publish_topics(settings, bootstrap, options, should_stop).values())


def publish_topics(
    settings: Settings, bootstrap: str, options: PublisherOptions, should_stop: Callable[[], bool]
) -> dict[str, int]:
    """Publish until stopped or, without `follow`, until caught up. Return the record count by topic.

    Raises UsageError for bad setup, LogError if decisions are missing, and ClusterError if the cluster is unreachable.
    With `follow`, outages after startup are retried instead.
    """
    if options.is_avro and settings.schema_registry_url is None:
        raise UsageError(
            "--format avro needs the setting schema_registry_url: set it in epochfence.toml, or set "
            "EPOCHFENCE_SCHEMA_REGISTRY_URL"
        )
    if options.state is not None:
        check_state_option(options.state)
    prefix = settings.topic_prefix
    failed = threading.Event()

    def is_stopped_or_failed() -> bool:
        return should_stop() or failed.is_set()

    def run(publisher: DecisionPublisher | _OutcomePublisher, status: PublisherStatus) -> None:
        try:
            log.info("publishing", topic=topic_name(prefix, status.topic), state=str(publisher.state_path))
            _run_with_retries(publisher.run, status, is_stopped_or_failed, follow=options.follow)
        except BaseException:
            failed.set()
            raise

    outcome_status = PublisherStatus()
    decision_status = PublisherStatus(PUBLISHED_DECISIONS, "epochfence_publisher_decisions")
    statuses = [outcome_status] if options.outcomes else []
    if options.decisions:
        statuses.append(decision_status)
    with ExitStack() as stack, serve_status(statuses, settings, bootstrap, options.metrics_address), suppress(Stopped):
        # Set up both before either writes. The decision publisher goes first, because it rejects a format change.
        if options.decisions:
            stop_check = decision_status.with_heartbeat(is_stopped_or_failed)
            decisions = DecisionPublisher(settings, bootstrap, options, stop_check, stack, status=decision_status)
        if options.outcomes:
            stop_check = outcome_status.with_heartbeat(is_stopped_or_failed)
            outcomes = _OutcomePublisher(settings, bootstrap, options, stop_check, stack, status=outcome_status)
        # Decisions have their own thread, so they do not wait for the much slower outcomes.
        with ThreadPoolExecutor(1, "decisions") as pool:
            if options.decisions:
                decision_future = pool.submit(run, decisions, decision_status)
            if options.outcomes:
                run(outcomes, outcome_status)
            if options.decisions:
                decision_future.result()
    return {topic_name(prefix, status.topic): status.written for status in statuses}


def _run_with_retries(
    work: Callable[[], None], status: PublisherStatus, should_stop: Callable[[], bool], *, follow: bool
) -> None:
    should_stop = status.with_heartbeat(should_stop)
    with suppress(Stopped):
        while not should_stop():
            try:
                work()
                break
            except ClusterError as error:
                if not follow:
                    raise
                log.warning("waiting for the cluster", why=str(error))
                status.record_failure(str(error))
                time.sleep(_RETRY_DELAY_S)


class _EventHistory:
    """Makes the publisher wait if it may not read the input events, without which outcomes would lack their labels.

    It wraps KafkaHistory, which is compiled in the wheel and cannot be subclassed.
    """

    def __init__(self, history: KafkaHistory) -> None:
        self._history = history

    def bounds(self, topic: str) -> Bounds:
        with target.access_error_as_outage():
            return self._history.bounds(topic)

    def read(self, topic: str, start: int, end: int) -> Iterator[LogRecord]:
        with target.access_error_as_outage():
            yield from self._history.read(topic, start, end)


class _SourceLog:
    """A `LogSource` that reuses one consumer per topic, instead of reconnecting for every batch."""

    def __init__(self, settings: Settings, bootstrap: str, admin: AdminClient, should_stop: Callable[[], bool]) -> None:
        self._admin = admin
        self._config = reader_config(settings, bootstrap)
        self._should_stop = should_stop
        self._readers: dict[str, CommittedReader] = {}
        self.prefix = settings.topic_prefix
        self.facts = fetch_topic_metadata(admin, self._config, settings.topic_prefix)
        self.partitions = default_extents(self.facts)
        self.lookup = TopicSchemaLookup(settings, bootstrap, admin)

    def partition(self, number: int) -> PartitionHistory:
        return _EventHistory(KafkaHistory(number, self._admin, self._config, self._should_stop, readers=self._readers))

    def close(self) -> None:
        for reader in self._readers.values():
            reader.consumer.close()


class _OutcomePublisher:
    def __init__(
        self,
        settings: Settings,
        bootstrap: str,
        options: PublisherOptions,
        should_stop: Callable[[], bool],
        stack: ExitStack,
        *,
        status: PublisherStatus,
    ) -> None:
        self._settings = settings
        self._bootstrap = bootstrap
        self._follow = options.follow
        self._should_stop = should_stop
        self._status = status
        prefix = settings.topic_prefix
        admin = open_admin(settings, bootstrap)
        stack.callback(close_admin, admin)
        target.require_publisher_acls(admin, prefix, unused_topics=[PUBLISHED_DECISIONS])
        self._source_log = stack.enter_context(closing(_SourceLog(settings, bootstrap, admin, should_stop)))
        self._topic = ensure_outcomes_topic(admin, prefix, bootstrap, TopicRequirements.from_settings(settings))
        future = describe_topics(admin, [self._topic], RESPONSE_TIMEOUT_S)[self._topic]
        description = wait_for_response(f"describe {self._topic}", future, format_describe_acl(self._topic))
        schema_id = None
        if options.is_avro:
            schema_id = target.register_schema(settings, self._topic, read_outcome_schema(), should_stop)
        max_bytes = target.get_max_record_bytes(fetch_min_message_limit(admin, [self._topic]))
        self._encoder = OutcomeRecordEncoder(max_bytes, schema_id)
        source_id = self._source_log.facts.decisions_topic_id
        self.state_path = path = options.get_state_path(prefix, source_id)
        target_id = NO_TOPIC_ID if source_id == NO_TOPIC_ID else str(description.topic_id)  # a cluster without ids
        topic_ids = f"{source_id} {target_id}"
        store = OutcomeStore(path, topic_ids, stores_results=options.with_answers, schema_id=schema_id, prefix=prefix)
        self._store = stack.enter_context(store)
        self._partition_count = store.pin_partition_count(target_id, len(description.partitions))

    def run(self) -> None:
        """Resume from the saved positions, and publish until stopped or, without `follow`, caught up."""
        source = self._source_log
        topic = source.facts.decisions_topic
        decoder = OutputDecoder(source.lookup)
        bounds = {partition: source.partition(partition).bounds(topic) for partition in source.partitions}
        positions = self._load_positions(topic, bounds)
        ends = {partition: end for partition, (_, end) in bounds.items()}
        lagging = {partition for partition, offset in positions.items() if offset < ends[partition]}
        self._status.record_start(topic, positions)
        read_to: dict[int, int] = {}
        seal_filter = SealFilter(topic, decoder, positions)  # passes only decisions that a checkpoint has confirmed
        # Start early, so that the filter sees the preceding checkpoint.
        start_offsets = {number: get_lookback_offset(positions[number], first) for number, (first, _) in bounds.items()}
        reader = CommittedReader(reader_config(self._settings, self._bootstrap), topic)
        with (
            closing(reader.consumer),
            closing(EventProducer(sender_config(self._settings, self._bootstrap))) as producer,
        ):
            reader.assign(start_offsets)
            while not self._should_stop():
                batch = seal_filter.add_batch(fetched := reader.fetch())
                seal_filter.raise_if_stuck(fetched)
                if batch.resume_offsets:
                    decisions = list(self._pair_with_events(batch.records, decoder))
                    self._store.apply_decisions(decisions, batch.resume_offsets)
                # A restart must resume before unconfirmed records, but they count as read: they may never be confirmed.
                read_to |= batch.delivered_offsets
                lagging -= {partition for partition, offset in read_to.items() if offset >= ends[partition]}
                if not lagging:
                    self._publish_due_calls(producer)
                    self._status.record_published(read_to)
                    if not self._follow:
                        return

    def _load_positions(self, topic: str, bounds: dict[int, Bounds]) -> dict[int, int]:
        """Return each partition's saved offset, else its earliest. Raises LogError if one is out of bounds."""
        saved = self._store.load_positions()
        positions = {partition: saved.get(partition, first) for partition, (first, _) in bounds.items()}
        for partition, (first, end) in bounds.items():
            if not first <= positions[partition] <= end:
                raise LogError(
                    f"{topic}[{partition}]@{positions[partition]}, the next decision to publish, was archived or "
                    "deleted"
                )
        if truncated := [partition for partition, (first, _) in bounds.items() if partition not in saved and first > 0]:
            log.warning(
                "earlier decisions are archived or deleted, so their calls are left out",
                partitions=",".join(map(str, truncated)),
                what_to_do="`epochfence audit` also reads the archive",
            )
        return positions

    def _pair_with_events(
        self, records: list[CommittedRecord], decoder: OutputDecoder
    ) -> Iterator[tuple[Decision, Event | None]]:
        """Yield each decision about a call together with its input event, if available."""
        decisions_by_partition: dict[int, list[Decision]] = {}
        for record in records:
            decision = decode_committed(self._source_log.facts.decisions_topic, record, decoder).decision
            if decision.status is not None:  # None: it concerns no existing call
                decisions_by_partition.setdefault(record.partition, []).append(decision)
        for partition, decisions in decisions_by_partition.items():
            yield from fetch_input_events(self._source_log, partition, decisions)

    def _publish_due_calls(self, producer: EventProducer) -> None:
        while not self._should_stop() and (due := self._store.load_due(_WRITE_BATCH_SIZE)):
            errors: list[KafkaError] = []
            # A summary is None if only the call's undo has been read. The call becomes due again later.
            values = {call_id.encode(): self._encoder.encode(summary) for call_id, summary in due.items() if summary}
            for key, value in values.items():
                self._produce(producer, key, value, partial(_record_error, errors))
            while len(producer):
                self._poll(producer)
            if errors:
                raise target.translate_write_error(self._topic, errors[0])
            self._store.mark_published(due)
            self._status.written += len(values)

    def _produce(self, producer: EventProducer, key: bytes, value: bytes, on_delivery: DeliveryCallback) -> None:
        partition = partition_for_key(key, self._partition_count)
        while True:
            try:
                return producer.produce(self._topic, value, key, partition, on_delivery)
            except BufferError:
                self._poll(producer)
            except KafkaException as error:
                raise target.translate_write_error(self._topic, error.args[0]) from None

    def _poll(self, producer: EventProducer) -> None:
        producer.poll(_POLL_TIMEOUT_S)
        if self._should_stop():
            raise Stopped


def _record_error(errors: list[KafkaError], error: KafkaError | None, message: Message | None) -> None:
    if error is not None:
        errors.append(error)
