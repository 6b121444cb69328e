"""Warn a confluent-kafka producer of an event that the processor will reject as MISROUTED, or will never read.

The checks use only what this process has already learnt about its logs. They never contact the cluster.
"""

from types import FrameType

from epochfence.clients.misuse import warn_of_argument
from epochfence.settings import Settings
from epochfence.wire.routing import key_of, partition_for_key

partition_counts: dict[str, set[int]] = {}
"""Each topic prefix that a producer's settings have named, with the counts that its Partitioners have fetched."""

_DEFAULTS_ONLY: dict[str, set[int]] = {Settings.model_fields["topic_prefix"].default: set()}


def warn_if_misrouted(call_id: str, prefix: str, topic: str, caller: FrameType) -> None:
    """Check the topic's prefix and, if `caller` is SerializingProducer.produce, the key and partition."""
    # A program that never sets topic_prefix may write a prefix of its own by hand.
    if prefix not in partition_counts and partition_counts not in ({}, _DEFAULTS_ONLY):
        expected = list(partition_counts)[-1]
        warn_of_argument(
            f"topic_prefix is {expected!r}, and that log's processor does not read {prefix}{topic}. "
            f"Produce to {expected}{topic}, or change topic_prefix"
        )
    if caller.f_code.co_qualname != "SerializingProducer.produce":
        return
    # A SerializationContext has neither the key nor the partition.
    arguments = caller.f_locals
    key = key_of(call_id)
    sent_key = arguments.get("key_bytes", arguments.get("key", key))
    partitions = [partition_for_key(key, count) for count in tuple(partition_counts.get(prefix, ()))]
    rejection = "so the processor will reject it as MISROUTED"
    if sent_key != (call_id if isinstance(sent_key, str) else key):
        warn_of_argument(f"an event's key is not its call_id, {rejection}. Pass key=call_id to produce()")
    elif partitions and arguments.get("partition", -1) not in (-1, *partitions):
        warn_of_argument(f"an event has the wrong partition, {rejection}. Pass partition=Partitioner()(call_id)")
