"""Whether a consumer still hears the cluster. The cluster is librdkafka's own mock, and its answers are real."""

import time
from collections.abc import Iterator
from itertools import count
from typing import Any, ClassVar

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, ThrottleEvent

from epochfence.log.kafka import reconnect
from epochfence.log.kafka.reconnect import StallDetector

HERE = ("results", 0)


class _Half(Consumer):
    """On a cluster of several brokers, as it answers while some of them do not."""

    dead: ClassVar[tuple[str, ...]] = ()
    """The questions that no consumer gets an answer to."""
    forgotten: tuple[str, ...] = ()
    """The questions that only this consumer gets no answer to."""

    def offsets_for_times(self, *arguments: Any, **options: Any) -> Any:
        self._fail("offsets_for_times")
        return super().offsets_for_times(*arguments, **options)

    def list_topics(self, *arguments: Any, **options: Any) -> Any:
        self._fail("list_topics")
        return super().list_topics(*arguments, **options)

    def _fail(self, question: str) -> None:
        if question in (*self.dead, *self.forgotten):
            raise KafkaException(KafkaError(KafkaError._TIMED_OUT, "no answer"))


class Ear:
    """A consumer of a partition with 100 records, and what checks it."""

    def __init__(self) -> None:
        self._cluster = Producer({"test.mock.num.brokers": 1, "linger.ms": 0})
        for _ in range(100):
            self._cluster.produce(HERE[0], b"value", partition=HERE[1])
        assert self._cluster.flush(20) == 0
        (broker,) = self._cluster.list_topics(timeout=20).brokers.values()
        self._config = {"bootstrap.servers": f"{broker.host}:{broker.port}", "group.id": "reader"}
        self.consumer = _Half(self._config)
        self.hearing = StallDetector()

    def lost(self, position: int) -> str | None:
        return self.hearing.detect_stall(self.consumer, {HERE: position}, self._config)


@pytest.fixture
def ear(monkeypatch: pytest.MonkeyPatch) -> Iterator[Ear]:
    monkeypatch.setattr(reconnect, "Consumer", _Half)
    ear = Ear()
    yield ear
    ear.consumer.close()


def test_a_long_backlog_is_no_silence_while_it_is_read(ear: Ear) -> None:
    assert [ear.lost(position) for position in (0, 40, 80)] == [None] * 3
    assert ear.lost(80) == "no record of results[0] has arrived, although there are more"


def test_a_consumer_that_unpacks_a_large_batch_is_waited_for_a_minute(ear: Ear, monkeypatch) -> None:
    cpu_s = count(5)
    monkeypatch.setattr(reconnect, "_read_broker_threads_cpu_s", lambda: {"thread": next(cpu_s)})
    ear.consumer.forgotten = ("offsets_for_times",)
    assert [ear.lost(0) is None for _ in range(13)] == [True] * 12 + [False]


def test_a_partition_that_could_not_move_is_not_missed(ear: Ear) -> None:
    assert ear.lost(40) is None
    ear.hearing.on_pause(HERE)
    assert ear.lost(40) is None
    ear.hearing.on_process_suspended()
    assert ear.lost(40) is None
    assert ear.lost(100) is None
    assert ear.lost(100) is None, "it has read everything"


@pytest.mark.parametrize(
    ("dead", "forgotten", "is_lost"),
    [
        ((), ("offsets_for_times", "list_topics"), True),
        ((), ("offsets_for_times",), True),
        (("offsets_for_times",), (), False),  # the leader of one partition is dead
        (("offsets_for_times",), ("list_topics",), True),  # the same, and the consumer has forgotten every broker
        (("offsets_for_times", "list_topics"), (), False),  # the cluster is down
    ],
)
def test_a_consumer_is_lost_only_if_a_new_one_hears_more(
    ear: Ear, monkeypatch: pytest.MonkeyPatch, dead: tuple[str, ...], forgotten: tuple[str, ...], is_lost: bool
) -> None:
    monkeypatch.setattr(_Half, "dead", dead)
    ear.consumer.forgotten = forgotten
    assert (ear.lost(100) is not None) is is_lost


def test_records_of_a_dead_leader_are_not_missed(ear: Ear, monkeypatch: pytest.MonkeyPatch) -> None:
    assert ear.lost(40) is None
    monkeypatch.setattr(_Half, "dead", ("offsets_for_times",))
    assert ear.lost(40) is None


def test_a_throttled_consumer_is_not_asked_whether_it_is_lost(monkeypatch):
    now_s = 100.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    monkeypatch.setattr(StallDetector, "_throttled_until_s", 0.0)
    hearing = StallDetector()
    StallDetector.on_throttle(ThrottleEvent("broker", 1, 8.0))
    now_s += 9
    assert not hearing.is_due
    now_s += 10
    assert hearing.is_due
