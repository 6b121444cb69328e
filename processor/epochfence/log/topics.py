"""The descriptions of the topics in topics/*.yaml. topics/README.md explains their form."""

import re
from functools import cache
from typing import Literal

import yaml
from pydantic import BaseModel, ConfigDict, Field

from epochfence.errors import UsageError
from epochfence.log.interface import BESIDE_BODIES_BYTES, INPUT_MESSAGE_MAX_BYTES, decision_message_bytes
from epochfence.wire.data_files import outcomes_topic_text, published_decisions_topic_text, topic_texts
from epochfence.wire.schemas import INPUT_TOPICS

__all__ = [
    "BESIDE_BODIES_BYTES",
    "CALL_TOPICS",
    "DECISIONS",
    "EPOCH_TABLE",
    "INPUT_TOPICS",
    "SCHEMAS",
    "BySize",
    "TopicSpec",
    "load_topic_specs",
    "topic_name",
]

DECISIONS = "decisions"
EPOCH_TABLE = "epoch-table"
SCHEMAS = "schemas"
OUTCOMES = "outcomes"
PUBLISHED_DECISIONS = "published-decisions"
CALL_TOPICS = (*INPUT_TOPICS, DECISIONS, EPOCH_TABLE)
"""The six topics keyed by call. Each has at least the pinned number of partitions."""

Role = Literal[
    "admin",
    "processor",
    "agent",
    "planner",
    "gateway",
    "compensator",
    "reader",
    "consumer",
    "decision-consumer",
    "auditor",
    "operator",
    "repair",
    "publisher",
    "archiver",
]


def needed_message_bytes(max_body_bytes: int, name: str = DECISIONS) -> int:
    """The smallest max.message.bytes with which a topic can hold bodies of this size."""
    if name in INPUT_TOPICS:
        return min(INPUT_MESSAGE_MAX_BYTES, max_body_bytes + 2 * BESIDE_BODIES_BYTES)
    return decision_message_bytes(max_body_bytes) if name in (DECISIONS, EPOCH_TABLE) else 2 * BESIDE_BODIES_BYTES


class _TopicFilePart(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)


class BySize(_TopicFilePart):
    """A number for a cluster of one or two brokers, and one for a cluster of three or more."""

    laptop: int = Field(ge=1)
    cluster: int = Field(ge=1)


class TopicSpec(_TopicFilePart):
    """One file of topics/. `name` is without the prefix."""

    name: str
    doc: str
    key: str
    value: str
    partitions: int = Field(ge=1)
    replication: BySize
    min_insync_replicas: BySize
    writers: list[Role]
    readers: list[Role]
    describers: list[Role]
    config: dict[str, str | int | float | bool]

    def topic_config(self, replication: int) -> dict[str, str]:
        """The settings of this topic for Kafka, if each partition has `replication` copies."""
        copies = self.min_insync_replicas.laptop if replication == 1 else self.min_insync_replicas.cluster
        return {name: _kafka_text(value) for name, value in {**self.config, "min.insync.replicas": copies}.items()}


@cache
def load_topic_specs() -> dict[str, TopicSpec]:
    """The topics by name, inputs first. Raises ValueError if a file does not have the right form."""
    specs = {name: TopicSpec.model_validate(yaml.safe_load(text)) for name, text in topic_texts().items()}
    order = (*CALL_TOPICS, SCHEMAS)
    if set(specs) != set(order) or any(spec.name != name for name, spec in specs.items()):
        raise ValueError(f"topics/ must describe exactly {', '.join(order)}, each in the file of its name")
    return {name: specs[name] for name in order}


@cache
def outcomes_spec() -> TopicSpec:
    """The topic of `epochfence publish`. The processor does not need it."""
    return TopicSpec.model_validate(yaml.safe_load(outcomes_topic_text()))


@cache
def published_decisions_spec() -> TopicSpec:
    """The topic of `epochfence publish --decisions`."""
    return TopicSpec.model_validate(yaml.safe_load(published_decisions_topic_text()))


def topic_name(prefix: str, name: str) -> str:
    """The name of the topic on the cluster. Raises UsageError if Kafka does not allow the prefix."""
    if not re.fullmatch(r"[A-Za-z0-9._-]{0,200}", prefix):
        raise UsageError(f"the topic prefix {prefix!r} must be at most 200 letters, digits, dots, dashes, underscores")
    return prefix + name


def _kafka_text(value: str | int | float | bool) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return str(value)
