"""Choose the one publisher that writes a topic, or a shard of it, through a Kafka consumer group.

All replicas subscribe to `schemas`. The one that is assigned its partition 0 is *active*, and the others *stand by*.
The active one commits its progress as the group's offsets in `decisions`, so that a successor repeats little.

An election alone cannot stop a publisher that was frozen and still believes that it is active. See
outcome_publisher.py for the fence.
"""

import time
from collections.abc import Iterable, Mapping
from contextlib import closing
from enum import Enum, auto
from typing import NamedTuple

from confluent_kafka import Consumer, KafkaError, KafkaException, TopicPartition

from epochfence.errors import ClusterError
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, call_kafka, no_response_error, translate_kafka_error
from epochfence.log.kafka.group_exit import close_member
from epochfence.log.kafka.group_requests import fetch_committed_offsets
from epochfence.log.kafka.options import open_client, publisher_election_config
from epochfence.log.kafka.reader import raise_unless_transient
from epochfence.log.topics import DECISIONS, SCHEMAS, publisher_id, topic_name
from epochfence.logger import Logger
from epochfence.operations.publishing.status import PublisherStatus
from epochfence.operations.publishing.target import unfenced_error
from epochfence.settings import Settings

log = Logger()

_JOIN_TIMEOUT_S = 30.0  # in addition to the session timeout of a dead member
_REBALANCE_CODES = (KafkaError.REBALANCE_IN_PROGRESS, KafkaError.ILLEGAL_GENERATION)


class Role(Enum):
    JOINING = auto()
    STANDBY = auto()
    ACTIVE = auto()


class Progress(NamedTuple):
    """All decisions of a partition before `offset` are published. Each topic's publisher defines its `metadata`."""

    offset: int
    metadata: str


class Election:
    """Call `poll` regularly. After a ClusterError, `close` leaves the group, and the next `poll` joins it again."""

    def __init__(self, settings: Settings, bootstrap: str, status: PublisherStatus, name: str) -> None:
        self._group = publisher_id(settings.topic_prefix, name)
        self._acl = f"READ on the group {self._group}"
        self._config = publisher_election_config(settings, bootstrap, self._group)
        self._prefix = settings.topic_prefix
        self._join_timeout_s = _JOIN_TIMEOUT_S + settings.session_timeout_ms / 1000
        self._status = status
        self._consumer: Consumer | None = None
        self._role = Role.JOINING
        self._join_deadline_s = 0.0
        self._has_ever_joined = False
        self._is_revoked = False

    def poll(self, timeout_s: float = 0) -> Role:
        """Return this publisher's role. Raises ClusterError once it has stopped being active."""
        self._poll_group(self._consumer or self._join(), timeout_s)
        self._status.is_active = self._role is Role.ACTIVE
        return self._role

    def _join(self) -> Consumer:
        self._role = Role.JOINING
        self._is_revoked = False
        self._join_deadline_s = time.monotonic() + self._join_timeout_s
        consumer = self._consumer = open_client(Consumer, self._config)
        consumer.subscribe([topic_name(self._prefix, SCHEMAS)], on_assign=self._on_assign, on_revoke=self._on_revoke)
        return consumer

    def _poll_group(self, consumer: Consumer, timeout_s: float) -> None:
        message = call_kafka(f"join the group {self._group}", lambda: consumer.poll(timeout_s), self._acl)
        if message is not None and (error := message.error()) is not None:
            if error.code() == KafkaError.GROUP_AUTHORIZATION_FAILED and not self._has_ever_joined:
                raise unfenced_error(self._acl)
            raise_unless_transient(error, topic_name(self._prefix, SCHEMAS), message.partition(), self._group)
        if self._is_revoked:
            raise ClusterError(f"this publisher is no longer the active one of the group {self._group}")
        if self._role is Role.JOINING and time.monotonic() > self._join_deadline_s:
            raise no_response_error(f"join the group {self._group}", f"no assignment in {self._join_timeout_s:.0f} s")

    def _on_assign(self, _consumer: Consumer, added: list[TopicPartition]) -> None:
        self._has_ever_joined = True
        if any(tp.partition == 0 for tp in added):
            self._role = Role.ACTIVE
            log.info("this publisher is active", group=self._group)
        elif self._role is Role.JOINING:
            self._role = Role.STANDBY
            log.info("standing by for another publisher", group=self._group)

    def _on_revoke(self, _consumer: Consumer, removed: list[TopicPartition]) -> None:
        self._is_revoked |= any(tp.partition == 0 for tp in removed)

    def commit_progress(self, progress: Mapping[int, Progress]) -> bool:
        """Return False during a rebalance. Raises ClusterError if the group has removed this member after a freeze."""
        assert self._consumer is not None
        return _commit(self._consumer, self._prefix, self._group, progress, _REBALANCE_CODES)

    def fetch_progress(self, partitions: Iterable[int]) -> dict[int, Progress]:
        """Return what an active publisher has last committed."""
        consumer = self._consumer
        assert consumer is not None
        wanted = [TopicPartition(topic_name(self._prefix, DECISIONS), partition) for partition in partitions]
        action = f"read the offsets of the group {self._group}"
        return _parse_offsets(call_kafka(action, lambda: consumer.committed(wanted, RESPONSE_TIMEOUT_S), self._acl))

    def close(self) -> None:
        consumer = self._consumer
        self._consumer = None
        self._status.is_active = False
        if consumer is not None:
            close_member(consumer)


def fetch_from_outside(settings: Settings, bootstrap: str, name: str, partitions: Iterable[int]) -> dict[int, Progress]:
    """Like `Election.fetch_progress`, without joining the group."""
    config = publisher_election_config(settings, bootstrap, publisher_id(settings.topic_prefix, name))
    wanted = [TopicPartition(topic_name(settings.topic_prefix, DECISIONS), partition) for partition in partitions]
    return _parse_offsets(fetch_committed_offsets(config, wanted))


def commit_from_outside(settings: Settings, bootstrap: str, name: str, progress: Mapping[int, Progress]) -> bool:
    """Commit without joining the group. Return False if Kafka refuses that, because the group has a member."""
    group = publisher_id(settings.topic_prefix, name)
    refusals = (KafkaError.UNKNOWN_MEMBER_ID, *_REBALANCE_CODES)
    with closing(open_client(Consumer, publisher_election_config(settings, bootstrap, group))) as consumer:
        return _commit(consumer, settings.topic_prefix, group, progress, refusals)


def _commit(
    consumer: Consumer, prefix: str, group: str, progress: Mapping[int, Progress], refusals: tuple[int, ...]
) -> bool:
    topic = topic_name(prefix, DECISIONS)
    offsets = [TopicPartition(topic, partition, *entry) for partition, entry in progress.items()]
    try:
        consumer.commit(offsets=offsets, asynchronous=False)
    except KafkaException as error:
        if error.args[0].code() not in refusals:
            acl = f"READ on the group {group}"
            raise translate_kafka_error(f"commit to the group {group}", error.args[0], acl) from None
        return False
    return True


def _parse_offsets(committed: Iterable[TopicPartition]) -> dict[int, Progress]:
    return {tp.partition: Progress(tp.offset, tp.metadata or "") for tp in committed if tp.offset >= 0}
