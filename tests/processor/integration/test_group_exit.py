"""A member of a group closes in the middle of a rebalance. librdkafka can hang then, so no event may still wait."""

from contextlib import ExitStack
from unittest.mock import create_autospec

import pytest
from confluent_kafka import Consumer, KafkaException, TopicPartition

from epochfence.clients import confluent
from epochfence.clients.confluent import SealedConsumer, consumer_config
from epochfence.engine.process import worker
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.errors import ClusterError
from epochfence.log.kafka import reconnect
from epochfence.log.kafka.options import group_reader_config
from epochfence.log.kafka.reconnect import ReconnectingConsumer
from epochfence.operations import repair
from epochfence.settings import load_settings
from tests.support.servers.sandbox import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def sandbox(cluster, prefix, tmp_path):
    with Sandbox(cluster, prefix, tmp_path, partitions=2) as sandbox:
        yield sandbox.apply()


@pytest.fixture
def settings(sandbox):
    return load_settings(bootstrap_servers=sandbox.bootstrap, topic_prefix=sandbox.prefix, watchdog=False)


def members(sandbox, group):
    return sandbox.admin.describe_consumer_groups([group])[group].result(timeout=60).members


def late_consumer(sandbox, found, *, fails=False):
    """A consumer whose first assignment waits in its queue. `found` gets the events that close() would have met."""

    class Late(Consumer):
        def __init__(self, config):
            super().__init__(config)
            self.group, self.is_first, self.events = config["group.id"], True, 0

        def subscribe(self, topics, **callbacks):
            def counted(callback):
                def call(*arguments):
                    self.events += 1
                    callback(*arguments)

                return call

            super().subscribe(topics, **{name: counted(callback) for name, callback in callbacks.items()})
            until(lambda: any(one.assignment.topic_partitions for one in members(sandbox, self.group)), "assigned")
            if fails:
                raise ClusterError("a failure before the first poll")

        def close(self):
            before = self.events
            super().poll(0.5)
            found.append(self.events - before)
            super().close()

    return Late


def test_a_view_closes_while_its_partitions_are_on_their_way(sandbox, settings, monkeypatch):
    found, asked = [], []
    monkeypatch.setattr(reconnect, "Consumer", late_consumer(sandbox, found))
    config = group_reader_config(settings, sandbox.bootstrap, "orders")
    consumer = ReconnectingConsumer(config)
    consumer.subscribe([sandbox.prefix + "decisions"], lambda *told: asked.append(told), lambda *_: None)
    consumer.close()
    assert found == [0]
    assert asked == [], "a view that closes does not ask its database for positions"
    assert members(sandbox, config["group.id"]) == []
    consumer.close()


def test_a_repair_fails_while_its_partitions_are_on_their_way(sandbox, settings, monkeypatch):
    found = []
    monkeypatch.setattr(repair, "Consumer", late_consumer(sandbox, found, fails=True))
    with pytest.raises(ClusterError, match="before the first poll"):
        repair.ClusterRepairer(settings, sandbox.bootstrap).repair(None, print)
    assert found == [0]
    assert members(sandbox, sandbox.prefix + "processor") == []


def test_a_worker_fails_while_its_partitions_are_on_their_way(sandbox, settings, monkeypatch):
    found = []
    monkeypatch.setattr(worker, "Consumer", late_consumer(sandbox, found, fails=True))
    metrics = Metrics(WorkerHealth("main-0", settings))
    with pytest.raises(ClusterError, match="before the first poll"):
        worker.Worker(settings, sandbox.bootstrap, "main-0", print, lambda: False, metrics).run()
    assert found == [0]
    assert members(sandbox, sandbox.prefix + "processor") == []


def test_a_sealed_consumer_closes_while_its_partitions_are_on_their_way(sandbox, settings, monkeypatch):
    found, group = [], sandbox.prefix + "sealed"
    monkeypatch.setattr(confluent, "Consumer", late_consumer(sandbox, found))
    SealedConsumer(consumer_config(group, settings), settings).close()
    assert found == [0]
    assert members(sandbox, group) == []


def plain_consumer(config, settings):
    """The reference for what `SealedConsumer.close()` may do to a group."""
    consumer = Consumer(config)
    consumer.subscribe([settings.topic_prefix + "decisions"])
    return consumer, consumer.close


def sealed_consumer(config, settings):
    decisions = SealedConsumer(config, settings)
    return decisions._consumer, decisions.close


@pytest.mark.parametrize("subscribe", [plain_consumer, sealed_consumer])
@pytest.mark.parametrize("is_static", [True, False])
def test_only_a_static_member_stays_after_its_close_with_or_without_partitions(sandbox, settings, subscribe, is_static):
    group, count = sandbox.prefix + "spare", sandbox.partitions + 1
    config = consumer_config(group, settings) | {"heartbeat.interval.ms": 100}
    identities = [{"group.instance.id": str(number)} if is_static else {} for number in range(count)]
    consumers = []

    def has_one_spare_member():
        for consumer in consumers:
            consumer.poll(0)
        shares = sorted(len(consumer.assignment()) for consumer in consumers)
        return shares == [0, 1, 1] and len(members(sandbox, group)) == count

    with ExitStack() as stack:
        for identity in identities:
            consumer, close = subscribe(config | identity, settings)
            consumers.append(consumer)
            stack.callback(close)
        until(has_one_spare_member)
    assert len(members(sandbox, group)) == (count if is_static else 0)


@pytest.mark.parametrize("subscribe", [plain_consumer, sealed_consumer])
@pytest.mark.parametrize("error", [ValueError, KafkaException, KeyboardInterrupt])
def test_a_callbacks_error_is_raised_and_does_not_prevent_the_close(sandbox, settings, subscribe, error):
    def on_commit(*_):
        raise error("from the callback")

    group, start = sandbox.prefix + "raising", [TopicPartition(sandbox.prefix + "decisions", 0, 0)]
    consumer, close = subscribe(consumer_config(group, settings) | {"on_commit": on_commit}, settings)
    until(lambda: consumer.poll(0) or consumer.assignment(), "assigned")
    consumer.commit(offsets=start, asynchronous=True)
    until(lambda: consumer.committed(start, 60)[0].offset == 0, "the callback is queued")
    with pytest.raises(error, match="from the callback"):
        close()
    assert members(sandbox, group) == []


@pytest.mark.parametrize("subscribe", [plain_consumer, sealed_consumer])
def test_a_second_close_does_nothing(sandbox, settings, subscribe):
    consumer, close = subscribe(consumer_config(sandbox.prefix + "twice", settings), settings)
    close()
    close()
    with pytest.raises(RuntimeError, match="closed"):
        consumer.poll(0)


def test_the_close_calls_no_other_method_of_a_class_that_replaces_consumer(sandbox, settings, monkeypatch):
    """Tracing libraries replace the class."""
    called = []

    class Watched(Consumer):
        def __getattribute__(self, name):
            called.append(name)
            return super().__getattribute__(name)

    monkeypatch.setattr(confluent, "Consumer", Watched)
    decisions = SealedConsumer(consumer_config(sandbox.prefix + "subclass", settings), settings)
    called.clear()
    decisions.close()
    assert called == ["close"]


def test_a_users_test_double_is_only_closed(settings, monkeypatch):
    double = create_autospec(Consumer, instance=True)
    monkeypatch.setattr(confluent, "Consumer", lambda _: double)
    decisions = SealedConsumer({"group.id": "orders"}, settings)
    double.reset_mock()
    decisions.close()
    assert [name for name, *_ in double.method_calls] == ["close"]
