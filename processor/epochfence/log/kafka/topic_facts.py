"""Reads the ids and the partition counts of the topics, which the processor needs before it decides."""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress

from confluent_kafka import KafkaError, TopicCollection
from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType, TopicDescription

from epochfence.errors import EpochfenceError, UsageError
from epochfence.log.interface import TopicFacts
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, failed_with, to_describe, wait
from epochfence.log.kafka.reader import Stopped
from epochfence.log.topics import CALL_TOPICS, topic_name

_KNOWN_WITHIN_S = 1.0
"""How long a broker that has just started may not know the topics. A person waits for the error."""
_ASK_AGAIN_S = 0.25


def describe_topics(
    admin: AdminClient,
    names: Sequence[str],
    known_within_s: float = _KNOWN_WITHIN_S,
    stopping: Callable[[], bool] = lambda: False,
) -> "dict[str, Future[TopicDescription]]":
    """A request about each topic. Raises UsageError if the cluster does not know one of them, or Stopped.

    A broker that has just started may not know any topic yet. So this asks again and again for `known_within_s`.
    """
    deadline = time.monotonic() + known_within_s
    while True:
        futures = admin.describe_topics(TopicCollection(list(names)), request_timeout=ANSWER_TIMEOUT_S)
        missing = [name for name in names if failed_with(futures[name], KafkaError.UNKNOWN_TOPIC_OR_PART)]
        if not missing:
            return futures
        if time.monotonic() > deadline:
            raise UsageError(f"topics are missing: {', '.join(missing)}. `epochfence topics apply` creates them")
        if stopping():
            raise Stopped
        time.sleep(_ASK_AGAIN_S)


def message_limits(admin: AdminClient, topics: Sequence[str]) -> dict[str, int]:
    """The max.message.bytes of those topics for which the cluster shows it to this client."""
    limits = {}
    asked = [ConfigResource(ResourceType.TOPIC, topic) for topic in topics]
    for resource, future in admin.describe_configs(asked, request_timeout=ANSWER_TIMEOUT_S).items():
        with suppress(EpochfenceError, KeyError, TypeError, ValueError):
            entries = wait(f"ask for the settings of {resource.name}", future)
            limits[resource.name] = int(entries["max.message.bytes"].value)
    return limits


def smallest_message_limit(admin: AdminClient, topics: Sequence[str]) -> int | None:
    """The smallest of `message_limits`, or None."""
    return min(message_limits(admin, topics).values(), default=None)


def topic_facts(
    admin: AdminClient,
    prefix: str,
    known_within_s: float = _KNOWN_WITHIN_S,
    stopping: Callable[[], bool] = lambda: False,
) -> TopicFacts:
    """The facts of the six topics. Raises the errors of `describe_topics`, and UsageError if their partition counts
    differ."""
    names = [topic_name(prefix, name) for name in CALL_TOPICS]
    futures = describe_topics(admin, names, known_within_s, stopping)
    described = [wait(f"describe {name}", futures[name], to_describe(name)) for name in names]
    counts = {name: len(topic.partitions) for name, topic in zip(names, described, strict=True)}
    if len(set(counts.values())) != 1:
        listed = ", ".join(f"{name} has {count}" for name, count in counts.items())
        raise UsageError(f"the six topics must have the same number of partitions: {listed}")
    ids = [str(topic.topic_id) for topic in described]
    return TopicFacts(
        input_topics=tuple(names[:4]),
        input_topic_ids=tuple(ids[:4]),
        decisions_topic=names[4],
        decisions_topic_id=ids[4],
        table_topic=names[5],
        partition_count=counts[names[0]],
    )
