"""The producer of events, where librdkafka ends it. The cluster is librdkafka's own mock."""

import time
from typing import Any, ClassVar

import pytest
from confluent_kafka import KafkaError, KafkaException, Message, Producer

from epochfence.errors import ClusterError
from epochfence.log.kafka import producer as producer_module
from epochfence.log.kafka.producer import EventProducer

CONFIG = {"test.mock.num.brokers": 1, "enable.idempotence": True, "linger.ms": 0}


class _Ending(Producer):
    """The first one has its records in flight to a slow broker when it meets a fatal error."""

    opened: ClassVar[list[Producer]] = []

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__(config)
        self.opened.append(self)

    def produce(self, *arguments: Any, **options: Any) -> None:
        if self is not self.opened[0]:
            super().produce(*arguments, **options)

    def poll(self, *arguments: Any, **options: Any) -> int:
        self._end()
        return super().poll(*arguments, **options)

    def flush(self, *arguments: Any, **options: Any) -> int:
        self._end()
        return super().flush(*arguments, **options)

    def _end(self) -> None:
        if self is self.opened[0] and not self.has_ended:
            self.has_ended = True
            raise KafkaException(KafkaError(KafkaError._FATAL, "a fatal error", fatal=True))

    has_ended = False


@pytest.mark.parametrize("by", ["poll", "flush"])
def test_records_in_flight_at_a_fatal_error_are_sent_again(by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer_module, "Producer", _Ending)
    monkeypatch.setattr(_Ending, "opened", [])
    producer = EventProducer(CONFIG)
    told: list[tuple[KafkaError | None, bytes | None]] = []

    def delivered(error: KafkaError | None, message: Message | None) -> None:
        told.append((error, None if message is None else message.value()))

    for number in range(3):
        producer.produce("results", b"%d" % number, b"key", 0, delivered)
    if by == "flush":
        producer.flush(20)
    until_s = time.monotonic() + 20
    while len(producer) and time.monotonic() < until_s:
        producer.poll(0.1)
    assert told == [(None, b"0"), (None, b"1"), (None, b"2")]
    assert len(_Ending.opened) == 2


class _Narrow(_Ending):
    """The second one has room for one record at a time, and refuses one of them."""

    has_room = True

    def produce(self, topic: str, value: bytes, *arguments: Any, **options: Any) -> None:
        if self is self.opened[-1] and self is not self.opened[0]:
            if value == b"1":
                raise KafkaException(KafkaError(KafkaError._UNKNOWN_TOPIC, "not known"))
            if not self.has_room:
                raise BufferError
            self.has_room = False
        super().produce(topic, value, *arguments, **options)

    def poll(self, *arguments: Any, **options: Any) -> int:
        self.has_room = True
        return super().poll(*arguments, **options)


def test_records_wait_for_a_new_producer_and_for_its_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer_module, "Producer", _Narrow)
    monkeypatch.setattr(_Ending, "opened", [])
    producer = EventProducer(CONFIG)
    told: list[tuple[int | None, bytes | None]] = []

    def delivered(error: KafkaError | None, message: Message | None) -> None:
        told.append((error and error.code(), None if message is None else message.value()))

    for number in range(4):
        producer.produce("results", b"%d" % number, b"key", 0, delivered)
    producer.poll(0)
    with monkeypatch.context() as patch:
        patch.setattr(producer_module, "open_client", _no_memory)
        for _ in range(2):
            with pytest.raises(ClusterError, match="no memory"):
                producer.poll(0)
    assert len(producer) == 4
    producer.poll(0)
    with pytest.raises(BufferError):
        producer.produce("results", b"later", b"key", 0, delivered)
    producer.flush(20)
    assert sorted(told, key=str) == [(KafkaError._UNKNOWN_TOPIC, None), (None, b"0"), (None, b"2"), (None, b"3")]
    assert [value for _, value in told if value] == [b"0", b"2", b"3"]


def _no_memory(*_: Any) -> Any:
    raise ClusterError("no memory")


@pytest.mark.parametrize("wait", [EventProducer.poll, EventProducer.flush])
def test_only_the_first_wait_asks_for_metadata_to_get_a_producer_id_early(wait, monkeypatch):
    timeouts = []

    class Observed(Producer):
        def list_topics(self, topic, timeout_s):
            timeouts.append(timeout_s)
            return super().list_topics(topic, timeout_s)

    monkeypatch.setattr(producer_module, "Producer", Observed)
    monkeypatch.setattr(producer_module, "_PROBE_INTERVAL_S", 600)
    producer = EventProducer(CONFIG | {"linger.ms": 60_000})
    errors = []
    producer.produce("results", b"first", b"key", 0, lambda error, _: errors.append(error))
    producer.poll(0)
    assert timeouts == [], "the processor's loop polls like this, and must not wait"

    wait(producer, 0.3)
    producer.produce("results", b"second", b"key", 0, lambda error, _: errors.append(error))
    producer.flush(20)
    assert errors == [None, None]
    assert len(timeouts) == 1
    assert timeouts[0] <= 0.3
