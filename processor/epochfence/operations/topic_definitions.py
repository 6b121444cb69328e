"""Render the topic definitions for kafka-topics, Strimzi or Terraform, so that another team can create them."""

import json
import re
import shlex
from collections.abc import Sequence
from typing import NamedTuple

import yaml

from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import validate_replication
from epochfence.log.topics import (
    FORWARDED_UNDOS,
    OUTCOMES,
    SCHEMAS,
    load_published_decisions_spec,
    load_topic_specs,
    topic_name,
)
from epochfence.operations.kubernetes_names import is_kubernetes_name, to_hashed_name
from epochfence.settings import Settings


class TopicDefinition(NamedTuple):
    name: str  # includes the topic prefix
    doc: str
    partitions: int
    replication: int
    config: dict[str, str]


def build_topic_definitions(
    settings: Settings,
    partitions: int,
    replication: int,
    *,
    outcomes: bool,
    decisions: bool = False,
    shards: bool = False,
) -> list[TopicDefinition]:
    """Return the log's topics, plus the published ones selected by `outcomes`, `decisions` and `shards`.

    Raises UsageError for an invalid setting or replication factor.
    """
    validate_replication(replication)
    requirements = TopicRequirements.from_settings(settings)
    specs = list(load_topic_specs().values())
    if outcomes:
        specs.append(requirements.get_spec(OUTCOMES))
    if decisions:
        specs.append(load_published_decisions_spec())
    if shards:
        specs.append(requirements.get_spec(FORWARDED_UNDOS))
    return [
        TopicDefinition(
            name=topic_name(settings.topic_prefix, spec.name),
            doc=spec.doc,
            partitions=spec.partitions if spec.name == SCHEMAS else partitions,
            replication=replication,
            config=requirements.build_config(spec, replication, minimal_size_limit=True),
        )
        for spec in specs
    ]


def format_topic_commands(topics: Sequence[TopicDefinition], bootstrap_servers: str, command_config: str | None) -> str:
    """Return a shell script with one `kafka-topics` command per topic."""
    base_argv = ["kafka-topics", "--bootstrap-server", bootstrap_servers]
    if command_config:
        base_argv += ["--command-config", command_config]
    script = ""
    for topic in topics:
        argv = [*base_argv, "--create", "--if-not-exists", "--topic", topic.name]
        argv += ["--partitions", str(topic.partitions), "--replication-factor", str(topic.replication)]
        argv += [arg for name, value in topic.config.items() for arg in ("--config", f"{name}={value}")]
        script += f"# {topic.doc}\n{shlex.join(argv)}\n"
    return script


def format_strimzi_topics(topics: Sequence[TopicDefinition], cluster: str) -> str:
    """Return YAML KafkaTopic resources in Strimzi's `v1` API (Strimzi 0.49 and newer)."""
    resources = [
        {
            "apiVersion": "kafka.strimzi.io/v1",
            "kind": "KafkaTopic",
            "metadata": {"name": _to_kubernetes_name(topic.name), "labels": {"strimzi.io/cluster": cluster}},
            "spec": {
                "topicName": topic.name,
                "partitions": topic.partitions,
                "replicas": topic.replication,
                "config": topic.config,
            },
        }
        for topic in topics
    ]
    return yaml.safe_dump_all(resources, sort_keys=False, explicit_start=True)


def _to_kubernetes_name(topic: str) -> str:
    return topic if is_kubernetes_name(topic) else to_hashed_name(topic)


def format_terraform(topics: Sequence[TopicDefinition]) -> str:
    """Return `kafka_topic` resources for the Mongey/kafka provider."""
    return "\n".join(map(_format_terraform_resource, topics))


def _format_terraform_resource(topic: TopicDefinition) -> str:
    label = re.sub(r"^(?=\d)|[^A-Za-z0-9]", "_", topic.name)
    width = max(map(len, topic.config), default=0) + 2
    config = "".join(f"    {json.dumps(name):<{width}} = {json.dumps(value)}\n" for name, value in topic.config.items())
    return (
        f"# {topic.doc}\n"
        f'resource "kafka_topic" "{label}" {{\n'
        f'  name               = "{topic.name}"\n'
        f"  partitions         = {topic.partitions}\n"
        f"  replication_factor = {topic.replication}\n"
        f"\n  config = {{\n{config}  }}\n"
        # Terraform replaces a topic after some changes, and its records would be lost.
        "\n  lifecycle {\n    prevent_destroy = true\n  }\n"
        "}\n"
    )
