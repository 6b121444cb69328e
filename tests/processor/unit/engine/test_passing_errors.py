"""A broker dies, and its partitions are without a leader for a moment: no reader may take that for a damaged log."""

import struct
from typing import Any
from unittest import mock

import pytest
from confluent_kafka import KafkaError
from kafka.record.util import calc_crc32c

from epochfence.engine.kafka.consumer_errors import classify_fetch_error
from epochfence.errors import EpochfenceError, LogError
from epochfence.log.kafka.reader import KafkaHistory, raise_unless_transient

WHILE_A_LEADER_IS_ELECTED = (
    KafkaError.LEADER_NOT_AVAILABLE,
    KafkaError.NOT_LEADER_FOR_PARTITION,
    KafkaError.REPLICA_NOT_AVAILABLE,
    KafkaError.BROKER_NOT_AVAILABLE,
    KafkaError.KAFKA_STORAGE_ERROR,
    KafkaError.FENCED_LEADER_EPOCH,
    KafkaError.UNKNOWN_LEADER_EPOCH,
    KafkaError.OFFSET_NOT_AVAILABLE,
    KafkaError._TRANSPORT,
    KafkaError._ALL_BROKERS_DOWN,
    KafkaError._TIMED_OUT,
    KafkaError._RESOLVE,
)
REFUSED = KafkaError.TOPIC_AUTHORIZATION_FAILED
GONE = KafkaError.OFFSET_OUT_OF_RANGE


class Told:
    """A message that is an error event."""

    def __init__(self, code: int) -> None:
        self._error = KafkaError(code)

    def error(self) -> KafkaError:
        return self._error

    def topic(self) -> str:
        return "decisions"

    def partition(self) -> int:
        return 0

    def offset(self) -> int:
        return 7


def build_damaged_batch() -> bytes:
    """One record at offset 7, with a right checksum over bytes that are not zstd."""
    checked = struct.pack(">hiqqqhii", 4, 0, 0, 0, -1, -1, -1, 1) + b"no zstd frame"
    rest = struct.pack(">ibI", 0, 2, calc_crc32c(checked)) + checked
    return struct.pack(">qi", 7, len(rest)) + rest


def the_processor_says(code: int) -> EpochfenceError | None:
    told: Any = Told(code)
    return classify_fetch_error(told)


def a_start_says(code: int) -> EpochfenceError | None:
    """It reads three offsets and is told the error before the end."""
    admin: Any = None
    consumer = mock.Mock(poll_batch=mock.Mock(side_effect=[[Told(code)], [Told(KafkaError._PARTITION_EOF)]]))
    consumer.position.return_value = 4
    response = mock.Mock(records=build_damaged_batch(), aborted_transactions=[])
    try:
        with (
            mock.patch("epochfence.log.kafka.reader.ReconnectingConsumer", return_value=consumer),
            mock.patch("epochfence.log.kafka.large_batches.fetch_raw", return_value=response),
        ):
            assert list(KafkaHistory(0, admin, {}).read("decisions", 4, 7)) == []
    except EpochfenceError as error:
        return error
    assert consumer.poll_batch.call_count == 2, "the end of the log was not told yet"
    return None


def a_client_says(code: int) -> EpochfenceError | None:
    try:
        raise_unless_transient(KafkaError(code), "decisions", 0)
    except EpochfenceError as error:
        return error
    return None


READERS = (the_processor_says, a_start_says, a_client_says)


@pytest.mark.parametrize("says", READERS)
@pytest.mark.parametrize("code", WHILE_A_LEADER_IS_ELECTED)
def test_a_passing_error_stops_no_client(says: Any, code: int) -> None:
    assert says(code) is None


@pytest.mark.parametrize("says", READERS)
@pytest.mark.parametrize("code", [KafkaError.UNKNOWN, KafkaError.REQUEST_TIMED_OUT, KafkaError.UNSTABLE_OFFSET_COMMIT])
def test_a_broker_that_cannot_answer_just_now_says_nothing_of_the_log(says: Any, code: int) -> None:
    assert says(code) is None


@pytest.mark.parametrize("says", READERS)
@pytest.mark.parametrize("code", [KafkaError._BAD_MSG, KafkaError._BAD_COMPRESSION, KafkaError.INVALID_MSG])
def test_a_record_that_cannot_be_read_is_never_passed(says: Any, code: int) -> None:
    assert says(code) is not None


def test_a_batch_that_no_library_can_unpack_is_damage() -> None:
    assert "decisions[0]@7: a compressed batch is damaged" in str(a_start_says(KafkaError._BAD_COMPRESSION))


@pytest.mark.parametrize("says", READERS)
def test_records_that_are_gone_are_said_to_be(says: Any) -> None:
    assert isinstance(says(GONE), LogError)


@pytest.mark.parametrize("says", READERS)
def test_a_refusal_is_no_damage_and_does_not_pass(says: Any) -> None:
    assert says(REFUSED) is not None
    assert not isinstance(says(REFUSED), LogError)
