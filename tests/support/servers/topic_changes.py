"""Changes a topic, and waits until every broker knows it."""

import time
from itertools import count

from confluent_kafka import KafkaError
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic, ResourceType

from epochfence.log.kafka.admin_requests import failed_with

_TIMEOUT_S = 30
_harmless_values = count(60_001)


def create_topic(admin, topic, partitions=1, config=None):
    admin.create_topics([NewTopic(topic, partitions, 1, config=config or {})])[topic].result(_TIMEOUT_S)
    _until_every_broker(admin, topic, lambda settings: settings is not None)


def delete_topic(admin, topic):
    admin.delete_topics([topic])[topic].result(_TIMEOUT_S)
    _until_every_broker(admin, topic, lambda settings: settings is None)


def set_topic(admin, topic, setting, value):
    _set(admin, topic, setting, value)
    # A broker shows a setting before its partitions use it. They do use it when the broker shows the next change.
    _set(admin, topic, "file.delete.delay.ms", str(next(_harmless_values)))


def _set(admin, topic, setting, value):
    entry = ConfigEntry(setting, value, incremental_operation=AlterConfigOpType.SET)
    resource = ConfigResource(ResourceType.TOPIC, topic, incremental_configs=[entry])
    admin.incremental_alter_configs([resource])[resource].result(_TIMEOUT_S)
    _until_every_broker(admin, topic, lambda settings: settings is not None and settings[setting] == value)


def settings_at(admin, broker, topic):
    """The settings of a topic as one broker has them, or None if it does not know the topic."""
    (answer,) = admin.describe_configs([ConfigResource(ResourceType.TOPIC, topic)], broker=broker).values()
    if failed_with(answer, KafkaError.UNKNOWN_TOPIC_OR_PART):
        return None
    return {name: entry.value for name, entry in answer.result(_TIMEOUT_S).items()}


def _until_every_broker(admin, topic, knows):
    deadline = time.monotonic() + _TIMEOUT_S
    for node in admin.describe_cluster().result(_TIMEOUT_S).nodes:
        while not knows(settings_at(admin, node.id, topic)):
            assert time.monotonic() < deadline, f"broker {node.id} has not heard of the change of {topic}"
            time.sleep(0.02)
