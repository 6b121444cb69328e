"""Check broker configuration against the processor's requirements. Settings that a cluster hides are skipped."""

from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType

from epochfence.errors import EpochfenceError
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, wait
from epochfence.settings import Settings

VERIFICATION = "transaction.partition.verification.enable"
_SHOWN_WITHIN_S = 3.0
"""Short, so that a dead broker that is still listed does not stall startup."""

BrokerSettings = Mapping[int, Mapping[str, str]]
"""Broker id -> its visible settings."""


class BrokerFault(NamedTuple):
    """An unsuitable broker setting. `message` includes the fix."""

    broker: int
    sentence: str
    stops_all: bool = False
    """Whether groups or transactions do not work at all."""


def broker_settings(admin: AdminClient) -> BrokerSettings:
    """Fetch every broker's settings. They are empty without DESCRIBE_CONFIGS on the cluster."""
    nodes = wait("describe the cluster", admin.describe_cluster(request_timeout=ANSWER_TIMEOUT_S)).nodes
    resources = {node.id: ConfigResource(ResourceType.BROKER, str(node.id)) for node in nodes}
    # A request may name only one broker.
    asked = {
        n: admin.describe_configs([resource], request_timeout=_SHOWN_WITHIN_S)[resource]
        for n, resource in resources.items()
    }
    shown: dict[int, dict[str, str]] = {number: {} for number in asked}
    for number, answer in asked.items():
        with suppress(EpochfenceError):
            entries = wait(f"read the settings of broker {number}", answer)
            shown[number] = {name: str(entry.value) for name, entry in entries.items() if entry.value is not None}
    return shown


def broker_faults(shown: BrokerSettings, settings: Settings, topics: Container[str]) -> Iterator[BrokerFault]:
    for number, values in sorted(shown.items()):
        yield from _internal_topics(number, shown, topics)
        if values.get(VERIFICATION, "true").lower() != "true":
            yield BrokerFault(
                number,
                f"{VERIFICATION} is false, so a late write can leave a transaction open for ever, and all readers "
                "would wait behind it: set it to true",
            )
        for name, ours, is_upper in (
            ("transaction.max.timeout.ms", "transaction_timeout_ms", True),
            ("group.max.session.timeout.ms", "session_timeout_ms", True),
            ("group.min.session.timeout.ms", "session_timeout_ms", False),
        ):
            limit = _number(values, name)
            value = getattr(settings, ours)
            if limit is not None and (value > limit if is_upper else value < limit):
                change = "lower" if is_upper else "raise"
                yield BrokerFault(number, f"{name} is {limit}, and {ours} is {value}: {change} {ours} to that limit")


def _internal_topics(number: int, shown: BrokerSettings, topics: Container[str]) -> Iterator[BrokerFault]:
    """Report internal topics that need more replicas than there are brokers."""
    for name, topic in (
        ("transaction.state.log.replication.factor", "__transaction_state"),
        ("transaction.state.log.min.isr", "__transaction_state"),
        ("offsets.topic.replication.factor", "__consumer_offsets"),
    ):
        copies = _number(shown[number], name)
        # The replication factor matters only until the topic exists; min.isr applies to every write.
        if copies is not None and copies > len(shown) and (name.endswith("isr") or topic not in topics):
            sentence = (
                f"{name} is {copies}, but the number of running brokers is {len(shown)}. So the cluster cannot use "
                f"{topic}, and no processor can start: start more brokers, or lower the setting"
            )
            yield BrokerFault(number, sentence, stops_all=True)


def _number(values: Mapping[str, str], name: str) -> int | None:
    text = values.get(name, "")
    if not text.isdecimal():
        return None
    return int(text)
