"""Finds partitions beyond the pinned count, and the events in them. No processor reads these events."""

from typing import NamedTuple

from confluent_kafka import IsolationLevel, TopicPartition
from confluent_kafka.admin import AdminClient, OffsetSpec

from epochfence.log.interface import Bounds, TopicFacts
from epochfence.log.kafka.admin_requests import list_offsets
from epochfence.log.kafka.topic_facts import descriptions_of

_EARLIEST: OffsetSpec = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
_LATEST: OffsetSpec = OffsetSpec.latest()  # type: ignore[no-untyped-call]


class StrayRecords(NamedTuple):
    """The offsets that are in use in an extra partition. Transaction markers take offsets too."""

    topic: str
    partition: int
    bounds: Bounds

    @property
    def offsets(self) -> int:
        """The number of these offsets."""
        return self.bounds.high_watermark - self.bounds.earliest


def extra_partitions(admin: AdminClient, facts: TopicFacts) -> list[TopicPartition]:
    """The partitions of the input topics beyond the pinned count. Raises ClusterError, or UsageError."""
    return [
        TopicPartition(topic.name, number)
        for topic in descriptions_of(admin, facts.input_topics)
        for number in range(facts.partition_count, len(topic.partitions))
    ]


def stray_records(admin: AdminClient, facts: TopicFacts) -> list[StrayRecords]:
    """The extra partitions that are not empty, up to their last stable offsets. Raises as `extra_partitions`."""
    places = extra_partitions(admin, facts)
    if not places:
        return []
    what = "ask for the offsets of the extra partitions"
    starts = list_offsets(what, admin, dict.fromkeys(places, _EARLIEST), IsolationLevel.READ_COMMITTED)
    ends = list_offsets(what, admin, dict.fromkeys(places, _LATEST), IsolationLevel.READ_COMMITTED)
    found = [StrayRecords(place.topic, place.partition, Bounds(starts[place], ends[place])) for place in places]
    return [stray for stray in found if stray.offsets > 0]
