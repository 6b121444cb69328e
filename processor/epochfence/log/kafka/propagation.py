"""Wait for a change to topics, configs, ACLs or users to reach the brokers.

The controller acknowledges a change while brokers still serve the old state. The change is already durable, so these
waits time out silently.
"""

import time
from collections.abc import Callable, Collection, Mapping
from concurrent import futures

from confluent_kafka import KafkaError
from confluent_kafka.admin import AdminClient, ConfigEntry, ConfigResource, ResourceType

from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, failed_with

_POLL_S = 0.05


def wait_until_known(is_known: Callable[[], bool]) -> None:
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    while not is_known() and time.monotonic() < deadline:
        time.sleep(_POLL_S)


def wait_for_every_broker(
    admin: AdminClient, brokers: Collection[int], topics: Mapping[str, Mapping[str, str] | None]
) -> None:
    """Wait until every broker has these topics with these settings. None stands for a deleted topic.

    One broker is not enough, because the next request may go to another one.
    """
    resources = [ConfigResource(ResourceType.TOPIC, topic) for topic in topics]

    def all_know() -> bool:
        asked = [
            admin.describe_configs(resources, broker=broker, request_timeout=ANSWER_TIMEOUT_S) for broker in brokers
        ]
        wanted = {answer: topics[topic.name] for answers in asked for topic, answer in answers.items()}
        answered, _ = futures.wait(wanted, ANSWER_TIMEOUT_S + 1)
        return not any(_is_old(answer, wanted[answer]) for answer in answered)

    wait_until_known(all_know)


def _is_old(answer: "futures.Future[dict[str, ConfigEntry]]", wanted: Mapping[str, str] | None) -> bool:
    if answer.exception() is not None:
        # Other errors say nothing about the topic: the broker is down, or this client may not read settings.
        return wanted is not None and failed_with(answer, KafkaError.UNKNOWN_TOPIC_OR_PART)
    return wanted is None or any(str(answer.result()[setting].value) != value for setting, value in wanted.items())
