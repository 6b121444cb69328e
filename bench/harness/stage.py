"""Where a bench plays: a broker of its own, topics under a prefix, inputs that are sent once, outputs made anew."""

import tempfile
import time
import uuid
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from confluent_kafka import Consumer, IsolationLevel, KafkaException, Message, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from bench.harness.processes import ROOT, leave_on_sigterm
from bench.harness.workload import LAG_CALLS, PARTITIONS, Sent
from epochfence.broker import LocalBroker, java
from epochfence.log.kafka.group_requests import delete_group
from epochfence.log.kafka.options import admin_config, reader_config, sender_config
from epochfence.log.kafka.topic_setup import apply_topics
from epochfence.log.topics import topic_name
from epochfence.settings import Settings, load_settings
from epochfence.wire.schemas import INPUT_TOPICS

_ANSWER_S = 10.0
_GONE_S = 90.0
_OUTPUTS = ("decisions", "epoch-table")


@contextmanager
def broker() -> Iterator[tuple[str, Path]]:
    """A broker of its own, and a directory for files: (bootstrap servers, directory). Both are gone afterwards."""
    with tempfile.TemporaryDirectory(prefix="epochfence-bench-") as name:
        directory = Path(name)
        (directory / "broker").mkdir()
        (directory / "broker" / "jars").symlink_to(broker_jars())
        local = LocalBroker(directory / "broker")
        leave_on_sigterm()
        try:
            yield local.start().bootstrap_servers, directory
        finally:
            local.stop()


def broker_jars() -> Path:
    """The broker's jars, resolved once for all benches."""
    jars = ROOT / "build" / "broker-jars"
    if not java.jars_are_resolved(jars):
        java.resolve_jars(jars)
    return jars


@dataclass(frozen=True)
class Stage:
    """Topics under a prefix, on a cluster."""

    settings: Settings
    bootstrap: str
    partitions: int = PARTITIONS

    @property
    def prefix(self) -> str:
        return self.settings.topic_prefix

    @property
    def where(self) -> list[str]:
        """The options that tell a command of ours where it plays."""
        return ["--bootstrap-servers", self.bootstrap, "--prefix", self.prefix]

    @cached_property
    def admin(self) -> AdminClient:
        """Keeps its connection. If librdkafka closes idle ones, a request just after the limit fails with it."""
        return AdminClient({**admin_config(self.settings, self.bootstrap), "connections.max.idle.ms": 0})

    def make_topics(self) -> None:
        """Make the topics that are missing."""
        apply_topics(
            self.admin,
            sender_config(self.settings, self.bootstrap),
            self.prefix,
            reader_config=reader_config(self.settings, self.bootstrap),
            partitions=self.partitions,
        )

    def fill(self, sent: Iterable[Sent], lag_calls: int = LAG_CALLS) -> int:
        """Send all of it, and return how many. A flush after each lag keeps every answer behind what it answers."""
        producer = Producer(
            {
                **sender_config(self.settings, self.bootstrap),
                "linger.ms": 2,
                "batch.size": 1_000_000,
                "queue.buffering.max.messages": 2 * lag_calls,
                "queue.buffering.max.kbytes": 262_144,
            }
        )
        topics = [topic_name(self.prefix, name) for name in INPUT_TOPICS]
        count = 0
        for record in sent:
            producer.produce(topics[record.input], record.value, record.key, record.partition)
            count += 1
            if count % lag_calls == 0:
                producer.flush()
        producer.flush()
        return count

    def clear_outputs(self) -> None:
        """Empty `decisions` and `epoch-table` by making them anew, and forget the processors' group."""
        outputs = {topic_name(self.prefix, name) for name in _OUTPUTS}
        # A changelog of Kafka Streams is named after its application, whose name begins with the prefix.
        there = self.admin.list_topics(timeout=_ANSWER_S).topics
        names = [n for n in there if n in outputs or (n.startswith(self.prefix) and n.endswith("-changelog"))]
        for future in self.admin.delete_topics(names).values():
            future.result(_ANSWER_S)
        deadline = time.monotonic() + _GONE_S
        while any(name in self.admin.list_topics(timeout=_ANSWER_S).topics for name in names):
            _wait_a_little(deadline, "the outputs do not go")
        group = f"{self.prefix}processor"
        while group in {found.group_id for found in self.admin.list_consumer_groups().result(_ANSWER_S).valid}:
            with suppress(KafkaException):  # a member that did not leave is in it until its session is over
                delete_group(self.admin, group)
            _wait_a_little(deadline, "the group does not go")
        self.make_topics()

    def ends(self, name: str, level: IsolationLevel = IsolationLevel.READ_COMMITTED) -> int:
        """The sum of the last stable offsets of a topic. Transaction markers count too."""
        topic = topic_name(self.prefix, name)
        asked = {TopicPartition(topic, number): OffsetSpec.latest() for number in range(self.partitions)}
        answers = self.admin.list_offsets(asked, isolation_level=level)
        return sum(future.result(_ANSWER_S).offset for future in answers.values())

    def has_open_transaction(self, name: str) -> bool:
        """Whether the topic has records that are neither committed nor aborted."""
        return self.ends(name, IsolationLevel.READ_UNCOMMITTED) > self.ends(name)

    def committed(self, name: str) -> Iterator[Message]:
        """The committed records of a topic that nobody writes any more."""
        consumer = Consumer({**reader_config(self.settings, self.bootstrap), "queued.min.messages": 1_000_000})
        topic = topic_name(self.prefix, name)
        consumer.assign([TopicPartition(topic, number, 0) for number in range(self.partitions)])
        ended = 0
        with closing(consumer):
            while ended < self.partitions:
                for message in consumer.consume(10_000, 0.1):
                    if message.error() is None:
                        yield message
                    else:
                        ended += 1  # the end of a partition: nobody writes any more


def new_stage(name: str, bootstrap: str, partitions: int = PARTITIONS) -> Stage:
    """A stage with topics, under a prefix that nobody has."""
    settings = load_settings(topic_prefix=f"{name}-{uuid.uuid4().hex[:6]}.", bootstrap_servers=bootstrap)
    stage = Stage(settings, bootstrap, partitions)
    stage.make_topics()
    return stage


def _wait_a_little(deadline: float, what: str) -> None:
    if time.monotonic() > deadline:
        raise SystemExit(f"{what}: no answer in time")
    time.sleep(0.1)
