"""Find events that were sent to partitions that no processor reads.

A log's partition count is pinned at creation. Partitions added to its topics later are *extra* and stay unread.
"""

from typing import NamedTuple

from confluent_kafka import IsolationLevel, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from epochfence.log.interface import Bounds, TopicFacts
from epochfence.log.kafka.admin_requests import list_offsets
from epochfence.log.kafka.topic_facts import descriptions_of

_EARLIEST: OffsetSpec = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
_LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]


class StrayRecords(NamedTuple):
    """The used offset range of an extra partition, including any transaction markers."""

    topic: str
    partition: int
    bounds: Bounds

    @property
    def offsets(self) -> int:
        return self.bounds.high_watermark - self.bounds.earliest


def extra_partitions(admin: AdminClient, facts: TopicFacts) -> list[TopicPartition]:
    """Return the extra partitions of the input topics. Raises ClusterError or UsageError."""
    return [
        TopicPartition(topic.name, number)
        for topic in descriptions_of(admin, facts.input_topics)
        for number in range(facts.partition_count, len(topic.partitions))
    ]


def stray_records(admin: AdminClient, facts: TopicFacts) -> list[StrayRecords]:
    """Return the range of each non-empty extra partition, up to its last stable offset."""
    places = extra_partitions(admin, facts)
    if not places:
        return []
    what = "ask for the offsets of the extra partitions"
    starts = list_offsets(what, admin, dict.fromkeys(places, _EARLIEST), IsolationLevel.READ_COMMITTED)
    ends = list_offsets(what, admin, dict.fromkeys(places, _LATEST), IsolationLevel.READ_COMMITTED)
    found = [StrayRecords(place.topic, place.partition, Bounds(starts[place], ends[place])) for place in places]
    return [stray for stray in found if stray.offsets > 0]
