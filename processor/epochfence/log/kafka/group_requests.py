"""Group coordinator requests that work around two crashes in the admin client of librdkafka 2.16.

1. It aborts if it finds the coordinator after the request has timed out (confluentinc/librdkafka#4605). So requests use
   the maximum timeout, and the caller's timeout is enforced here.
2. It segfaults if the coordinator moves during an offset fetch (confluentinc/librdkafka#5040). So offsets are fetched
   with a consumer instead.
"""

import time
from concurrent import futures
from concurrent.futures import Future
from contextlib import closing
from typing import Any, TypeVar

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition
from confluent_kafka.admin import AdminClient, ConsumerGroupDescription

from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, translate_kafka_error
from epochfence.log.kafka.options import open_client
from epochfence.log.kafka.reconnect import abandon_request

T = TypeVar("T")

_MAX_TIMEOUT_S = 3_600.0
_RETRY_DELAY_S = 0.1
_COORDINATOR_MOVED_CODES = frozenset(
    {KafkaError.NOT_COORDINATOR, KafkaError.COORDINATOR_NOT_AVAILABLE, KafkaError.COORDINATOR_LOAD_IN_PROGRESS}
)


def describe_group(
    admin: AdminClient, group: str, timeout_s: float = RESPONSE_TIMEOUT_S, **options: Any
) -> "Future[ConsumerGroupDescription]":
    """Describe the group and return the completed future, which fails with _TIMED_OUT after `timeout_s`."""
    request = admin.describe_consumer_groups([group], request_timeout=_MAX_TIMEOUT_S, **options)[group]
    return _wait_or_abandon(admin, request, timeout_s)


def delete_group(admin: AdminClient, group: str) -> None:
    """Delete a group without members. Raises KafkaException."""
    request = admin.delete_consumer_groups([group], request_timeout=_MAX_TIMEOUT_S)[group]
    _wait_or_abandon(admin, request, RESPONSE_TIMEOUT_S).result()


def _wait_or_abandon(admin: AdminClient, request: "Future[T]", timeout_s: float) -> "Future[T]":
    if futures.wait([request], timeout_s).done:
        return request
    abandon_request(admin, request)
    timed_out: Future[T] = Future()
    reason = KafkaError(KafkaError._TIMED_OUT, f"the group coordinator did not answer within {timeout_s:.0f} s")
    timed_out.set_exception(KafkaException(reason))
    return timed_out


def fetch_committed_offsets(config: dict[str, Any], partitions: list[TopicPartition]) -> list[TopicPartition]:
    """Fetch the offsets of the group in `config` without joining it. Raises ClusterError."""
    group = config["group.id"]
    deadline = time.monotonic() + RESPONSE_TIMEOUT_S
    with closing(open_client(Consumer, config)) as consumer:
        while True:
            try:
                return consumer.committed(partitions, RESPONSE_TIMEOUT_S)
            except KafkaException as error:
                reason = error.args[0]
            if reason.code() not in _COORDINATOR_MOVED_CODES or time.monotonic() > deadline:
                raise translate_kafka_error(f"ask for the offsets of {group}", reason, f"DESCRIBE on the group {group}")
            time.sleep(_RETRY_DELAY_S)
