"""Check broker configuration against the processor's requirements. Settings that a cluster hides are skipped."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from confluent_kafka.admin import AdminClient, ConfigResource, ResourceType, TopicMetadata

from epochfence.errors import EpochfenceError
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, wait_for_response
from epochfence.settings import Settings

VERIFICATION_SETTING = "transaction.partition.verification.enable"
TRANSACTION_TOPIC = "__transaction_state"
TRANSACTION_MIN_ISR = "transaction.state.log.min.isr"
_DESCRIBE_TIMEOUT_S = 3.0
"""Short, so that a dead broker that is still listed does not stall startup."""

BrokerSettings = Mapping[int, Mapping[str, str]]
"""Broker id -> its visible settings."""


class BrokerFault(NamedTuple):
    broker: int
    message: str  # includes the fix
    is_fatal: bool = False
    """Whether groups or transactions do not work at all."""


def fetch_broker_settings(admin: AdminClient) -> BrokerSettings:
    """Fetch every broker's settings. They are empty without DESCRIBE_CONFIGS on the cluster."""
    nodes = wait_for_response("describe the cluster", admin.describe_cluster(request_timeout=RESPONSE_TIMEOUT_S)).nodes
    resources = {node.id: ConfigResource(ResourceType.BROKER, str(node.id)) for node in nodes}
    # A request may name only one broker.
    futures = {
        broker_id: admin.describe_configs([resource], request_timeout=_DESCRIBE_TIMEOUT_S)[resource]
        for broker_id, resource in resources.items()
    }
    configs: dict[int, dict[str, str]] = {broker_id: {} for broker_id in futures}
    for broker_id, future in futures.items():
        with suppress(EpochfenceError):
            entries = wait_for_response(f"read the settings of broker {broker_id}", future)
            configs[broker_id] = {name: str(entry.value) for name, entry in entries.items() if entry.value is not None}
    return configs


def find_broker_faults(
    configs: BrokerSettings, settings: Settings, existing_topics: Mapping[str, TopicMetadata]
) -> Iterator[BrokerFault]:
    for broker_id, config in sorted(configs.items()):
        yield from _check_internal_topics(broker_id, configs, existing_topics)
        if config.get(VERIFICATION_SETTING, "true").lower() != "true":
            yield BrokerFault(
                broker_id,
                f"{VERIFICATION_SETTING} is false, so a late write can leave a transaction open for ever, and all "
                "readers would wait behind it: set it to true",
            )
        for name, client_setting, is_maximum in (
            ("transaction.max.timeout.ms", "transaction_timeout_ms", True),
            ("group.max.session.timeout.ms", "session_timeout_ms", True),
            ("group.min.session.timeout.ms", "session_timeout_ms", False),
        ):
            limit = _get_int(config, name)
            value = getattr(settings, client_setting)
            if limit is not None and (value > limit if is_maximum else value < limit):
                change = "lower" if is_maximum else "raise"
                message = f"{name} is {limit}, and {client_setting} is {value}: {change} {client_setting} to that limit"
                yield BrokerFault(broker_id, message)


def _check_internal_topics(
    broker_id: int, configs: BrokerSettings, existing_topics: Mapping[str, TopicMetadata]
) -> Iterator[BrokerFault]:
    """Report internal topics that need more replicas than there are brokers."""
    for name, topic in (
        ("transaction.state.log.replication.factor", TRANSACTION_TOPIC),
        (TRANSACTION_MIN_ISR, TRANSACTION_TOPIC),
        ("offsets.topic.replication.factor", "__consumer_offsets"),
    ):
        replicas = _get_int(configs[broker_id], name) or 0
        partitions = existing_topics[topic].partitions.values() if topic in existing_topics else ()
        if name == TRANSACTION_MIN_ISR:  # it applies to every write, but Kafka caps it at the number of replicas
            needed = min(replicas, max((len(partition.replicas) for partition in partitions), default=0))
        else:  # the replication factor matters only until the topic exists
            needed = 0 if topic in existing_topics else replicas
        if needed > len(configs):
            message = (
                f"{name} is {replicas}, but the number of running brokers is {len(configs)}. So the cluster cannot use "
                f"{topic}, and no processor can start: start more brokers, or lower the setting"
            )
            yield BrokerFault(broker_id, message, is_fatal=True)


def _get_int(config: Mapping[str, str], name: str) -> int | None:
    text = config.get(name, "")
    return int(text) if text.isdecimal() else None
