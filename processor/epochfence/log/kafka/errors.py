"""Classify Kafka consumer errors as transient or permanent.

During a broker failover, consumers get errors that only require waiting. Mistaking one for log corruption would halt a
healthy partition (exit code 4), and mistaking it for a lost cluster would end the process (exit code 3).
"""

from confluent_kafka import KafkaError

from epochfence.errors import PortableError

NO_RESPONSE_CODES = frozenset(
    {KafkaError._TRANSPORT, KafkaError._TIMED_OUT, KafkaError._ALL_BROKERS_DOWN, KafkaError._RESOLVE}
)

LEADER_CHANGE_CODES = frozenset(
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

COORDINATOR_CHANGE_CODES = frozenset(
    {
        KafkaError.COORDINATOR_NOT_AVAILABLE,
        KafkaError.NOT_COORDINATOR,
        KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError._MAX_POLL_EXCEEDED,  # the group has given the partitions to others; the next poll joins it again
    }
)

TRANSIENT_CODES = NO_RESPONSE_CODES | LEADER_CHANGE_CODES | COORDINATOR_CHANGE_CODES
"""Errors that librdkafka recovers from without skipping a record."""

STANDALONE_TRANSIENT_CODES = TRANSIENT_CODES | {KafkaError.GROUP_AUTHORIZATION_FAILED}
"""librdkafka looks up `group.id` even for a consumer that never joins the group, so a denial is harmless there."""

MISSING_OFFSET_CODES = frozenset({KafkaError._AUTO_OFFSET_RESET, KafkaError.OFFSET_OUT_OF_RANGE})

UNKNOWN_TOPIC_CODES = frozenset(
    {KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC, KafkaError._UNKNOWN_PARTITION}
)

UNAUTHORIZED_CODES = frozenset(
    {
        KafkaError.TOPIC_AUTHORIZATION_FAILED,
        KafkaError.GROUP_AUTHORIZATION_FAILED,
        KafkaError.CLUSTER_AUTHORIZATION_FAILED,
        KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
    }
)

# INVALID_MSG means that the broker itself cannot read the record.
_PERMANENT_CODES = MISSING_OFFSET_CODES | UNKNOWN_TOPIC_CODES | UNAUTHORIZED_CODES | {KafkaError.INVALID_MSG}


def is_transient_error(error: KafkaError, partition: int | None, *, is_standalone: bool = False) -> bool:
    """Return whether librdkafka recovers from the error without skipping a record.

    A broker's fetch error (a positive code, or -1 for UNKNOWN) is transient unless listed as permanent. Other negative
    codes come from librdkafka, which may have skipped unreadable data. `is_standalone` means no consumer group is used.
    """
    code = error.code()
    is_broker_error = partition is not None and (code > 0 or code == KafkaError.UNKNOWN)
    transient_codes = STANDALONE_TRANSIENT_CODES if is_standalone else TRANSIENT_CODES
    return code in transient_codes or (is_broker_error and code not in _PERMANENT_CODES)


class RecordTooLargeError(PortableError):
    """A processor's output record exceeds the topic's size limit. Retrying would produce the same record."""

    def __init__(self, size_bytes: int, topic: str, partition: int) -> None:
        super().__init__(
            f"a record of {size_bytes} bytes for {topic}[{partition}] is too large. Raise max.message.bytes of the "
            "topic, and start the processor again"
        )
        self.partition = partition
