"""A start that gets no answer, beside librdkafka's own mock of a cluster."""

import socket
from unittest import mock

import pytest
from confluent_kafka import Producer

from epochfence.errors import ClusterError
from epochfence.log.kafka import topic_metadata
from epochfence.log.kafka.elections import retry_during_election
from epochfence.log.kafka.input_topics import InputTopics
from epochfence.log.kafka.reconnect import create_reconnecting_admin
from epochfence.settings import load_settings


@pytest.mark.parametrize(
    ("brokers", "failures", "starts", "succeeds"),
    [(3, 1, 2, True), (3, 99, 4, False), (1, 1, 1, False)],
    ids=["an election", "a cluster that stays broken", "a single broker"],
)
def test_a_start_is_repeated_while_other_brokers_answer(brokers, failures, starts, succeeds):
    cluster = Producer({"test.mock.num.brokers": brokers, "log_level": 0})
    bootstrap = ",".join(f"{one.host}:{one.port}" for one in cluster.list_topics(timeout=10).brokers.values())
    begun = []

    def start():
        begun.append(None)
        if len(begun) <= failures:
            raise ClusterError("no answer")
        return "started"

    if succeeds:
        assert retry_during_election(start, load_settings(), bootstrap) == "started"
    else:
        with pytest.raises(ClusterError, match="no answer"):
            retry_during_election(start, load_settings(), bootstrap)
    assert len(begun) == starts


def test_a_description_without_an_answer_fails_the_start_and_not_every_later_event():
    with socket.socket() as nobody, mock.patch.object(topic_metadata, "RESPONSE_TIMEOUT_S", 0.1):
        nobody.bind(("127.0.0.1", 0))
        bootstrap = f"127.0.0.1:{nobody.getsockname()[1]}"
        with pytest.raises(ClusterError, match="could not describe"):
            InputTopics(
                load_settings(), bootstrap, create_reconnecting_admin({"bootstrap.servers": bootstrap, "log_level": 0})
            )
