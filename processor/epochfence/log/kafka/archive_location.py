"""Find a Kafka log's archive directory. Its path is stored in `schemas`, as a record that schema readers skip."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient

from epochfence.log.interface import TopicFacts
from epochfence.log.kafka.schemas import read_schemas
from epochfence.log.topics import DECISIONS, SCHEMAS


def note_key(facts: TopicFacts) -> str:
    """Return the record's key. It includes the topic id, because an import copies `schemas` to another log."""
    return f"archive folder of {facts.decisions_topic_id}"


def noted_folder(admin: AdminClient, reader_config: Mapping[str, Any], facts: TopicFacts) -> Path | None:
    """Return the directory that `epochfence archive` last wrote, on whichever machine it ran. Raises ClusterError."""
    topic = facts.decisions_topic.removesuffix(DECISIONS) + SCHEMAS
    folder = read_schemas(admin, reader_config, topic).get(note_key(facts))
    if not folder:
        return None
    return Path(folder)
