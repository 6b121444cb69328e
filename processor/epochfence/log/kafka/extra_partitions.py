"""Find events that were sent to partitions that no processor reads.

A log's partition count is pinned at creation. Partitions added to its topics later are *extra* and stay unread.
"""

from typing import NamedTuple

from confluent_kafka import IsolationLevel, TopicPartition
from confluent_kafka.admin import AdminClient

from epochfence.log.interface import Bounds, TopicLayout
from epochfence.log.kafka.admin_requests import EARLIEST, LATEST, list_offsets
from epochfence.log.kafka.topic_metadata import fetch_topic_descriptions


class StrayRecords(NamedTuple):
    """The used offset range of an extra partition, including any transaction markers."""

    topic: str
    partition: int
    bounds: Bounds

    @property
    def offset_count(self) -> int:
        return self.bounds.high_watermark - self.bounds.earliest


def find_extra_partitions(admin: AdminClient, layout: TopicLayout) -> list[TopicPartition]:
    """Return the extra partitions of the input topics. Raises ClusterError or UsageError."""
    return [
        TopicPartition(topic.name, partition)
        for topic in fetch_topic_descriptions(admin, layout.input_topics)
        for partition in range(layout.partition_count, len(topic.partitions))
    ]


def find_stray_records(admin: AdminClient, layout: TopicLayout) -> list[StrayRecords]:
    """Return the range of each non-empty extra partition, up to its last stable offset."""
    extras = find_extra_partitions(admin, layout)
    if not extras:
        return []
    action = "ask for the offsets of the extra partitions"
    starts = list_offsets(action, admin, dict.fromkeys(extras, EARLIEST), IsolationLevel.READ_COMMITTED)
    ends = list_offsets(action, admin, dict.fromkeys(extras, LATEST), IsolationLevel.READ_COMMITTED)
    ranges = [StrayRecords(extra.topic, extra.partition, Bounds(starts[extra], ends[extra])) for extra in extras]
    return [stray for stray in ranges if stray.offset_count > 0]
