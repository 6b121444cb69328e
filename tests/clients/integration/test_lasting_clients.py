"""Clients whose librdkafka has forgotten the cluster: others take their place, and nothing is lost or doubled."""

import asyncio
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any, ClassVar

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.clients import connect
from epochfence.clients.connections import kafka as kafka_connection
from epochfence.clients.reading.group_reader import KafkaGroupReader
from epochfence.errors import AccessError, ClusterError
from epochfence.log.kafka import producer as producer_module
from epochfence.log.kafka import reconnect
from epochfence.log.kafka.async_reader import AsyncCommittedReader
from epochfence.log.kafka.options import admin_config, group_reader_config, reader_config, sender_config
from epochfence.log.kafka.producer import EventProducer
from epochfence.log.kafka.reconnect import ReconnectingConsumer, create_reconnecting_admin
from epochfence.settings import Settings, load_settings
from epochfence.wire.codec import NoLookup, OutputDecoder
from tests.support.logs import builders
from tests.support.servers.cluster import Cluster
from tests.support.servers.sandbox import Sandbox

pytestmark = [pytest.mark.integration, pytest.mark.rotating(files="programs")]


class _Forgetful(Consumer):
    """librdkafka where it has forgotten every broker: nothing comes, and no question is answered."""

    has_forgotten: ClassVar[list[Consumer]] = []
    """Which ones; a test says so, for the cause is a race of one in a hundred."""
    opened: ClassVar[list[Consumer]] = []

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__(config)
        self.opened.append(self)

    def poll(self, *arguments: Any, **options: Any) -> Message | None:
        return None if self in self.has_forgotten else super().poll(*arguments, **options)

    def offsets_for_times(self, *arguments: Any, **options: Any) -> Any:
        return self._ask(super().offsets_for_times, *arguments, **options)

    def list_topics(self, *arguments: Any, **options: Any) -> Any:
        return self._ask(super().list_topics, *arguments, **options)

    def _ask(self, question: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        if self in self.has_forgotten:
            raise KafkaException(KafkaError(KafkaError._TRANSPORT, "no broker"))
        return question(*arguments, **options)


@pytest.fixture
def sandbox(cluster: Cluster, prefix: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sandbox]:
    monkeypatch.setattr(reconnect, "Consumer", _Forgetful)
    monkeypatch.setattr(reconnect, "_PROBE_INTERVAL_S", 0.3)
    _Forgetful.has_forgotten, _Forgetful.opened = [], []
    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox:
        sandbox.apply()
        _Forgetful.opened.clear()  # the set-up has read the pinned partition count
        yield sandbox


def read(consumer: ReconnectingConsumer, seen: list[tuple[int, int]], count: int) -> None:
    while len(seen) < count:
        messages = consumer.poll_batch(1_000, 0.05)
        seen += [(message.partition() or 0, message.offset() or 0) for message in messages if message.error() is None]


def test_a_reader_that_hears_nothing_goes_on_where_it_was(sandbox: Sandbox) -> None:
    consumer = ReconnectingConsumer(reader_config(load_settings(topic_prefix=sandbox.prefix), sandbox.bootstrap))
    consumer.assign([TopicPartition(sandbox.prefix + "results", number, 0) for number in (0, 1)])
    seen: list[tuple[int, int]] = []
    for count in (100, 200):
        sandbox.send_raw("results", [(str(key).encode(), None) for key in range(100)])
        read(consumer, seen, count)
        _Forgetful.has_forgotten = list(_Forgetful.opened)
    assert len(set(seen)) == 200, "each record once"
    consumer.close()


def test_a_member_of_a_group_that_hears_nothing_joins_anew(sandbox: Sandbox) -> None:
    settings = load_settings(topic_prefix=sandbox.prefix, session_timeout_ms=6_000)
    consumer = ReconnectingConsumer(group_reader_config(settings, sandbox.bootstrap, "view"))
    seen: list[tuple[int, int]] = []

    def assigned(consumer: ReconnectingConsumer, partitions: list[TopicPartition]) -> None:
        """From the position that somebody keeps, as a view does."""
        for partition in partitions:
            partition.offset = sum(number == partition.partition for number, _ in seen)
        consumer.assign(partitions)

    consumer.subscribe([sandbox.prefix + "results"], assigned, lambda consumer, _: consumer.unassign())
    for count in (100, 200):
        sandbox.send_raw("results", [(str(key).encode(), None) for key in range(100)])
        read(consumer, seen, count)
        _Forgetful.has_forgotten = list(_Forgetful.opened)
    assert len(set(seen)) == 200, "each record once"
    consumer.close()


def test_a_quiet_topic_costs_no_consumer(sandbox: Sandbox) -> None:
    consumer = ReconnectingConsumer(reader_config(load_settings(topic_prefix=sandbox.prefix), sandbox.bootstrap))
    consumer.assign([TopicPartition(sandbox.prefix + "results", 0, 0)])
    for _ in range(40):
        consumer.poll_batch(1_000, 0.05)
    assert len(_Forgetful.opened) == 1
    consumer.close()


@pytest.mark.parametrize("is_callback_late", [False, True])
def test_an_admin_client_that_got_no_answer_is_another_one_the_next_time(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, is_callback_late: bool
) -> None:
    if is_callback_late:  # a future wakes its caller before it runs its callbacks
        monkeypatch.setattr(Future, "add_done_callback", lambda *_: None)
    opened: list[AdminClient] = []

    def lost(config: dict[str, Any]) -> AdminClient:
        where = {} if opened else {"bootstrap.servers": "127.0.0.1:1"}
        opened.append(AdminClient({**config, **where}))
        return opened[-1]

    monkeypatch.setattr(reconnect, "AdminClient", lost)
    admin = create_reconnecting_admin(admin_config(load_settings(topic_prefix=sandbox.prefix), sandbox.bootstrap))
    with pytest.raises(KafkaException):
        admin.describe_cluster(request_timeout=0.5).result(60)
    assert admin.describe_cluster(request_timeout=60).result(60).nodes
    with pytest.raises(KafkaException):
        create_reconnecting_admin({"bootstrap.servers": "127.0.0.1:1"}).list_topics(timeout=0.2)
    assert len(opened) == 3


class _Lost(Producer):
    """librdkafka's producer where it has forgotten every broker: nothing is sent, and no question is answered."""

    has_forgotten = False

    def produce(self, *arguments: Any, **options: Any) -> None:
        if not self.has_forgotten:
            super().produce(*arguments, **options)

    def list_topics(self, *arguments: Any, **options: Any) -> Any:
        if self.has_forgotten:
            raise KafkaException(KafkaError(KafkaError._TRANSPORT, "no broker"))
        return super().list_topics(*arguments, **options)


def test_a_new_producer_sends_the_unsent_events_of_the_old_one_in_their_order(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producer_module, "Producer", _Lost)
    monkeypatch.setattr(producer_module, "_PROBE_INTERVAL_S", 0.3)
    producer = EventProducer(sender_config(load_settings(topic_prefix=sandbox.prefix), sandbox.bootstrap))
    told: list[tuple[KafkaError | None, int | None]] = []

    def delivered(error: KafkaError | None, message: Message | None) -> None:
        told.append((error, None if message is None else message.offset()))

    for part in range(2):
        for number in range(50):
            producer.produce(sandbox.prefix + "results", b"%d" % number, b"key", part, delivered)
        if part == 0:
            producer.flush(60)
            producer._producer.has_forgotten = True  # type: ignore[attr-defined]
    producer.flush(60)
    assert told == [(None, offset) for offset in range(50)] * 2
    assert [[int(record.value or b"") for record in part] for part in sandbox.read("results")] == [list(range(50))] * 2


def test_a_producer_that_has_sent_nothing_rests(sandbox: Sandbox) -> None:
    """A connection polls it all the time. One that only reads must not take a core for that."""
    producer = EventProducer(sender_config(load_settings(topic_prefix=sandbox.prefix), sandbox.bootstrap))
    began_s = time.monotonic()
    for _ in range(3):
        producer.poll(0.1)
    assert time.monotonic() - began_s >= 0.3


def test_acknowledgements_go_on_after_any_error(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> None:
    errors: list[Exception] = [RuntimeError("can't start new thread"), ClusterError("no memory")]
    fail_polls(monkeypatch, lambda: errors.pop() if errors else None)
    refused: list[type[AsyncCommittedReader]] = []

    def without_thread(*arguments: Any) -> AsyncCommittedReader:
        if not refused:
            refused.append(AsyncCommittedReader)
            raise RuntimeError("can't start new thread")
        return AsyncCommittedReader(*arguments)

    monkeypatch.setattr(kafka_connection, "AsyncCommittedReader", without_thread)

    async def append() -> None:
        async with connect(settings_of(sandbox)) as connection, asyncio.timeout(60):
            for number in range(3):
                assert (await connection.append(builders.call(call_id="7"))).offset == number
            with connection.watch("7") as watch, pytest.raises(TimeoutError):  # it waits, because no processor runs
                await asyncio.wait_for(watch.next(), 0.5)

    asyncio.run(append())
    assert errors == []
    assert refused


def test_an_error_that_stays_reaches_everybody_who_waits(sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kafka_connection, "_POLL_FAILURE_TIMEOUT_S", 0.1)
    fail_polls(monkeypatch, lambda: RuntimeError("can't start new thread"))

    async def append() -> None:
        async with connect(settings_of(sandbox)) as connection, asyncio.timeout(30):
            with connection.watch("7") as watch:
                for waiting in (connection.append(builders.call()), watch.next(), connection.append(builders.call())):
                    with pytest.raises(RuntimeError, match="can't start new thread"):
                        await waiting

    asyncio.run(append())


def fail_polls(monkeypatch: pytest.MonkeyPatch, error: Callable[[], Exception | None]) -> None:
    poll = EventProducer.poll

    def failing(producer: EventProducer, timeout_s: float) -> None:
        if (raised := error()) is not None:
            raise raised
        poll(producer, timeout_s)

    monkeypatch.setattr(EventProducer, "poll", failing)


def settings_of(sandbox: Sandbox) -> Settings:
    return load_settings(topic_prefix=sandbox.prefix, bootstrap_servers=sandbox.bootstrap)


@pytest.mark.parametrize(
    ("code", "times", "error"),
    [
        (KafkaError.LEADER_NOT_AVAILABLE, 2, None),
        (KafkaError.TOPIC_AUTHORIZATION_FAILED, 99, AccessError),
        (KafkaError._CONFLICT, 99, ClusterError),
    ],
)
def test_a_member_of_a_group_asks_again_where_it_begins(
    sandbox: Sandbox, monkeypatch: pytest.MonkeyPatch, code: int, times: int, error: type[Exception] | None
) -> None:
    aborted = sandbox.transactional("somebody")
    aborted.begin_transaction()
    aborted.produce(sandbox.prefix + "decisions", b"", partition=0)
    aborted.flush(30)
    aborted.abort_transaction(30)  # so there are offsets and no decisions
    refusals = [KafkaException(KafkaError(code))] * times
    ask = ReconnectingConsumer.get_watermark_offsets

    def refused(consumer: ReconnectingConsumer, partition: TopicPartition, timeout_s: float) -> tuple[int, int]:
        if refusals:
            raise refusals.pop()
        return ask(consumer, partition, timeout_s)

    monkeypatch.setattr(ReconnectingConsumer, "get_watermark_offsets", refused)
    config = group_reader_config(settings_of(sandbox), sandbox.bootstrap, "view")

    async def read() -> None:
        reading = KafkaGroupReader(config, sandbox.prefix + "decisions", lambda _: {0: 2}, OutputDecoder(NoLookup()))
        try:
            async with asyncio.timeout(60):
                while (await reading.next()).next_offsets.get(0) != 2:
                    pass
        finally:
            await reading.close()

    if error is None:
        asyncio.run(read())
        assert refusals == []
    else:
        with pytest.raises(error, match=f"could not read {sandbox.prefix}decisions"):
            asyncio.run(read())
