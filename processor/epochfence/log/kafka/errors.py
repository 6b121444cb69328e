"""The meaning of the cluster's errors for a reader: the processor, a start, or a client.

When a broker dies, its partitions have no leader until others are elected. Meanwhile a reader gets errors that say
nothing about the log. Treated as damage, they would stop a sound partition (exit code 4). Treated as a lost cluster,
they would end a process that only has to wait (exit code 3).
"""

from confluent_kafka import KafkaError

from epochfence.errors import PortableError

NO_ANSWER = frozenset({KafkaError._TRANSPORT, KafkaError._TIMED_OUT, KafkaError._ALL_BROKERS_DOWN, KafkaError._RESOLVE})
"""No broker has answered."""

BETWEEN_LEADERS = frozenset(
    {
        KafkaError.LEADER_NOT_AVAILABLE,
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.REPLICA_NOT_AVAILABLE,
        KafkaError.BROKER_NOT_AVAILABLE,
        KafkaError.KAFKA_STORAGE_ERROR,  # its disk has failed, and another broker will lead
        KafkaError.FENCED_LEADER_EPOCH,
        KafkaError.UNKNOWN_LEADER_EPOCH,
        KafkaError.OFFSET_NOT_AVAILABLE,  # a new leader that does not know the committed offset yet
    }
)
"""The broker does not lead the partition any more, or not yet."""

BETWEEN_COORDINATORS = frozenset(
    {
        KafkaError.COORDINATOR_NOT_AVAILABLE,
        KafkaError.NOT_COORDINATOR,
        KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError._MAX_POLL_EXCEEDED,  # the group has given the partitions to others; the next poll joins it again
    }
)
"""The broker does not coordinate the group any more, or not yet."""

PASSING = NO_ANSWER | BETWEEN_LEADERS | BETWEEN_COORDINATORS
"""Errors after which librdkafka continues by itself. No record was skipped."""

PASSING_ALONE = PASSING | {KafkaError.GROUP_AUTHORIZATION_FAILED}
"""Errors after which a reader without a group continues. librdkafka needs the name of a group even from such a reader,
and looks the group up, which the cluster may refuse."""

GONE = frozenset({KafkaError._AUTO_OFFSET_RESET, KafkaError.OFFSET_OUT_OF_RANGE})
"""There is no record at the offset."""

NO_TOPIC = frozenset({KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC, KafkaError._UNKNOWN_PARTITION})

NOT_ALLOWED = frozenset(
    {
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.GROUP_AUTHORIZATION_FAILED,
        KafkaError.CLUSTER_AUTHORIZATION_FAILED,
        KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    }
)


def passes_by_itself(error: KafkaError, partition: int | None, *, is_alone: bool = False) -> bool:
    """Whether librdkafka continues by itself, without skipping a record of the partition.

    A broker may refuse a fetch for a short time for many reasons. Negative codes come from librdkafka itself: it could
    not read the data and continues after it. But -1 is a broker's UNKNOWN_SERVER_ERROR. `is_alone` is for a reader
    without a group.
    """
    code = error.code()
    is_refusal = partition is not None and (code > 0 or code == KafkaError.UNKNOWN)
    return code in (PASSING_ALONE if is_alone else PASSING) or (is_refusal and code not in _FOR_GOOD)


_FOR_GOOD = GONE | NO_TOPIC | NOT_ALLOWED | {KafkaError.INVALID_MSG}  # a record that the broker cannot read itself


class RecordTooLargeError(PortableError):
    """A topic does not accept a record of this processor. Deciding again would only repeat it."""

    def __init__(self, size_bytes: int, topic: str, partition: int) -> None:
        super().__init__(
            f"a record of {size_bytes} bytes for {topic}[{partition}] is too large. Raise max.message.bytes of the "
            "topic, and start the processor again"
        )
        self.partition = partition
