"""An event that arrives while a transaction's offsets are sent joins it, and its partition's next owner still waits."""

import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

from epochfence.engine.process import worker
from epochfence.engine.process.health import WorkerHealth
from epochfence.engine.process.metrics import Metrics
from epochfence.log.kafka.options import group_offsets_config
from epochfence.settings import load_settings
from epochfence.wire.schemas import INPUT_TOPICS
from tests.support.logs import builders
from tests.support.servers.sandbox import Sandbox

pytestmark = pytest.mark.integration


class Scenario:
    """Real clients for a worker. A call for partition 1 arrives during the first transaction's offsets."""

    def __init__(self, sandbox, next_owner):
        self.sandbox = sandbox
        self.next_owner = next_owner
        self.is_arriving = False
        self.unended = {(sandbox.prefix + topic, partition) for topic in INPUT_TOPICS for partition in (0, 1)}
        self.written = []
        self.commits = []
        """For each transaction with decisions: their partitions, and the offset that a next owner of 1 got."""

    def send(self, partition):
        self.sandbox.send(builders.call(call_id=self.sandbox.call_id_in(partition, "call"), occurred_at_ms=2**50))

    def begin_after_ends(self, messages):
        """Send the first call once the worker has seen each input's end. Until then it would hold the second back."""
        if self.unended:
            self.unended -= {(message.topic(), message.partition()) for message in messages if message is not None}
            if not self.unended:
                self.send(0)

    def stable_offset(self, timeout_s):
        """The offset of `tool-calls` in partition 1, as a restore asks for it. None while it must wait."""
        asked = [TopicPartition(self.sandbox.prefix + topic, 1) for topic in INPUT_TOPICS]
        try:
            return self.next_owner.committed(asked, timeout_s)[0].offset
        except KafkaException:
            return None

    def consumer_class(self):
        scenario = self

        class Punctual(Consumer):
            def poll(self, timeout_s):
                message = super().poll(30 if scenario.is_arriving else timeout_s)
                while scenario.is_arriving and message.error() is not None:
                    message = super().poll(30)
                scenario.is_arriving = False
                scenario.begin_after_ends([message])
                return message

            def consume(self, *arguments):
                messages = super().consume(*arguments)
                scenario.begin_after_ends(messages)
                return messages

        return Punctual

    def producer_class(self):
        scenario = self

        class Watched(Producer):
            def send_offsets_to_transaction(self, *arguments):
                super().send_offsets_to_transaction(*arguments)
                if not scenario.commits and not scenario.written:
                    scenario.send(1)
                    scenario.is_arriving = True

            def produce(self, topic, value, key, partition, **options):
                super().produce(topic, value, key, partition, **options)
                if topic.endswith("decisions"):
                    scenario.written.append(partition)

            def commit_transaction(self, timeout_s):
                if scenario.written:
                    scenario.commits.append((sorted(scenario.written), scenario.stable_offset(1)))
                    scenario.written.clear()
                super().commit_transaction(timeout_s)

        return Watched


@pytest.mark.parametrize(("idle_partitions", "transactions"), [(8, [[0, 1]]), (0, [[0], [1]])])
def test_a_partition_joins_only_with_a_pending_offset(
    cluster, prefix, tmp_path, monkeypatch, idle_partitions, transactions
):
    bootstrap = cluster.bootstrap_servers
    settings = load_settings(
        bootstrap_servers=bootstrap,
        topic_prefix=prefix,
        watchdog=False,
        commit_interval_ms=5_000,
        transaction_timeout_ms=60_000,
    )
    with (
        Sandbox(cluster, prefix, tmp_path, partitions=2).apply() as sandbox,
        closing(Consumer(group_offsets_config(settings, bootstrap, stable=True))) as next_owner,
    ):
        scenario = Scenario(sandbox, next_owner)
        assert scenario.stable_offset(30) is not None
        monkeypatch.setattr(worker, "Consumer", scenario.consumer_class())
        monkeypatch.setattr(worker, "Producer", scenario.producer_class())
        monkeypatch.setattr(worker, "_MAX_IDLE_PARTITIONS", idle_partitions)
        monkeypatch.setattr("epochfence.engine.kafka.fetching.PROCESS_FREEZE_S", 60.0)  # the scenario's waits are none
        deadline = time.monotonic() + 90

        def has_exact_offsets():
            assert time.monotonic() < deadline, scenario.commits
            return bool(scenario.commits) and scenario.stable_offset(10) == 1

        worker.Worker(
            settings,
            bootstrap,
            "main-0",
            lambda line: None,
            has_exact_offsets,
            Metrics(WorkerHealth("main-0", settings)),
        ).run()
        assert [partitions for partitions, _ in scenario.commits] == transactions
        assert scenario.commits[-1][1] is None, "the next owner must wait"
        assert sandbox.check().counts["decisions"] == 2
