"""Topic names, and the topic specifications in topics/*.yaml (see topics/README.md)."""

import re
from functools import cache
from typing import Literal

import yaml
from pydantic import BaseModel, ConfigDict, Field

from epochfence.errors import UsageError
from epochfence.log.interface import INPUT_MESSAGE_MAX_BYTES, RECORD_OVERHEAD_BYTES, max_decision_bytes
from epochfence.wire import data_files
from epochfence.wire.schemas import INPUT_TOPICS as INPUT_TOPICS

DECISIONS = "decisions"
EPOCH_TABLE = "epoch-table"
SCHEMAS = "schemas"
OUTCOMES = "outcomes"
PUBLISHED_DECISIONS = "published-decisions"
FORWARDED_UNDOS = "forwarded-undos"
PUBLISHED_TOPICS = (OUTCOMES, PUBLISHED_DECISIONS, FORWARDED_UNDOS)
CALL_TOPICS = (*INPUT_TOPICS, DECISIONS, EPOCH_TABLE)
"""The six topics that are co-partitioned by call id."""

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
    "backup",
]


def required_message_bytes(max_body_bytes: int, name: str = DECISIONS) -> int:
    """Return the smallest max.message.bytes that lets a topic hold arguments or results of this size."""
    if name in INPUT_TOPICS:
        return min(INPUT_MESSAGE_MAX_BYTES, max_body_bytes + 2 * RECORD_OVERHEAD_BYTES)
    return max_decision_bytes(max_body_bytes) if name in (DECISIONS, EPOCH_TABLE) else 2 * RECORD_OVERHEAD_BYTES


class _StrictModel(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid", strict=True)


class ByClusterSize(_StrictModel):
    """A number for a cluster of one or two brokers, and one for a cluster of three or more."""

    laptop: int = Field(ge=1)
    cluster: int = Field(ge=1)


class TopicSpec(_StrictModel):
    """One file of topics/. `name` is without the prefix."""

    name: str
    doc: str
    key: str
    value: str
    partitions: int = Field(ge=1)
    replication: ByClusterSize
    min_insync_replicas: ByClusterSize
    writers: list[Role]
    readers: list[Role]
    describers: list[Role]
    config: dict[str, str | int | float | bool]

    def topic_config(self, replication: int) -> dict[str, str]:
        """Return the Kafka topic config. Only a replication factor of 1 gets the `laptop` min.insync.replicas."""
        min_isr = self.min_insync_replicas.laptop if replication == 1 else self.min_insync_replicas.cluster
        config = {**self.config, "min.insync.replicas": min_isr}
        return {name: _format_config_value(value) for name, value in config.items()}


@cache
def load_topic_specs() -> dict[str, TopicSpec]:
    """Return the specs by topic name, input topics first. Raises ValueError for a malformed file."""
    definitions = data_files.read_topic_definitions()
    specs = {name: TopicSpec.model_validate(yaml.safe_load(text)) for name, text in definitions.items()}
    order = (*CALL_TOPICS, SCHEMAS)
    if set(specs) != set(order) or any(spec.name != name for name, spec in specs.items()):
        raise ValueError(f"topics/ must describe exactly {', '.join(order)}, each in the file of its name")
    return {name: specs[name] for name in order}


@cache
def load_outcomes_spec() -> TopicSpec:
    """Load the spec of the optional topic that `epochfence publish` writes."""
    return TopicSpec.model_validate(yaml.safe_load(data_files.read_outcomes_topic_definition()))


@cache
def load_published_decisions_spec() -> TopicSpec:
    """Load the spec of the optional topic that `epochfence publish --decisions` writes."""
    return TopicSpec.model_validate(yaml.safe_load(data_files.read_published_decisions_topic_definition()))


@cache
def load_forwarded_undos_spec() -> TopicSpec:
    """Load the spec of the optional topic that the shards of `epochfence publish` write for each other."""
    return TopicSpec.model_validate(yaml.safe_load(data_files.read_forwarded_undos_topic_definition()))


def topic_name(prefix: str, name: str) -> str:
    """Return the full topic name. Raises UsageError if Kafka does not allow the prefix."""
    if not re.fullmatch(r"[A-Za-z0-9._-]{0,200}", prefix):
        raise UsageError(f"the topic prefix {prefix!r} must be at most 200 letters, digits, dots, dashes, underscores")
    return prefix + name


def publisher_id(prefix: str, name: str) -> str:
    """Return the consumer group, and the transactional id, of the writers of a published topic or of a shard."""
    return f"{prefix}publisher.{name}"


def _format_config_value(value: str | int | float | bool) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
