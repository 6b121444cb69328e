"""Derives the partitions that a worker owns from its consumer group assignment.

A worker owns partition p, and reads it from all four input topics, if it was assigned partition p of `tool-calls` and p
is below the log's pinned partition count.

The other topics' assignments are ignored, because the range assignor co-locates topics only while their partition
counts are equal. This is safe: each `tool-calls` partition has exactly one owner, and the coordinator fences offset
commits by group generation, not by assignment.
"""

from collections.abc import Iterable

from confluent_kafka import TopicPartition

from epochfence.log.interface import TopicLayout


def get_owned_partitions(topic_metadata: TopicLayout, assigned: Iterable[TopicPartition]) -> list[int]:
    call_partitions = (item.partition for item in assigned if item.topic == topic_metadata.input_topics[0])
    return sorted(partition for partition in call_partitions if partition < topic_metadata.partition_count)
