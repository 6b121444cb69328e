"""Derives the partitions that a worker owns from its consumer group assignment.

A worker owns partition p, and reads it from all four input topics, if it was assigned partition p of `tool-calls` and p
is below the log's pinned partition count.

The other topics' assignments are ignored, because the range assignor co-locates topics only while their partition
counts are equal. This is safe: each `tool-calls` partition has exactly one owner, and the coordinator fences offset
commits by group generation, not by assignment.
"""

from collections.abc import Iterable

from confluent_kafka import TopicPartition

from epochfence.log.interface import TopicFacts


def owned_partitions(facts: TopicFacts, assigned: Iterable[TopicPartition]) -> list[int]:
    of_tool_calls = (place.partition for place in assigned if place.topic == facts.input_topics[0])
    return sorted(number for number in of_tool_calls if number < facts.partition_count)
