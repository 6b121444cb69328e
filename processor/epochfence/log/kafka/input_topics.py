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

from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES
from epochfence.log.interface import TooLargeError as TooLargeError
from epochfence.log.kafka.acls_by_role import may
from epochfence.log.kafka.admin_requests import (
    as_person_reads,
    lost_topic,
    missing_right,
    no_answer,
    to_describe,
    wait,
)
from epochfence.log.kafka.errors import NO_TOPIC
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.partition_count import PinnedCount
from epochfence.log.kafka.topic_facts import describe_topics, descriptions_of, message_limits
from epochfence.log.topics import DECISIONS, topic_name
from epochfence.protocol.events import Event
from epochfence.settings import Settings
from epochfence.wire.codec import encode_event
from epochfence.wire.routing import key_of, partition_of
from epochfence.wire.schemas import INPUT_TOPICS, TOPIC_OF_EVENT


class Outgoing(NamedTuple):
    topic: str
    partition: int
    key: bytes
    value: bytes

    @property
    def size(self) -> int:
        return len(self.key) + len(self.value)


def sender_partition_count(
    settings: Settings, bootstrap: str, admin: AdminClient, input_counts: Iterable[int]
) -> int | None:
    """Return the pinned partition count, or None for a write-only client that cannot describe `decisions`."""
    try:
        (decisions,) = descriptions_of(admin, [topic_name(settings.topic_prefix, DECISIONS)])
    except UsageError:
        return None
    return PinnedCount(admin, reader_config(settings, bootstrap), decisions).count(input_counts)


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
        wanted = list(self._topics.values())
        self._admin = admin
        self._described = describe_topics(admin, wanted)
        self._counts: dict[str, int] = {}
        for topic in wanted:
            with suppress(UsageError):  # a missing permission matters only if an event goes to that topic
                self._count(topic)
        if partition_count is None:
            partition_count = sender_partition_count(settings, bootstrap, admin, self._counts.values())
        self._pinned_count = partition_count
        self._writable_s: dict[str, float] = {}
        """Topic -> monotonic time of the last successful WRITE permission check."""
        # Most senders may not read topic configs, and fall back to the default limit.
        shown = message_limits(admin, wanted)
        most = INPUT_MESSAGE_MAX_BYTES
        self._max_bytes = {topic: min(shown.get(topic, most), most) for topic in wanted}

    @property
    def smallest_max_bytes(self) -> int:
        """The lowest record size limit among the four topics."""
        return min(self._max_bytes.values())

    def topic_of(self, kind: type[Event]) -> str:
        return self._topics[TOPIC_OF_EVENT[kind]]

    def is_writable(self, kind: type[Event], within_s: float = math.inf) -> bool:
        """Return whether `require_write_access` succeeded in the last `within_s` seconds."""
        return time.monotonic() - self._writable_s.get(self.topic_of(kind), -math.inf) < within_s

    def require_right_to_write(self, kind: type[Event]) -> None:
        """Raise AccessError unless the cluster grants WRITE on the event type's topic.

        Checked up front, because a producer with no write permission at all fails with an obscure error.
        """
        topic = self.topic_of(kind)
        if not may(self._admin, "WRITE", topic):
            raise missing_right(f"write to {topic}", f"WRITE on the topic {topic}")
        self._writable_s[topic] = time.monotonic()

    def outgoing(self, event: Event) -> Outgoing:
        """Encode and route an event.

        Raises TooLargeError if it is oversized, and UsageError if it cannot be encoded or its topic cannot be
        described.
        """
        topic = self.topic_of(type(event))
        try:
            key = key_of(event.call_id)
            value = encode_event(event)
        except (ValueError, TypeError) as error:
            # For example an integer over 64 bits, a lone surrogate, or a wrong type.
            raise UsageError(f"the event cannot be written: {error}") from None
        if len(key) + len(value) > INPUT_MESSAGE_MAX_BYTES:
            raise self._too_large(topic, len(key) + len(value))
        present_count = self._count(topic)
        return Outgoing(topic, partition_of(key, self._pinned_count or present_count), key, value)

    def _count(self, topic: str) -> int:
        if topic not in self._counts:
            self._counts[topic] = len(wait(f"describe {topic}", self._described[topic], to_describe(topic)).partitions)
        return self._counts[topic]

    def error(self, outgoing: Outgoing, error: KafkaError) -> EpochfenceError:
        """Return the error to raise for a failed delivery. A ClusterError is retriable."""
        topic = outgoing.topic
        code = error.code()
        # The permission may have been revoked.
        self._writable_s.pop(topic, None)
        if code == KafkaError.MSG_SIZE_TOO_LARGE:
            return self._too_large(topic, outgoing.size)
        if code in NO_TOPIC:
            return lost_topic(topic, error.str())
        if code == KafkaError._MSG_TIMED_OUT:
            return no_answer(f"write to {topic}", "no acknowledgement in time. The event may be in the log")
        return as_person_reads(f"write to {topic}", error, f"WRITE on the topic {topic}")

    def _too_large(self, topic: str, size: int) -> TooLargeError:
        limit = self._max_bytes[topic]
        return TooLargeError(f"the event has {size:,} bytes, more than {topic} allows ({limit:,} with its framing)")
