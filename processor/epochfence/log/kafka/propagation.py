"""Wait for a change to topics, configs, ACLs or users to reach the brokers.

The controller acknowledges a change while brokers still serve the old state. The change is already durable, so these
waits time out silently.
"""

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent import futures

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, ResourceType

from epochfence.log.kafka.admin_requests import (
    RESPONSE_TIMEOUT_S,
    failed_with,
    fetch_broker_ids,
    send_with_retries,
    wait_for_response,
)

_POLL_S = 0.05


def wait_until_propagated(is_propagated: Callable[[], bool]) -> None:
    deadline = time.monotonic() + RESPONSE_TIMEOUT_S
    while not is_propagated() and time.monotonic() < deadline:
        time.sleep(_POLL_S)


def wait_for_every_broker(
    admin: AdminClient, brokers: Collection[int], topics: Mapping[str, Mapping[str, str] | None]
) -> None:
    """Wait until every broker has these topics with these settings. None stands for a deleted topic.

    One broker is not enough, because the next request may go to another one.
    """
    resources = [ConfigResource(ResourceType.TOPIC, topic) for topic in topics]

    def all_brokers_updated() -> bool:
        requests = [
            admin.describe_configs(resources, broker=broker, request_timeout=RESPONSE_TIMEOUT_S) for broker in brokers
        ]
        expected = {future: topics[topic.name] for request in requests for topic, future in request.items()}
        done, _ = futures.wait(expected, RESPONSE_TIMEOUT_S + 1)
        return not any(_is_stale(future, expected[future]) for future in done)

    wait_until_propagated(all_brokers_updated)


def set_topic_config(admin: AdminClient, names: Sequence[str], setting: str, value: str) -> None:
    """Change one setting of these topics, and wait until every broker has it."""
    entry = ConfigEntry(setting, value, incremental_operation=AlterConfigOpType.SET)
    resources = [ConfigResource(ResourceType.TOPIC, name, incremental_configs=[entry]) for name in names]
    requests = send_with_retries(lambda: admin.incremental_alter_configs(resources, request_timeout=RESPONSE_TIMEOUT_S))
    for topic, future in requests.items():
        required_acl = f"ALTER_CONFIGS on the topic {topic.name}"
        wait_for_response(f"set {setting} of {topic.name}", future, required_acl)
    brokers = fetch_broker_ids(admin, names[0])
    wait_for_every_broker(admin, brokers, {name: {setting: value} for name in names})


def _is_stale(future: "futures.Future[dict[str, ConfigEntry]]", expected: Mapping[str, str] | None) -> bool:
    if future.exception() is not None:
        # Other errors say nothing about the topic: the broker is down, or this client may not read settings.
        return expected is not None and failed_with(future, KafkaError.UNKNOWN_TOPIC_OR_PART)
    return expected is None or any(str(future.result()[setting].value) != value for setting, value in expected.items())
