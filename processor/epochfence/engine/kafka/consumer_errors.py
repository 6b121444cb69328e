"""Classifies the consumer's error events as transient, fatal for one partition, or fatal for the worker."""

import traceback
from pathlib import Path

from confluent_kafka import KafkaError, Message

from epochfence.errors import ClusterError, EpochfenceError, FencedError, LogError
from epochfence.log.kafka.admin_requests import missing_acl_error
from epochfence.log.kafka.errors import (
    MISSING_OFFSET_CODES,
    TRANSIENT_CODES,
    UNAUTHORIZED_CODES,
    UNKNOWN_TOPIC_CODES,
    RecordTooLargeError,
    is_transient_error,
)
from epochfence.logger import Logger
from epochfence.protocol.invariants import InvariantError

log = Logger()


class PartitionFaultError(LogError):
    """One partition cannot be read further. It halts, and the others continue."""

    def __init__(self, partition: int, why: str) -> None:
        super().__init__(why)
        self.partition = partition


class ConsumerFencedError(FencedError):
    """The group coordinator has fenced the consumer, which cannot join again."""


# Unlike other clients, the processor tolerates authentication failures, to survive a credential rotation.
_TOLERATED_CODES = TRANSIENT_CODES | {KafkaError._AUTHENTICATION}


def is_end_of_partition(message: Message) -> bool:
    error = message.error()
    return error is not None and error.code() == KafkaError._PARTITION_EOF


def classify_fetch_error(message: Message, group: str = "of the processors") -> EpochfenceError | None:
    """Return the exception to raise for an error event, or log it and return None if it is transient.

    An unreadable record halts its partition rather than being skipped. `group` is used only in messages.
    """
    error = message.error()
    assert error is not None
    location = f"{message.topic()}[{message.partition()}]@{message.offset()}"
    code = error.code()
    if code in _TOLERATED_CODES:
        log.warning("the cluster has a problem", error=error.name(), why=error.str())
        return None
    if code in (KafkaError.FENCED_INSTANCE_ID, KafkaError._FATAL) or error.fatal():
        return ConsumerFencedError(f"fenced ({error.str()})")
    if code in MISSING_OFFSET_CODES:
        return PartitionFaultError(
            message.partition() or 0,
            f"{location}: the topic was recreated, or records that were not decided yet are gone ({error.str()}). "
            "Nothing was skipped. Run `epochfence repair` to see which: a recreated topic needs a backup",
        )
    if code in UNKNOWN_TOPIC_CODES:  # the topic may be back soon; otherwise the next start reports it
        return ClusterError(f"{message.topic()} does not exist any more: {error.str()}. See `epochfence topics check`")
    if code in UNAUTHORIZED_CODES:
        if message.topic() is None:
            return missing_acl_error("join the group", f"READ on the group {group}")
        return missing_acl_error(f"read {message.topic()}", f"READ on the topic {message.topic()}")
    if message.topic() is None:
        return ClusterError(f"the consumer cannot continue: {error.str()}")
    if is_transient_error(error, message.partition()):
        log.warning("the cluster has a problem", where=location, error=error.name(), why=error.str())
        return None
    reason = f"{location}: a record cannot be read: {error.str()}. Nothing was skipped"
    return PartitionFaultError(message.partition() or 0, reason)


def describe_bug(error: Exception) -> str:
    """Format an exception for the log. Unexpected types omit the message, which could leak payloads."""
    if isinstance(error, InvariantError | RecordTooLargeError):
        return f"{type(error).__name__}: {error}"
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__} in {frame.name}, {Path(frame.filename).name}:{frame.lineno}"
