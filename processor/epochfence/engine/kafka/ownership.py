"""Says which partitions of the log a member of the processors' group decides.

A member decides partition p if the group has assigned it partition p of `tool-calls`, and p is below the pinned count.
It then reads p of all four inputs. The range assignor keeps these four together only while the topics have equal
counts. But it gives each partition of one topic to exactly one member, and the coordinator fences an offset commit by
the group's generation, not by the assignment.
"""

from collections.abc import Iterable

from confluent_kafka import TopicPartition

from epochfence.log.interface import TopicFacts


def owned_partitions(facts: TopicFacts, assigned: Iterable[TopicPartition]) -> list[int]:
    """The partitions that a member with this assignment decides, in order."""
    of_tool_calls = (place.partition for place in assigned if place.topic == facts.input_topics[0])
    return sorted(number for number in of_tool_calls if number < facts.partition_count)
