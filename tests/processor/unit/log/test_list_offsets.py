"""What an admin client that knows an old leader is made to do. The election itself is `make chaos`'s."""

from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

import pytest
from confluent_kafka import OFFSET_INVALID, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import OffsetSpec

from epochfence.broker.lost_markers import write_lost_markers
from epochfence.errors import AccessError, ClusterError
from epochfence.log.kafka.admin_requests import list_offsets

PLACE = TopicPartition("schemas", 0)
LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]


class Found:
    def __init__(self, offset: int = 7) -> None:
        self.offset = offset


class StubbornAdmin:
    """Answers with one error until it is asked for metadata, as librdkafka's client does."""

    def __init__(self, code: int | None, *, offset: int = 7, brokers: int = 1) -> None:
        self._brokers = dict.fromkeys(range(brokers))
        self._code = code
        self._offset = offset

    def list_offsets(self, asked: Any, **options: Any) -> dict[TopicPartition, "Future[Found]"]:
        answer: Future[Found] = Future()
        if self._code is None:
            answer.set_result(Found(self._offset))
        else:
            answer.set_exception(KafkaException(KafkaError(self._code)))
        return {PLACE: answer}

    def list_topics(self, topic: str | None = None, **options: Any) -> Any:
        if topic is not None:
            self._code, self._offset = None, 7
        return SimpleNamespace(topics={PLACE.topic: SimpleNamespace(error=None, partitions=[0])}, brokers=self._brokers)


@pytest.mark.parametrize(
    "code",
    [
        KafkaError.FENCED_LEADER_EPOCH,
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.OFFSET_NOT_AVAILABLE,
        KafkaError._NOENT,
    ],
)
def test_after_an_election_the_leaders_are_asked_for_and_then_the_offsets(code: int) -> None:
    admin: Any = StubbornAdmin(code)
    assert list_offsets("ask", admin, {PLACE: LATEST}) == {PLACE: 7}


@pytest.mark.parametrize("code", [KafkaError._TRANSPORT, KafkaError._TIMED_OUT])
def test_a_dead_leader_is_waited_out_only_where_another_broker_can_follow(code: int) -> None:
    admin: Any = StubbornAdmin(code, brokers=3)
    assert list_offsets("ask", admin, {PLACE: LATEST}) == {PLACE: 7}
    alone: Any = StubbornAdmin(code)
    with pytest.raises(ClusterError):
        list_offsets("ask", alone, {PLACE: LATEST})


def test_any_other_error_is_told_at_once() -> None:
    admin: Any = StubbornAdmin(KafkaError.TOPIC_AUTHORIZATION_FAILED)
    with pytest.raises(AccessError, match=r"could not ask.*DESCRIBE on the topic schemas"):
        list_offsets("ask", admin, {PLACE: LATEST})


def test_an_answer_without_an_offset_is_no_end_of_the_log() -> None:
    admin: Any = StubbornAdmin(None, offset=OFFSET_INVALID)
    assert list_offsets("ask", admin, {PLACE: LATEST}) == {PLACE: 7}


def test_the_search_for_lost_markers_waits_for_the_leaders_of_a_broker_that_has_just_started() -> None:
    admin: Any = StubbornAdmin(KafkaError.NOT_LEADER_FOR_PARTITION)
    assert write_lost_markers(admin, {}, {}) == 0
