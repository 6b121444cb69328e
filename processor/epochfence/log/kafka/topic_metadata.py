"""Fetch a Kafka log's topic names, topic ids and partition count (`TopicLayout`).

The processor's checkpoints record the topic ids, which exposes a topic that was recreated or mirrored. New logs
therefore require ids. A legacy log created without them keeps `NO_TOPIC_ID` even after a cluster upgrade, because its
checkpoints and its clients' saved positions refer to that id.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from confluent_kafka import KafkaError, TopicCollection
from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType, TopicDescription

from epochfence.errors import EpochfenceError, LogError, UsageError, tag_not_found
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.admin_requests import (
    RESPONSE_TIMEOUT_S,
    failed_with,
    format_describe_acl,
    send_with_retries,
    wait_for_response,
)
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.partition_count import PartitionCountResolver
from epochfence.log.kafka.reader import Stopped
from epochfence.log.kafka.reconnect import close_admin
from epochfence.log.topics import CALL_TOPICS, DECISIONS, topic_name
from epochfence.settings import Settings

NO_TOPIC_ID = "AAAAAAAAAAAAAAAAAAAAAA"
"""The zero UUID, which librdkafka reports if the cluster gives no id."""
_UNKNOWN_TOPIC_GRACE_S = 1.0
"""Short, because it delays the error for a topic that really is missing."""
_RETRY_DELAY_S = 0.25


def describe_topics(
    admin: AdminClient,
    names: Sequence[str],
    grace_s: float = _UNKNOWN_TOPIC_GRACE_S,
    should_stop: Callable[[], bool] = lambda: False,
) -> "dict[str, Future[TopicDescription]]":
    """Return a description future per topic. Raises UsageError if one is missing, and Stopped on `should_stop`.

    Retries for `grace_s`, since a broker that just started may not know any topics yet.
    """
    deadline = time.monotonic() + grace_s
    while True:
        futures = send_with_retries(
            lambda: admin.describe_topics(TopicCollection(list(names)), request_timeout=RESPONSE_TIMEOUT_S)
        )
        missing = [name for name in names if failed_with(futures[name], KafkaError.UNKNOWN_TOPIC_OR_PART)]
        if not missing:
            return futures
        if time.monotonic() > deadline:
            message = (
                f"topics are missing: {', '.join(missing)}. "
                "`epochfence topics apply` creates them. If the log exists, check the setting topic_prefix (--prefix)"
            )
            raise tag_not_found("topic", UsageError(message))
        if should_stop():
            raise Stopped
        time.sleep(_RETRY_DELAY_S)


def fetch_message_limits(admin: AdminClient, topics: Sequence[str]) -> dict[str, int]:
    """Return max.message.bytes for each topic whose config this client can read."""
    limits = {}
    resources = [ConfigResource(ResourceType.TOPIC, topic) for topic in topics]
    for resource, future in admin.describe_configs(resources, request_timeout=RESPONSE_TIMEOUT_S).items():
        with suppress(EpochfenceError, KeyError, TypeError, ValueError):
            entries = wait_for_response(f"ask for the settings of {resource.name}", future)
            limits[resource.name] = int(entries["max.message.bytes"].value)
    return limits


def fetch_min_message_limit(admin: AdminClient, topics: Sequence[str]) -> int | None:
    return min(fetch_message_limits(admin, topics).values(), default=None)


def fetch_topic_descriptions(
    admin: AdminClient,
    names: Sequence[str],
    grace_s: float = _UNKNOWN_TOPIC_GRACE_S,
    should_stop: Callable[[], bool] = lambda: False,
) -> list[TopicDescription]:
    """Like `describe_topics`, but wait for the results and return them in order. May also raise ClusterError."""
    futures = describe_topics(admin, names, grace_s, should_stop)
    return [wait_for_response(f"describe {name}", futures[name], format_describe_acl(name)) for name in names]


def fetch_topic_metadata(
    admin: AdminClient,
    consumer_config: Mapping[str, Any],
    prefix: str,
    grace_s: float = _UNKNOWN_TOPIC_GRACE_S,
    should_stop: Callable[[], bool] = lambda: False,
    *,
    reject_copy: bool = False,
) -> TopicLayout:
    """Return the metadata of the log's six topics.

    Raises UsageError if a topic is missing or has too few partitions. Callers that act on decisions set `reject_copy`,
    which raises LogError if `decisions` was copied from another topic.
    """
    names = [topic_name(prefix, name) for name in CALL_TOPICS]
    *input_topics, decisions_topic, table_topic = names
    descriptions = fetch_topic_descriptions(admin, names, grace_s, should_stop)
    decisions = descriptions[CALL_TOPICS.index(DECISIONS)]
    ids = [str(topic.topic_id) for topic in descriptions]
    resolver = PartitionCountResolver(admin, consumer_config, decisions)
    if resolver.is_new_log:
        require_topic_id(decisions)
    if resolver.checkpoint is not None:
        original_topic_id = resolver.checkpoint.topic_ids(decisions_topic)[decisions_topic]
        if reject_copy:
            _reject_copied_decisions(decisions, original_topic_id, resolver)
        if original_topic_id == NO_TOPIC_ID:
            ids = [NO_TOPIC_ID] * len(ids)
    count = resolver.resolve(len(topic.partitions) for topic in descriptions)
    too_small = [f"{topic.name} has {len(topic.partitions)}" for topic in descriptions if len(topic.partitions) < count]
    if too_small:
        raise UsageError(f"the log has {count} partitions, but {', '.join(too_small)}: add the missing partitions")
    *input_ids, decisions_id, _ = ids
    return TopicLayout(tuple(input_topics), tuple(input_ids), decisions_topic, decisions_id, table_topic, count)


def connect_and_fetch_metadata(settings: Settings, bootstrap: str) -> TopicLayout:
    admin = open_admin(settings, bootstrap)
    try:
        return fetch_topic_metadata(admin, reader_config(settings, bootstrap), settings.topic_prefix)
    finally:
        close_admin(admin)


def require_topic_id(topic: TopicDescription) -> None:
    if str(topic.topic_id) == NO_TOPIC_ID:
        raise UsageError(
            f"the cluster gives {topic.name} no topic id, so a topic that was recreated or copied would go unnoticed: "
            "use a cluster with topic ids (KIP-516), such as Kafka 2.8, Redpanda 25.3 or newer"
        )


def _reject_copied_decisions(
    decisions: TopicDescription, original_topic_id: str, resolver: PartitionCountResolver
) -> None:
    if original_topic_id == str(decisions.topic_id):
        return
    require_topic_id(decisions)
    if original_topic_id != NO_TOPIC_ID:
        finding = f"were written to the topic {original_topic_id}: it is a copy"
    elif resolver.lacks_commit_markers():
        finding = "were written to a topic without an id, and lack their commit markers: it looks like a copy"
    else:
        return
    raise LogError(
        f"{decisions.name} has the id {decisions.topic_id}, but its decisions {finding}, such as MirrorMaker makes, "
        "or it was deleted and created again under a running processor. Restore a backup from `epochfence audit "
        "export` into new topics with `epochfence import`"
    )
