"""A member of a group closes in the middle of a rebalance. librdkafka can hang then, so no event may still wait."""

import pytest
from confluent_kafka import Consumer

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
