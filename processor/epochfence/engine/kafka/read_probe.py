"""Finds out why the processor's consumer cannot read a record, by trying it with a temporary second consumer.

If that fails too, the broker's copy is damaged and the partition must halt. A failure during an outage proves nothing.
"""

import time
from collections.abc import Mapping
from typing import Any, Final

from confluent_kafka import Consumer, KafkaException, TopicPartition

from epochfence.engine.kafka.consumer_errors import PartitionFaultError, is_end_of_partition
from epochfence.errors import ClusterError
from epochfence.log.kafka.errors import is_transient_error
from epochfence.log.kafka.options import open_client
from epochfence.logger import Logger

log = Logger()

_REQUEST_TIMEOUT_S: Final = 5.0
_PROBE_TIMEOUT_S: Final = 10.0


def is_unreadable(config: Mapping[str, Any], topic_partition: TopicPartition) -> bool:
    """Whether a new consumer fails to read from this offset although the cluster is available."""
    consumer = open_client(Consumer, dict(config))
    had_transient_error = False
    try:
        if not _is_leader_reachable(consumer, topic_partition):
            return False
        deadline = time.monotonic() + _PROBE_TIMEOUT_S
        consumer.assign([topic_partition])
        while time.monotonic() < deadline:
            message = consumer.poll(0.2)
            if message is None:
                continue
            error = message.error()
            if error is None or is_end_of_partition(message):
                return False
            if not is_transient_error(error, topic_partition.partition):
                return True
            had_transient_error = True
        return not had_transient_error and _is_leader_reachable(consumer, topic_partition)
    finally:
        consumer.close()


def _is_leader_reachable(consumer: Consumer, topic_partition: TopicPartition) -> bool:
    """Query the leader directly, because a consumer that reaches no broker gets no error event."""
    try:
        consumer.get_watermark_offsets(topic_partition, _REQUEST_TIMEOUT_S, cached=False)
    except KafkaException:
        return False
    return True


def raise_if_stuck(
    consumer: Consumer, probe_config: Mapping[str, Any], topic: str, partition: int, offset: int, waited_s: float
) -> None:
    """Raise unless an open transaction or an outage explains why `consumer` receives nothing from `offset` on."""
    try:
        # A read_committed consumer is given the last stable offset in place of the high watermark.
        _, stable_offset = consumer.get_watermark_offsets(
            TopicPartition(topic, partition), _REQUEST_TIMEOUT_S, cached=False
        )
    except KafkaException as error:
        log.warning("waiting for the cluster", topic=topic, partition=partition, why=error.args[0].str())
        return
    if stable_offset <= offset:
        return  # the records are behind an open transaction
    if not is_unreadable(probe_config, TopicPartition(topic, partition, offset)):
        raise ClusterError(f"{topic}[{partition}] is not fetched any more. The worker restarts")
    raise PartitionFaultError(
        partition,
        f"{topic}[{partition}]: there are records up to offset {stable_offset}, but none from offset {offset} "
        f"on could be read for {waited_s:.0f} s: a batch there may be damaged. Nothing was skipped",
    )
