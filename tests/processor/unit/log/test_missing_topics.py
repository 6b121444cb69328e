"""A broker that has just started says for a moment that it does not know a topic. Only a lasting answer is believed."""

import time
from typing import Any
from unittest import mock

import pytest
from confluent_kafka import KafkaError, Producer

from epochfence.errors import ClusterError, UsageError
from epochfence.log.kafka import admin_requests
from epochfence.log.kafka.input_topics import InputTopics, OutgoingRecord
from epochfence.log.kafka.producer import EventProducer
from epochfence.log.kafka.reader import CommittedReader, raise_unless_transient


def a_reader_says(topic: str) -> Exception | None:
    try:
        raise_unless_transient(KafkaError(KafkaError.UNKNOWN_TOPIC_OR_PART), topic, 0)
    except (ClusterError, UsageError) as error:
        return error
    return None


def a_sender_says(topic: str) -> Exception | None:
    inputs: Any = InputTopics.__new__(InputTopics)
    inputs._write_verified_at_s = {}
    return InputTopics.translate_delivery_error(
        inputs, OutgoingRecord(topic, 0, b"", b""), KafkaError(KafkaError._UNKNOWN_TOPIC)
    )


@pytest.mark.parametrize("says", [a_reader_says, a_sender_says])
def test_a_topic_that_was_there_is_waited_for_a_minute(says: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admin_requests, "_missing_topics", {})
    now_s = 1_000.0
    monkeypatch.setattr(time, "monotonic", lambda: now_s)
    for now_s, error in (
        (1_000.0, ClusterError),
        (1_035.0, ClusterError),
        (1_061.0, UsageError),
        (90_000.0, ClusterError),  # it was there for a day
        (90_030.0, ClusterError),
        (90_061.0, UsageError),
    ):
        assert type(says("results")) is error, now_s
    assert type(says("timeouts")) is ClusterError


def a_reader_reaches_the_end() -> None:
    end = mock.Mock(error=lambda: KafkaError(KafkaError._PARTITION_EOF), partition=lambda: 0, offset=lambda: 7)
    with mock.patch(
        "epochfence.log.kafka.reader.ReconnectingConsumer", return_value=mock.Mock(poll_batch=lambda *_: [end])
    ):
        CommittedReader({}, "results").poll_batch(1, 0.0)


def a_sender_writes() -> None:
    cluster = Producer({"test.mock.num.brokers": 1})
    (broker,) = cluster.list_topics(timeout=20).brokers.values()
    producer = EventProducer({"bootstrap.servers": f"{broker.host}:{broker.port}"})
    producer.produce("results", b"value", b"key", 0, lambda *_: None)
    producer.flush(20)
    assert len(producer) == 0


@pytest.mark.parametrize("finds_it", [a_reader_reaches_the_end, a_sender_writes])
def test_brokers_that_restart_one_after_the_other_do_not_delete_a_topic(
    finds_it: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(admin_requests, "_missing_topics", {})
    for now_s in (1_000.0, 1_040.0, 1_080.0):
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda now_s=now_s: now_s)
            assert type(a_reader_says("results")) is ClusterError
        finds_it()
