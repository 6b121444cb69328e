"""Kafka with consumer groups and transactions, and a scheduler that runs one publisher's step at a time.

A step ends at each request to Kafka and at each transaction on the state file. So a fault can strike between any two.
"""

import heapq
from collections import Counter, defaultdict
from concurrent.futures import Future
from contextlib import nullcontext
from functools import partial
from itertools import count
from types import SimpleNamespace

from confluent_kafka import KafkaError, KafkaException, TopicPartition
from greenlet import getcurrent, greenlet

from epochfence.log.kafka import group_requests, reader
from epochfence.log.topics import CALL_TOPICS, DECISIONS
from epochfence.operations.publishing import election, gapless_writer, publisher
from epochfence.operations.publishing.store import OutcomeStore
from epochfence.protocol.admission import Parameters
from epochfence.settings import load_settings
from tests.support.logs import publisher_cluster
from tests.support.logs.memory_archive import PREFIX, MemoryArchive
from tests.support.logs.publisher_cluster import BOOTSTRAP, PublisherCluster, Record
from tests.support.publishers.calls import LOG_RETENTION_MS

_SETTINGS = load_settings(topic_prefix=PREFIX, schema_registry_url="http://registry.invalid")
_SESSION_TIMEOUT_S = _SETTINGS.session_timeout_ms / 1000
_IDLE_POLL_S = 1.0
_TRANSIENT_REQUESTS = ("deliver", "commit", "commit offsets", "fence", "describe")


class Killed(BaseException):
    pass


class Process(greenlet):
    """One run of `epochfence publish`."""

    def __init__(self, name, options, settings, step_s, on_exit):
        super().__init__()
        self.name, self.options, self.step_s, self._on_exit = name, options, step_s, on_exit
        self.settings = _SETTINGS.model_copy(update=settings)
        self.status = None
        self.schema_id = None
        self.is_stopping = False
        self.is_killed = False
        self.frozen_until_s = 0.0
        self.silent_since_s = None
        """Its heartbeats come from a thread, so only a kill or a freeze stops them."""

    def run(self):
        error = None
        try:
            publisher.publish_topics(self.settings, BOOTSTRAP, self.options, lambda: self.is_stopping)
        except (Killed, Exception) as raised:  # noqa: BLE001 - the scenario judges it
            error = raised
        self._on_exit(self, error)


class SimulatedCluster(PublisherCluster):
    """`observer` is told of each request, fence, write and idle poll."""

    def __init__(self, monkeypatch, folder, random, partition_count):
        self.partition_count = partition_count
        self.random = random
        self.observer = None
        self.error_rate = 0.0
        self.members = defaultdict(list)
        """By group. The first is the active one."""
        self.producer_epochs = Counter()
        self.has_shards = False
        self._agenda = []
        self._order = count()
        self._scheduler = getcurrent()
        super().__init__(monkeypatch, folder)

    def _install(self, monkeypatch):
        super()._install(monkeypatch)
        monkeypatch.setattr(reader, "ReconnectingConsumer", partial(_Consumer, self))
        monkeypatch.setattr(gapless_writer, "Producer", partial(_Producer, self))
        monkeypatch.setattr(election, "Consumer", partial(_Member, self))
        monkeypatch.setattr(group_requests, "Consumer", partial(_Member, self))
        monkeypatch.setattr(election, "close_member", _Member.close)
        monkeypatch.setattr(publisher, "ThreadPoolExecutor", lambda *_: nullcontext(SimpleNamespace(submit=_call_now)))
        monkeypatch.setattr("epochfence.log.kafka.schemas.Registry", lambda *_, **__: None)  # slow, and not needed
        transaction = OutcomeStore._transaction

        def begin(store):
            self.request("state file")
            return transaction(store)

        monkeypatch.setattr(OutcomeStore, "_transaction", begin)

    def _serving(self, statuses, *_):
        (getcurrent().status,) = statuses
        return nullcontext()

    def new_log(self, prefix=PREFIX):
        self.prefix = prefix
        self.topics = {}
        parameters = Parameters(retention_ms=LOG_RETENTION_MS)
        self._processors = [MemoryArchive(parameters) for _ in range(self.partition_count)]
        for name in CALL_TOPICS:
            self.create(name)

    def create(self, name, partitions=None, config=None):
        super().create(name, partitions or self.partition_count, config)

    def decide(self, *events, partition=0):
        processor = self._processors[partition]
        processor.step_ms, processor.now_ms = 1, max(processor.now_ms, int(self.now_s * 1000))
        super().decide(*events, partition=partition)

    # ---- the scheduler ----

    def schedule(self, delay_s, action):
        heapq.heappush(self._agenda, (self.now_s + delay_s, next(self._order), action))

    def run_until(self, condition, limit_s):
        """Return whether the condition came true in this time."""
        end_s = self.now_s + limit_s
        while not condition():
            if not self._agenda or self._agenda[0][0] > end_s:
                self.now_s = end_s
                return False
            self.now_s, _, action = heapq.heappop(self._agenda)
            action()
        return True

    def resume(self, process):
        if process.dead:
            return
        if process.frozen_until_s > self.now_s:
            self.schedule(process.frozen_until_s - self.now_s, partial(self.resume, process))
            return
        if process.silent_since_s is not None:
            self.expel_silent_members()
            process.silent_since_s = None
        process.switch()

    def wait(self, seconds):
        process = getcurrent()
        if not process.is_killed:
            self.schedule(seconds, partial(self.resume, process))
            self._scheduler.switch()
        if process.is_killed:
            raise Killed

    _sleep = wait

    def kill(self, process):
        process.is_killed = True
        process.silent_since_s = process.silent_since_s or self.now_s
        process.switch()

    def freeze(self, process, seconds):
        process.frozen_until_s = self.now_s + seconds
        process.silent_since_s = process.silent_since_s or self.now_s

    def request(self, kind, topic=""):
        if kind not in ("produce", "deliver"):  # these are for each record, and `flush` waits for a batch
            self.wait(getcurrent().step_s * self.random.random())
        name = topic.removeprefix(self.prefix)
        self.observer.on_request(getcurrent(), kind, name)
        if kind in _TRANSIENT_REQUESTS and getcurrent().status.topic_partitions:
            self.fail_sometimes(KafkaError._TIMED_OUT)
        if topic and name not in self.topics:
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART))
        return self.topics.get(name)

    def fail_sometimes(self, code):
        if self.random.random() < self.error_rate:
            raise KafkaException(KafkaError(code))

    def note_idle(self):
        self.observer.on_idle(getcurrent())
        self.wait(_IDLE_POLL_S)

    # ---- the group ----

    def expel_silent_members(self):
        def is_alive(member):
            since_s = member.process.silent_since_s
            return since_s is None or self.now_s - since_s < _SESSION_TIMEOUT_S

        for members in self.members.values():
            members[:] = filter(is_alive, members)

    def list_active(self):
        return [members[0].process for members in self.members.values() if members]


def _call_now(function, *arguments):
    """A simulated process has one topic, so it needs no second thread."""
    future = Future()
    future.set_result(function(*arguments))
    return future


class _Consumer(publisher_cluster._Consumer):
    def assign(self, places):
        super().assign(places)
        self._places = list(places)

    def poll_batch(self, most, patience_s):
        """Any partition may come first, and a fetch may end within a transaction."""
        random = self._cluster.random
        random.shuffle(self._places)
        is_decisions = self._places[0].topic.endswith(DECISIONS)
        return super().poll_batch(min(most, random.choice((3, 10, 40))) if is_decisions else most, patience_s)


class _Member:
    def __init__(self, cluster, config):
        self._cluster = cluster
        self.process = getcurrent()
        self._offsets = cluster.group_offsets[config["group.id"]]
        self._members = cluster.members[config["group.id"]]
        self._assigned = None
        self._place = None

    def subscribe(self, topics, on_assign, on_revoke):
        self._place, self._on_assign, self._on_revoke = TopicPartition(topics[0], 0), on_assign, on_revoke

    def poll(self, timeout_s):
        cluster = self._cluster
        cluster.request("elect")
        cluster.expel_silent_members()
        if self not in self._members:
            self._on_revoke(self, self._assigned or [])
            self._assigned = None
            self._members.append(self)
            return
        assigned = [self._place] if self._members[0] is self else []
        if assigned != self._assigned:
            self._assigned = assigned
            self._on_assign(self, assigned)
        if timeout_s:
            cluster.note_idle()

    def commit(self, offsets, asynchronous):
        self._cluster.request("commit offsets")
        self._cluster.fail_sometimes(KafkaError.REBALANCE_IN_PROGRESS)
        if self._place is None:  # Kafka lets an outsider commit only to a group without members
            self._cluster.expel_silent_members()
        if self._members if self._place is None else self not in self._members:
            raise KafkaException(KafkaError(KafkaError.UNKNOWN_MEMBER_ID))
        self._offsets.update({place.partition: place for place in offsets})

    def committed(self, places, timeout_s):
        if self._place is not None or self._cluster.has_shards:  # else the answer never changes
            self._cluster.request("fetch offsets")
        return [self._offsets.get(place.partition, place) for place in places]

    def close(self):
        if not self.process.is_killed and self in self._members:
            self._members.remove(self)


class _Producer:
    def __init__(self, cluster, config):
        self._cluster = cluster
        self._report = config["on_delivery"]
        self._id = config.get("transactional.id")
        self._epoch = None
        self._queue = []
        self._uncommitted = []

    def init_transactions(self, timeout_s):
        self._cluster.request("fence")
        self._cluster.producer_epochs[self._id] += 1
        self._epoch = self._cluster.producer_epochs[self._id]
        self._cluster.observer.on_fence(getcurrent())

    def begin_transaction(self):
        self._uncommitted = []

    def produce(self, topic, value, key, partition, headers=()):
        self._queue.append((topic, partition, Record(key, value, [(name, text.encode()) for name, text in headers])))

    def _check_epoch(self):
        if self._epoch not in (None, self._cluster.producer_epochs[self._id]):
            raise KafkaException(KafkaError(KafkaError._FENCED))

    def flush(self, timeout_s):
        """Each partition's batch arrives whole or not at all, and its acknowledgement may be lost."""
        queue, self._queue = self._queue, []
        try:
            for number in sorted({partition for _, partition, _ in queue}):
                topic = self._cluster.request("send", queue[0][0])
                self._check_epoch()
                self._cluster.request("deliver")
                for record in (record for _, partition, record in queue if partition == number):
                    topic.partitions[number].records.append(record)
                    self._uncommitted.append((topic, record))
                    if queue[0][0] == self._cluster.prefix + self._cluster.observer.topic:
                        self._cluster.observer.on_write(getcurrent(), number, record)
                self._cluster.request("deliver")
        except KafkaException as error:
            self._report(error.args[0], None)
        return 0

    def commit_transaction(self, timeout_s):
        self._cluster.request("commit")
        self._check_epoch()
        for topic, record in self._uncommitted:
            self._cluster.observer.on_commit(topic, record)
        self._cluster.request("commit")

    def purge(self):
        self._queue = []
