"""A log with its own topics on a shared cluster, with helpers to send events and to start processors."""

import signal
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any, TypeVar

from confluent_kafka import OFFSET_BEGINNING, Consumer, IsolationLevel, KafkaError, Producer, TopicPartition
from confluent_kafka.admin import (
    AdminClient,
    NewPartitions,
    OffsetSpec,
)

from epochfence.log.kafka.admin_requests import list_offsets
from epochfence.log.kafka.options import LIBRDKAFKA_LOGGER, admin_config, reader_config, sender_config
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import apply_topics
from epochfence.protocol.events import Event
from epochfence.settings import Settings, load_settings
from epochfence.wire.codec import CHECKPOINT_KEY, NoLookup, OutputDecoder, encode_event
from epochfence.wire.routing import partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS
from tests.support.independent.checker import Report, check
from tests.support.independent.codec import Codec
from tests.support.independent.log import Record
from tests.support.logs.load import Load
from tests.support.processes.processor_process import RunningProcessor
from tests.support.programs.held_processor import HeldProcessor, OtherProcessor
from tests.support.servers.cluster import Cluster
from tests.support.servers.topic_changes import delete_topic, set_topic
from tests.support.waiting import until

_DECODER = OutputDecoder(NoLookup())
_OUTPUTS = ("decisions", "epoch-table")
Processor = TypeVar("Processor", bound=RunningProcessor)

SILENCE_S = 45.0
"""A processor that decides nothing for so long, while there is something to decide, hangs."""
NOTHING = b"nothing"
"""The key of records without a value."""
USUAL: dict[str, int | bool] = {
    # The shortest that a cluster allows, so that a dead processor is soon missed.
    "session_timeout_ms": 6_000,
    "transaction_timeout_ms": 3_000,
    # Its events would be inputs that no test has counted.
    "watchdog": False,
}


class Sandbox:
    """Topics under a prefix, and the directory that processors started here have their settings in.

    As a context manager it leaves no process behind.
    """

    def __init__(self, cluster: Cluster, prefix: str, directory: Path, *, partitions: int = 4, **settings: Any) -> None:
        self.cluster, self.prefix, self.directory, self.partitions = cluster, prefix, directory, partitions
        self.bootstrap = cluster.bootstrap_servers
        self._settings = load_settings(bootstrap_servers=self.bootstrap, topic_prefix=prefix)
        self.admin = AdminClient(admin_config(self._settings, self.bootstrap))
        self.reader_config = reader_config(self._settings, self.bootstrap)
        self.may_tear = False
        """Whether the test tears a transaction. Nothing else excuses a void decision."""
        self._has_grown = False
        self._reader: Consumer | None = None
        sends = {"bootstrap.servers": self.bootstrap, "partitioner": "murmur2_random", "acks": "all"}
        self._sender = Producer({**sends, "logger": LIBRDKAFKA_LOGGER})
        self._decided: set[tuple[int, int]] = set()
        self._processors: list[RunningProcessor] = []
        self.usual = dict(USUAL)
        self.set(**settings)

    def __enter__(self) -> "Sandbox":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for processor in self._processors:
            processor.__exit__(None, None, None)
        if self._reader is not None:
            self._reader.close()

    def set(self, **settings: int | bool) -> None:
        """The settings of the processors that are started from now on, beyond the usual."""
        lines = [f"{name} = {str(value).lower()}\n" for name, value in {**self.usual, **settings}.items()]
        (self.directory / "epochfence.toml").write_text("".join(lines))

    def apply(self, settings: Settings | None = None) -> "Sandbox":
        """Make the topics that are missing."""
        sender, reader = sender_config(self._settings, self.bootstrap), reader_config(self._settings, self.bootstrap)
        needs = TopicRequirements.from_settings(settings or self._settings)
        apply_topics(
            self.admin, sender, self.prefix, reader_config=reader, partitions=self.partitions, requirements=needs
        )
        return self

    def load(self, seed: int) -> Load:
        """A load for these topics."""
        return Load(self.bootstrap, self.prefix, seed, self.partitions)

    def processor(
        self, *options: str, slot: str = "main", of: Cluster | None = None, parent: bool = False
    ) -> RunningProcessor:
        """`epochfence run` on these topics, not started yet. The sandbox sees to its end."""
        directory = self._own_directory()
        return self.see_to(
            RunningProcessor(
                of or self.cluster, self.prefix, directory, *options, slot=slot, cwd=self.directory, parent=parent
            )
        )

    def stop_all(self) -> None:
        """Stop every processor that runs. Each must leave with 0, but one that was only just being started again."""
        for processor in self._processors:
            if processor.has_started and processor.exit_code is None:
                code = processor.stop()
                assert code == 0 or (code == -signal.SIGTERM and not processor.readies()), processor.excerpt()

    def held_processor(self, point: str, *, slot: str = "main") -> HeldProcessor:
        """The same with a point to hold it at."""
        where = self._own_directory()
        return self.see_to(HeldProcessor(self.cluster, self.prefix, where, point=point, slot=slot, cwd=self.directory))

    def mutated_processor(self, mutant: str, *, slot: str = "main", point: str | None = None) -> HeldProcessor:
        """The same with one of the mutants of tests/chaos/mutants.py in it, held only where it is told."""
        return self.see_to(
            HeldProcessor(
                self.cluster,
                self.prefix,
                self._own_directory(),
                point=point or "fetched",
                module="tests.chaos.mutants",
                told=("--run", mutant),
                slot=slot,
                cwd=self.directory,
            )
        )

    def broken_processor(self, call_id: str, *, slot: str = "main", parent: bool = False) -> OtherProcessor:
        """The same with a bug that only this call meets."""
        return self._other("tests.support.programs.broken_fold", [call_id], slot, interpreted=True, parent=parent)

    def torn_processor(self, moment: str) -> OtherProcessor:
        """The same with a transaction that is committed `early` or `late`, and without an answer."""
        self.may_tear = True
        return self._other("tests.support.programs.torn_processor", [moment], "main")

    def leaving_processor(self, step: str) -> OtherProcessor:
        """The same. It stops when it has fetched everything, and the cluster refuses `step` of its last commit once."""
        return self._other("tests.support.programs.leaving_processor", [step], "main")

    def _other(
        self, module: str, told: list[str], slot: str, *, interpreted: bool = False, parent: bool = False
    ) -> OtherProcessor:
        where, cwd = self._own_directory(), self.directory
        options = {
            "module": module,
            "told": told,
            "interpreted": interpreted,
            "slot": slot,
            "cwd": cwd,
            "parent": parent,
        }
        return self.see_to(OtherProcessor(self.cluster, self.prefix, where, **options))

    def _own_directory(self) -> Path:
        directory = self.directory / f"processor-{len(self._processors)}"
        directory.mkdir()
        return directory

    def see_to(self, processor: Processor) -> Processor:
        """It is ended when the sandbox is left."""
        self._processors.append(processor)
        return processor

    def send(self, event: Event) -> int:
        """Send one event. Returns its offset, when the cluster has it: so the broker dates them in this order.

        A running processor may still swap two events of different topics that one fetch brings. If their order
        matters, wait for the decision of the first, as a client does.
        """
        return self.send_all([event])[0]

    def send_all(self, events: Iterable[Event]) -> list[int]:
        """Send events as fast as it goes. Returns their offsets in the order of `events`, when the cluster has all."""
        offsets: list[int] = []
        for event in events:
            # One topic's records that lie in one partition are acknowledged in their order.
            self._sender.produce(
                self.prefix + TOPIC_BY_EVENT_CLASS[type(event)],
                encode_event(event),
                event.call_id.encode(),
                partition_for_key(event.call_id.encode(), self.partitions) if self._has_grown else -1,
                on_delivery=lambda error, message: offsets.append(message.offset() or 0),
            )
        assert self._sender.flush(30) == 0
        return offsets

    def send_nothing(self, count: int, to: str = "results") -> None:
        """Send records without a value: the shortest that must have a decision."""
        self.send_raw(to, ((NOTHING, None) for _ in range(count)))

    def send_raw(self, name: str, records: Iterable[tuple[bytes, bytes | None]], compression: str = "none") -> None:
        """Send keys and values as they are, to an input; compressed, they may be larger than the topic's limit."""
        lost: list[str] = []
        config = {"compression.type": compression, "message.max.bytes": 64 << 20, "linger.ms": 5}
        sender = Producer(
            {"bootstrap.servers": self.bootstrap, "partitioner": "murmur2_random", "acks": "all", **config}
        )
        for key, value in records:
            sender.produce(
                self.prefix + name, value, key, on_delivery=lambda error, _: lost.append(str(error)) if error else None
            )
        assert sender.flush(30) == 0
        assert lost == []

    def call_id_in(self, partition: int, name: str) -> str:
        """A call_id that lies in a partition."""
        call_ids = (f"{name}-{number}" for number in range(1_000))
        return next(one for one in call_ids if partition_for_key(one.encode(), self.partitions) == partition)

    # ---- topics ---------------------------------------------------------------------------------------------------

    def delete(self, name: str) -> None:
        """Delete a topic and wait until it has gone."""
        delete_topic(self.admin, self.prefix + name)

    def alter(self, name: str, setting: str, value: str) -> None:
        """Set one of Kafka's settings of a topic."""
        set_topic(self.admin, self.prefix + name, setting, value)

    def add_partitions(self, name: str, count: int) -> None:
        """Let a topic have `count` partitions."""
        topic = self.prefix + name
        self._has_grown = True
        self.admin.create_partitions([NewPartitions(topic, count)])[topic].result(timeout=60)
        until(lambda: len(self.admin.list_topics(timeout=60).topics[topic].partitions) == count, f"{topic} has grown")

    def delete_records(self, name: str, partition: int, before: int) -> None:
        """Delete the records of a topic's partition before an offset."""
        place = TopicPartition(self.prefix + name, partition, before)
        self.admin.delete_records([place])[place].result(timeout=60)

    def end(self, name: str, partition: int, *, committed: bool = False) -> int:
        """The high watermark; with `committed` the last stable offset."""
        place = TopicPartition(self.prefix + name, partition)
        level = IsolationLevel.READ_COMMITTED if committed else IsolationLevel.READ_UNCOMMITTED
        spec: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]
        return list_offsets("find the end", self.admin, {place: spec}, level)[place]  # waits for a new topic's leader

    def ends(self) -> dict[tuple[str, int], int]:
        """The high watermarks of both outputs: they tell whether anything was written."""
        self.wait_for_markers(*_OUTPUTS)
        return {(name, number): self.end(name, number) for name in _OUTPUTS for number in range(self.partitions)}

    def wait_for_markers(self, *names: str) -> None:
        """Wait until no transaction is open in these topics. A broker answers a commit before it writes the markers."""
        places = [(name, number) for name in names for number in range(self.partitions)]
        until(
            lambda: all(self.end(*place, committed=True) == self.end(*place) for place in places),
            f"no transaction is open in {names}",
        )

    def transactional(self, name: str) -> Producer:
        """A producer of somebody else, ready to begin a transaction."""
        producer = Producer(
            {
                "bootstrap.servers": self.bootstrap,
                "transactional.id": f"{self.prefix}{name}",
                "transaction.timeout.ms": 120_000,
                "partitioner": "murmur2_random",
            }
        )
        producer.init_transactions(30)
        return producer

    def read(self, name: str, partitions: int | None = None) -> list[list[Record]]:
        """The committed records of a topic, a list for each partition."""
        consumer = Consumer(reader_config(self._settings, self.bootstrap))
        records: list[list[Record]] = [[] for _ in range(partitions or self.partitions)]
        unread = set(range(len(records)))
        consumer.assign([TopicPartition(self.prefix + name, n, OFFSET_BEGINNING) for n in unread])
        deadline = time.monotonic() + SILENCE_S
        while unread:
            assert time.monotonic() < deadline, f"the ends of {unread} of {name} were not reached"
            for message in consumer.consume(10_000, 0.05):
                number = message.partition() or 0
                error = message.error()
                if error is None:
                    record = Record(message.offset() or 0, message.timestamp()[1], message.key(), message.value())
                    records[number].append(record)
                elif error.code() == KafkaError._PARTITION_EOF:
                    unread.discard(number)
        consumer.close()
        return records

    def inputs_of(self, name: str) -> int:
        """Committed inputs of calls whose id begins so."""
        records = (record for topic in INPUT_TOPICS for part in self.read(topic) for record in part)
        return sum((record.key or b"").startswith(name.encode()) for record in records)

    # ---- decisions ------------------------------------------------------------------------------------------------

    def decided(self) -> int:
        """Committed decisions so far; those that came since the last time are read."""
        if self._reader is None:
            self._reader = Consumer(reader_config(self._settings, self.bootstrap))
            self._reader.assign([TopicPartition(self.prefix + "decisions", n, 0) for n in range(self.partitions)])
        for message in self._reader.consume(10_000, 0.05):
            if message.error() is None:
                self._decided.add((message.partition() or 0, message.offset() or 0))
        return len(self._decided)

    def sealed(self) -> int:
        """Decisions that count: the seq of the newest checkpoint, over all partitions."""
        glances = [[_DECODER.peek(record.value) for record in part] for part in self.read("decisions")]
        return sum(max((seen.seq for seen in part if seen.checkpoint), default=0) for part in glances)

    def _decisions_in_table(self) -> int:
        """As `sealed`, by the checkpoints of the table. A processor writes it a moment after the decisions."""
        codec = Codec()
        newest = [{row.key: row.value for row in part}.get(CHECKPOINT_KEY) for part in self.read("epoch-table")]
        return sum(codec.decode("checkpoint", value)["seq"] for value in newest if value)

    def wait_decided(self, count: int, by: RunningProcessor | None = None, silence_s: float = SILENCE_S) -> None:
        """Wait until there are so many committed decisions. Fails when none comes for `silence_s`."""
        seen, deadline = -1, time.monotonic() + silence_s
        while (now := self.decided()) < count:
            if now > seen:
                seen, deadline = now, time.monotonic() + silence_s
            if by is not None and by.exit_code is not None:
                raise AssertionError(f"it ended with {by.exit_code} after {now} of {count} decisions{by.excerpt()}")
            if time.monotonic() > deadline:
                said = "" if by is None else by.excerpt()
                raise AssertionError(f"{now} of {count} decisions, and no more for {silence_s:.0f} s{said}")

    def start_through_kills(self, processor: RunningProcessor, decisions: Sequence[int]) -> None:
        """Start it, and after each of so many decisions in all kill it and start it again."""
        processor.start()
        for count in decisions:
            self.wait_decided(count, processor)
            processor.kill()
            processor.start()
        # All may be decided before the last kill. A stop would then reach Python before it has a handler for SIGTERM.
        processor.wait_ready()

    def finish(self, load: Load, by: RunningProcessor) -> None:
        """All of the load is decided, the processor leaves well, and the log is right."""
        self.wait_decided(load.total, by)
        assert by.stop() == 0, by.excerpt()
        self.check(load)

    def check(self, load: Load | None = None, *, merge_order: bool = False) -> Report:
        """The independent check of everything in the topics, which must hold."""
        self.wait_for_markers(*_OUTPUTS)
        if any(processor.has_started and processor.exit_code is None for processor in self._processors):
            until(lambda: self._decisions_in_table() == self.sealed(), "the table has caught up with the decisions")
        report = check(self.bootstrap, self.prefix, merge_order=merge_order)
        assert report.ok, f"\n{report}"
        assert self.may_tear or not report.void, f"no request came late\n{report}"
        if load is not None:
            assert report.counts["inputs"] == load.total, "the checker has not seen what was sent"
            assert report.counts["decisions"] == load.total
        return report
