"""What a standby must know about its topics. An operator can change each of these while it runs."""

from contextlib import suppress
from typing import NamedTuple

from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType

from epochfence.engine.process.standby.table_copy import Moment
from epochfence.errors import EpochfenceError
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, wait_for_response
from epochfence.log.kafka.topic_metadata import fetch_topic_descriptions

_DEFAULT_TOMBSTONE_RETENTION_S = 3_600.0


class TopicFacts(NamedTuple):
    table_id: str
    tombstone_retention_s: float
    assignable_partitions: int
    """The group also assigns partitions that were added later, which shifts the shares."""
    fetched_at: Moment


def fetch_topic_facts(admin: AdminClient, topics: TopicLayout, previous: TopicFacts | None = None) -> TopicFacts:
    fetched_at = Moment.now()
    table, calls = fetch_topic_descriptions(admin, [topics.table_topic, topics.input_topics[0]])
    resource = ConfigResource(ResourceType.TOPIC, topics.table_topic)
    future = admin.describe_configs([resource], request_timeout=RESPONSE_TIMEOUT_S)[resource]
    retention_s = _DEFAULT_TOMBSTONE_RETENTION_S if previous is None else previous.tombstone_retention_s
    with suppress(EpochfenceError, KeyError, TypeError, ValueError):  # a hosted cluster may hide the setting
        entries = wait_for_response(f"ask for the settings of {topics.table_topic}", future)
        retention_s = int(entries["delete.retention.ms"].value) / 1000
    return TopicFacts(str(table.topic_id), retention_s, len(calls.partitions), fetched_at)
