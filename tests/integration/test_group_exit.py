"""A member of a group closes in the middle of a rebalance. librdkafka can hang then, so no event may still wait."""

import pytest
from confluent_kafka import Consumer

from epochfence.engine.process import worker
from epochfence.engine.process.health import Health
from epochfence.engine.process.metrics import Metrics
from epochfence.errors import ClusterError
from epochfence.log.kafka import reconnect
from epochfence.log.kafka.options import sharing_reader_config
from epochfence.log.kafka.reconnect import LastingConsumer
from epochfence.operations import repair
from epochfence.settings import load_settings
from tests.support.servers.corner import Corner
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def corner(cluster, prefix, tmp_path):
    with Corner(cluster, prefix, tmp_path, partitions=2) as corner:
        yield corner.apply()


@pytest.fixture
def settings(corner):
    return load_settings(bootstrap_servers=corner.bootstrap, topic_prefix=corner.prefix, watchdog=False)


def members(corner, group):
    return corner.admin.describe_consumer_groups([group])[group].result(timeout=60).members


def late_consumer(corner, found, *, fails=False):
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
            until(lambda: any(one.assignment.topic_partitions for one in members(corner, self.group)), "assigned")
            if fails:
                raise ClusterError("a failure before the first poll")

        def close(self):
            before = self.events
            super().poll(0.5)
            found.append(self.events - before)
            super().close()

    return Late


def test_a_view_closes_while_its_partitions_are_on_their_way(corner, settings, monkeypatch):
    found, asked = [], []
    monkeypatch.setattr(reconnect, "Consumer", late_consumer(corner, found))
    config = sharing_reader_config(settings, corner.bootstrap, "orders")
    consumer = LastingConsumer(config)
    consumer.subscribe([corner.prefix + "decisions"], lambda *told: asked.append(told), lambda *_: None)
    consumer.close()
    assert found == [0]
    assert asked == [], "a view that closes does not ask its database for positions"
    assert members(corner, config["group.id"]) == []
    consumer.close()


def test_a_repair_fails_while_its_partitions_are_on_their_way(corner, settings, monkeypatch):
    found = []
    monkeypatch.setattr(repair, "Consumer", late_consumer(corner, found, fails=True))
    with pytest.raises(ClusterError, match="before the first poll"):
        repair.Repairer(settings, corner.bootstrap).repair(None, print)
    assert found == [0]
    assert members(corner, corner.prefix + "processor") == []


def test_a_worker_fails_while_its_partitions_are_on_their_way(corner, settings, monkeypatch):
    found = []
    monkeypatch.setattr(worker, "Consumer", late_consumer(corner, found, fails=True))
    metrics = Metrics(Health("main-0", settings))
    with pytest.raises(ClusterError, match="before the first poll"):
        worker.Worker(settings, corner.bootstrap, "main-0", print, lambda: False, metrics).run()
    assert found == [0]
    assert members(corner, corner.prefix + "processor") == []
