"""Runs the real publisher on Kafka clients in memory, in virtual time.

A test injects a fault with `before(request, action)`. The requests are `describe`, `configs`, `offsets`, `fetch`,
`produce` and `deliver`, each followed by a topic without its prefix, and `poll`, `register`, `sleep`, `elect`,
`commit offsets`, `fence` and `commit`.
"""

import json
import time
from collections import Counter, defaultdict, deque
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import NamedTuple

from confluent_kafka import KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import OffsetSpec

from epochfence.log import gap_watch
from epochfence.log.kafka import admin_requests, group_requests, reader, topic_metadata
from epochfence.log.topics import CALL_TOPICS, DECISIONS, PUBLISHED_DECISIONS
from epochfence.operations.publishing import (
    decision_publisher,
    election,
    forwarded_undos,
    gapless_writer,
    other_partitions,
    outcome_publisher,
    published_topic,
    publisher,
    rivals,
    status,
    target,
)
from epochfence.protocol import ledgers
from epochfence.settings import load_settings
from tests.support.logs.builders import timeout
from tests.support.logs.memory_archive import PREFIX, MemoryArchive

BOOTSTRAP = "memory.invalid:9092"
ONLY_DECISIONS = {"outcomes": False, "decisions": True}
BOTH = {"outcomes": True, "decisions": True}
_OPERATIONS = ("DESCRIBE", "DESCRIBE_CONFIGS", "CREATE", "READ", "WRITE")
_MAX_REQUESTS = 5_000


class Record(NamedTuple):
    key: bytes | None
    value: bytes | None
    headers: list | None = None


@dataclass
class Partition:
    records: list[Record | None] = field(default_factory=list)
    """By offset. None is a commit marker, or a record of an aborted transaction."""
    first: int = 0

    def expire(self):
        self.first = len(self.records)


@dataclass
class Topic:
    topic_id: str
    partitions: list[Partition]
    config: dict[str, str | None]


class PublisherCluster:
    """A log of two partitions. `options` are the defaults of each run of the publisher."""

    def __init__(self, monkeypatch, folder, **options):
        self.state = folder / "state"
        self.positions = folder / "state.decisions"
        self.options = {"state": self.state, "follow": False} | options
        self.now_s = 1_000.0
        self.fetch_size = 1_000
        self.latency_s = 0.0
        """How long an acknowledgement takes."""
        self.began_without_ids = False
        self.schema_id = 7
        self.subjects = {}
        self.denied = set()
        self.settings = {}
        self.has_rival = False
        """Whether another publisher is active."""
        self.running_groups = set()
        """The groups of other numbers of shards that have a member."""
        self.group_offsets = defaultdict(dict)
        self.open_clients = set()
        self.batches = []
        """The number of records in each write."""
        self.requests = Counter()
        self.statuses = []
        self.is_stopping = False
        self._ids = count()
        self._actions = defaultdict(deque)
        self._steps = None
        self._give_up_at_s = None
        self.new_log()
        self._install(monkeypatch)

    def _install(self, monkeypatch):
        clock = SimpleNamespace(monotonic=lambda: self.now_s, sleep=self._sleep)
        for module in (publisher, published_topic, election, gap_watch, gapless_writer, topic_metadata, admin_requests):
            monkeypatch.setattr(module, "time", clock)
        for module in (forwarded_undos, other_partitions, rivals):
            monkeypatch.setattr(module, "time", clock)
        for module in (outcome_publisher, decision_publisher):
            monkeypatch.setattr(module, "open_admin", partial(Admin, self))
        for module in (outcome_publisher, decision_publisher, status):
            monkeypatch.setattr(module, "close_admin", Admin.close)
        monkeypatch.setattr(status, "create_reconnecting_admin", partial(Admin, self))
        monkeypatch.setattr(status, "now_s", clock.monotonic)
        monkeypatch.setattr("epochfence.engine.process.health.now_s", clock.monotonic)
        monkeypatch.setattr(admin_requests, "_missing_topics", {})
        monkeypatch.setattr(reader, "ReconnectingConsumer", partial(_Consumer, self))
        monkeypatch.setattr(gapless_writer, "Producer", partial(_Producer, self))
        monkeypatch.setattr(election, "Consumer", partial(_Member, self))
        monkeypatch.setattr(group_requests, "Consumer", partial(_Member, self))
        monkeypatch.setattr(election, "close_member", _Member.close)
        monkeypatch.setattr("epochfence.system.clock.time", SimpleNamespace(time_ns=lambda: int(self.now_s * 1e9)))
        monkeypatch.setattr(target, "Registry", partial(_Registry, self))
        monkeypatch.setattr(topic_metadata, "PartitionCountResolver", self._pinned_count)
        monkeypatch.setattr(published_topic, "ensure_topic", lambda _, spec, *__: self._provide(spec.name))
        monkeypatch.setattr(publisher, "serve_status", self._serving)

    def _sleep(self, seconds):
        self.request("sleep")
        self.now_s += seconds

    def _pinned_count(self, admin, config, decisions):
        topic_id = topic_metadata.NO_TOPIC_ID if self.began_without_ids else decisions.topic_id
        checkpoint = SimpleNamespace(topic_ids=lambda name: {name: topic_id})
        return SimpleNamespace(is_new_log=False, checkpoint=checkpoint, resolve=min)

    def _provide(self, name):
        if name not in self.topics:
            self.create(name)
        return self.prefix + name

    def _serving(self, statuses, *arguments):
        self.statuses = statuses
        return status.serve_status(statuses, *arguments)

    # ---- topics ----

    def new_log(self, prefix=PREFIX):
        """Replace all topics with those of an empty log."""
        self.prefix = prefix
        self.topics = {}
        self._processors = defaultdict(MemoryArchive)
        for name in CALL_TOPICS:
            self.create(name)

    def create(self, name, partitions=2, config=None):
        self.topics[name] = Topic(f"id-{next(self._ids)}", [Partition() for _ in range(partitions)], config or {})

    def partition(self, name, number=0):
        return self.topics[name].partitions[number]

    def decide(self, *events, partition=0):
        """Decide the events in one transaction."""
        processor = self._processors[partition]
        before = {name: len(processor.topics[PREFIX + name]) for name in CALL_TOPICS}
        processor.say(*events)
        for name, known in before.items():
            added = processor.topics[PREFIX + name][known:]
            self.partition(name, partition).records += [Record(record.key, record.value) for record in added]
        self.partition(DECISIONS, partition).records.append(None)

    def cancel(self, *call_ids, partition=0):
        """Give each call one decision, which ends it."""
        self.decide(*(timeout(1, call_id=call_id) for call_id in call_ids), partition=partition)

    def append_to_ledger(self):
        self.decide(
            ledgers.build_ledger_request("e", f"l{next(self._ids)}", ledgers.APPEND, b"entry", None, 0, "", 1_000_000)
        )

    def records(self, name):
        """All that was written to a topic, by partition and then by offset."""
        partitions = self.topics[name].partitions if name in self.topics else []
        return [record for partition in partitions for record in partition.records if record]

    def keys(self, name=PUBLISHED_DECISIONS):
        return [record.key.decode() for record in self.records(name)]

    def values(self, name=PUBLISHED_DECISIONS):
        return [json.loads(record.value) for record in self.records(name)]

    # ---- faults ----

    def before(self, request, *actions):
        """Each of the next such requests takes one action: a function, an exception, a Kafka error code, or None."""
        self._actions[request] += actions

    def request(self, kind, topic=""):
        """Run the action for a request. Returns the topic, if the request has one."""
        name = topic.removeprefix(self.prefix)
        request = f"{kind} {name}".strip()
        self.requests[request] += 1
        if self._give_up_at_s is None:
            assert self.requests[request] < _MAX_REQUESTS, "the publisher does not end"
        else:  # one thread may loop any number of times while the other waits for a core
            assert time.monotonic() < self._give_up_at_s, "the publisher does not end"
        action = self._actions[request].popleft() if self._actions[request] else None
        if isinstance(action, int):
            raise KafkaException(KafkaError(action))
        if isinstance(action, BaseException):
            raise action
        if action is not None:
            action()
        if topic and name not in self.topics:
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))
        return self.topics.get(name)

    def advance(self, seconds):
        self.now_s += seconds

    def stop(self):
        """As SIGTERM does."""
        self.is_stopping = True

    # ---- the publisher ----

    def publish(self, **options):
        """Run the publisher, by default with `--once`. However it ends, it must have closed its clients."""
        chosen = publisher.PublisherOptions(**self.options | options)
        settings = load_settings(
            topic_prefix=self.prefix, schema_registry_url="http://registry.invalid", **self.settings
        )
        self.is_stopping = False
        self._give_up_at_s = time.monotonic() + 60 if chosen.outcomes and chosen.decisions else None
        try:
            return publisher.publish_topics(settings, BOOTSTRAP, chosen, lambda: self.is_stopping)
        finally:
            self._steps = None
            assert not self.open_clients
            assert self._give_up_at_s is None or time.monotonic() < self._give_up_at_s, "a thread did not end"

    def follow(self, *steps, **options):
        """Run the publisher of one topic. Whenever it has nothing to read, take the next step, and at last stop it."""
        self._steps = steps = deque([*steps, self.stop])
        written = self.publish(follow=True, **options)
        assert not steps, "the publisher has ended by itself"
        return written

    def note_idle(self):
        if self._steps:
            self._steps.popleft()()

    def lag(self):
        """The running publisher's lag in offsets, for each partition."""
        (reported,) = self.statuses
        reported.record_end_offsets(
            {number: len(self.partition(DECISIONS, number).records) for _, number in reported.topic_partitions}
        )
        *_, family = reported.collect()
        return [sample.value for sample in family.samples]

    def is_ready(self):
        return all(reported.ready().ok for reported in self.statuses)


class _Client:
    def __init__(self, cluster, *_, **__):
        self._cluster = cluster
        cluster.open_clients.add(self)

    def close(self):
        self._cluster.open_clients.remove(self)


class _Registry(_Client):
    def register(self, subject, schema_text):
        self._cluster.request("register")
        self._cluster.subjects[subject] = json.loads(schema_text)
        return self._cluster.schema_id


class Admin(_Client):
    def describe_topics(self, topics, **_):
        return {name: _answer(self._describe, name) for name in topics.topic_names}

    def describe_configs(self, resources, **_):
        return {resource: _answer(self._configs, resource.name) for resource in resources}

    def list_offsets(self, asked, **_):
        return {place: _answer(self._offset, place, spec) for place, spec in asked.items()}

    def _describe(self, name):
        topic = self._cluster.request("describe", name)
        short = name.removeprefix(self._cluster.prefix)
        allowed = [SimpleNamespace(name=one) for one in _OPERATIONS if (one, short) not in self._cluster.denied]
        return SimpleNamespace(name=name, authorized_operations=allowed, **vars(topic))

    def _configs(self, name):
        config = self._cluster.request("configs", name).config
        return {setting: SimpleNamespace(value=value) for setting, value in config.items()}

    def _offset(self, place, spec):
        partition = self._cluster.request("offsets", place.topic).partitions[place.partition]
        is_earliest = isinstance(spec, type(OffsetSpec.earliest()))
        return SimpleNamespace(offset=partition.first if is_earliest else len(partition.records))


def _answer(function, *arguments):
    future = Future()
    try:
        future.set_result(function(*arguments))
    except KafkaException as error:
        future.set_exception(error)
    return future


class _Consumer(_Client):
    def assign(self, places):
        self._places = places
        self._reported_ends = {}

    def unassign(self):
        self.assign([])

    def poll_batch(self, most, patience_s):
        """The messages of the first partition that has any."""
        name = self._places[0].topic
        try:
            topic = self._cluster.request("fetch", name)
        except KafkaException as error:
            return [_message(self._places[0], error=error.args[0])]
        for place in self._places:
            if messages := self._read(topic.partitions[place.partition], place, min(most, self._cluster.fetch_size)):
                return messages
        if name == self._cluster.prefix + DECISIONS:
            self._cluster.note_idle()
        return []

    def _read(self, partition, place, most):
        end = len(partition.records)
        if not partition.first <= place.offset <= end:
            return [_message(place, error=KafkaError(KafkaError._AUTO_OFFSET_RESET))]
        messages = []
        while place.offset < end and len(messages) < most:
            if record := partition.records[place.offset]:
                messages.append(_message(place, *record))
            place.offset += 1
        if len(messages) < most and self._reported_ends.get(place.partition) != end:
            self._reported_ends[place.partition] = end
            messages.append(_message(place, error=KafkaError(KafkaError._PARTITION_EOF)))
        return messages


def _message(place, key=None, value=None, headers=None, error=None):
    fields = {"key": key, "value": value, "headers": headers, "error": error}
    fields |= {"partition": place.partition, "offset": place.offset, "timestamp": (0, 0)}
    return SimpleNamespace(**{name: lambda value=value: value for name, value in fields.items()})


class _Member(_Client):
    def __init__(self, cluster, config):
        super().__init__(cluster)
        self._group = config["group.id"]
        self._offsets = cluster.group_offsets[self._group]
        self._assigned = None

    def subscribe(self, topics, on_assign, on_revoke):
        self._place, self._on_assign, self._on_revoke = TopicPartition(topics[0], 0), on_assign, on_revoke

    def poll(self, timeout_s):
        try:
            self._cluster.request("elect")
        except KafkaException as error:
            return _message(self._place, error=error.args[0])
        if timeout_s:
            self._cluster.note_idle()
        assigned = [] if self._cluster.has_rival else [self._place]
        if assigned != self._assigned:
            self._on_revoke(self, self._assigned or [])
            self._on_assign(self, assigned)
            self._assigned = assigned
        return None

    def commit(self, offsets, asynchronous):
        self._cluster.request("commit offsets")
        if self._group in self._cluster.running_groups:
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_MEMBER_ID))
        self._offsets.update({place.partition: place for place in offsets})

    def committed(self, places, timeout_s):
        return [self._offsets.get(place.partition, place) for place in places]


class _Producer(_Client):
    """It sends only while it is polled or flushed."""

    def __init__(self, cluster, config):
        super().__init__(cluster)
        self.config = config
        self._queue = []
        self._due_s = 0.0

    def __len__(self):
        return len(self._queue)

    def init_transactions(self, timeout_s):
        self._cluster.request("fence")

    def begin_transaction(self):
        assert not self._queue

    def commit_transaction(self, timeout_s):
        self._cluster.request("commit")

    def produce(self, topic, value, key, partition, on_delivery=None, headers=()):
        self._cluster.request("produce", topic)
        record = Record(key, value, [(name, text.encode()) for name, text in headers])
        self._queue.append((topic, partition, record, on_delivery or self.config["on_delivery"]))
        self._due_s = self._cluster.now_s + self._cluster.latency_s

    def poll(self, timeout_s):
        if self._queue:
            self._cluster.request("poll")
            self._cluster.advance(max(0, min(timeout_s, self._due_s - self._cluster.now_s)))
            if self._cluster.now_s >= self._due_s:
                self._deliver()
        return len(self)

    def _deliver(self):
        queue, self._queue = self._queue, []
        self._cluster.batches.append(len(queue))
        has_failed = False
        for topic, partition, record, report in queue:
            if has_failed and self.config.get("enable.gapless.guarantee"):
                report(KafkaError(KafkaError._PURGE_QUEUE), None)
                continue
            try:
                self._cluster.request("deliver", topic).partitions[partition].records.append(record)
            except KafkaException as error:
                has_failed = True
                report(error.args[0], None)
            else:
                if not self.config.get("delivery.report.only.error"):
                    report(None, None)

    flush = poll
    purge = _Client.close
