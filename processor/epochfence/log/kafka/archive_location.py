"""The place of a cluster's archive. It is a record of the topic `schemas`, whose other readers skip it."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient

from epochfence.log.interface import TopicFacts
from epochfence.log.kafka.schemas import read_schemas
from epochfence.log.topics import DECISIONS, SCHEMAS


def note_key(facts: TopicFacts) -> str:
    """The key names the topic's id, because an import copies `schemas` to another log."""
    return f"archive folder of {facts.decisions_topic_id}"


def noted_folder(admin: AdminClient, reader_config: Mapping[str, Any], facts: TopicFacts) -> Path | None:
    """The folder that `epochfence archive` has written last, on the machine where it ran. Raises ClusterError."""
    topic = facts.decisions_topic.removesuffix(DECISIONS) + SCHEMAS
    folder = read_schemas(admin, reader_config, topic).get(note_key(facts))
    if not folder:
        return None
    return Path(folder)
