"""Turn events into records for the four input topics: routing, size limits, write access and delivery errors.

Keys are routed with the *pinned* partition count, the one the log was created with, even if a topic has since grown.
"""

import math
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient

from epochfence.errors import EpochfenceError, TooLargeError, UsageError
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES
from epochfence.log.kafka.acls_by_role import is_authorized
from epochfence.log.kafka.admin_requests import (
    format_describe_acl,
    lost_topic_error,
    missing_acl_error,
    no_response_error,
    translate_kafka_error,
    wait_for_response,
)
from epochfence.log.kafka.errors import UNKNOWN_TOPIC_CODES
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.partition_count import PartitionCountResolver
from epochfence.log.kafka.topic_metadata import describe_topics, fetch_message_limits, fetch_topic_descriptions
from epochfence.log.topics import DECISIONS, topic_name
from epochfence.protocol.events import Event
from epochfence.settings import Settings
from epochfence.wire.codec import encode_event
from epochfence.wire.routing import key_of, partition_for_key
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_BY_EVENT_CLASS


class OutgoingRecord(NamedTuple):
    topic: str
    partition: int
    key: bytes
    value: bytes

    @property
    def size(self) -> int:
        return len(self.key) + len(self.value)


def fetch_sender_partition_count(
    settings: Settings, bootstrap: str, admin: AdminClient, input_counts: Iterable[int]
) -> int | None:
    """Return the pinned partition count, or None for a write-only client that cannot describe `decisions`."""
    try:
        (decisions,) = fetch_topic_descriptions(admin, [topic_name(settings.topic_prefix, DECISIONS)])
    except UsageError:
        return None
    return PartitionCountResolver(admin, reader_config(settings, bootstrap), decisions).resolve(input_counts)


class InputTopics:
    """A sender's view of the input topics. Fetches the pinned count unless `partition_count` is given.

    Raises UsageError if a topic is missing, and ClusterError if no broker responds within 10 s.
    """

    def __init__(
        self, settings: Settings, bootstrap: str, admin: AdminClient | None = None, partition_count: int | None = None
    ) -> None:
        if admin is None:
            admin = open_admin(settings, bootstrap)
        self._topics = {name: topic_name(settings.topic_prefix, name) for name in INPUT_TOPICS}
        topics = list(self._topics.values())
        self._admin = admin
        self._description_futures = describe_topics(admin, topics)
        self._partition_counts: dict[str, int] = {}
        for topic in topics:
            with suppress(UsageError):  # a missing permission matters only if an event goes to that topic
                self._get_partition_count(topic)
        if partition_count is None:
            partition_count = fetch_sender_partition_count(settings, bootstrap, admin, self._partition_counts.values())
        self._pinned_count = partition_count
        self._write_verified_at_s: dict[str, float] = {}
        """Topic -> monotonic time of the last successful WRITE permission check."""
        # Most senders may not read topic configs, and fall back to the default limit.
        limits = fetch_message_limits(admin, topics)
        max_bytes = INPUT_MESSAGE_MAX_BYTES
        self._max_bytes = {topic: min(limits.get(topic, max_bytes), max_bytes) for topic in topics}

    @property
    def smallest_max_bytes(self) -> int:
        return min(self._max_bytes.values())

    def get_topic(self, event_type: type[Event]) -> str:
        return self._topics[TOPIC_BY_EVENT_CLASS[event_type]]

    def is_write_verified(self, event_type: type[Event], within_s: float = math.inf) -> bool:
        """Return whether `require_write_access` succeeded in the last `within_s` seconds."""
        return time.monotonic() - self._write_verified_at_s.get(self.get_topic(event_type), -math.inf) < within_s

    def require_write_access(self, event_type: type[Event]) -> None:
        """Raise AccessError unless the cluster grants WRITE on the event type's topic.

        Checked up front, because a producer with no write permission at all fails with an obscure error.
        """
        topic = self.get_topic(event_type)
        if not is_authorized(self._admin, "WRITE", topic):
            raise missing_acl_error(f"write to {topic}", f"WRITE on the topic {topic}")
        self._write_verified_at_s[topic] = time.monotonic()

    def build_record(self, event: Event) -> OutgoingRecord:
        """Raises TooLargeError, or UsageError if the event cannot be encoded or its topic cannot be described."""
        topic = self.get_topic(type(event))
        try:
            key = key_of(event.call_id)
            value = encode_event(event)
        except (ValueError, TypeError) as error:
            # For example an integer over 64 bits, a lone surrogate, or a wrong type.
            raise UsageError(f"the event cannot be written: {error}") from None
        if len(key) + len(value) > INPUT_MESSAGE_MAX_BYTES:
            raise self._too_large_error(topic, len(key) + len(value))
        actual_count = self._get_partition_count(topic)
        return OutgoingRecord(topic, partition_for_key(key, self._pinned_count or actual_count), key, value)

    def _get_partition_count(self, topic: str) -> int:
        if topic not in self._partition_counts:
            future = self._description_futures[topic]
            description = wait_for_response(f"describe {topic}", future, format_describe_acl(topic))
            self._partition_counts[topic] = len(description.partitions)
        return self._partition_counts[topic]

    def translate_delivery_error(self, record: OutgoingRecord, error: KafkaError) -> EpochfenceError:
        """Return the error to raise for a failed delivery. A ClusterError is retriable."""
        topic = record.topic
        code = error.code()
        self._write_verified_at_s.pop(topic, None)  # the permission may have been revoked
        if code == KafkaError.MSG_SIZE_TOO_LARGE:
            return self._too_large_error(topic, record.size)
        if code in UNKNOWN_TOPIC_CODES:
            return lost_topic_error(topic, error.str())
        if code == KafkaError._MSG_TIMED_OUT:
            return no_response_error(f"write to {topic}", "no acknowledgement in time. The event may be in the log")
        return translate_kafka_error(f"write to {topic}", error, f"WRITE on the topic {topic}")

    def _too_large_error(self, topic: str, size: int) -> TooLargeError:
        limit = self._max_bytes[topic]
        return TooLargeError(f"the event has {size:,} bytes, more than {topic} allows ({limit:,} with its framing)")
