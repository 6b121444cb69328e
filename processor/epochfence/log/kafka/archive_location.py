"""Find a Kafka log's archive directory. Its path is stored in `schemas`, as a record that schema readers skip."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from confluent_kafka.admin import AdminClient

from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.schemas import read_schemas
from epochfence.log.topics import DECISIONS, SCHEMAS


def archive_location_key(layout: TopicLayout) -> str:
    """Return the record's key. It includes the topic id, because an import copies `schemas` to another log."""
    return f"archive folder of {layout.decisions_topic_id}"


def fetch_archive_directory(admin: AdminClient, reader_config: Mapping[str, Any], layout: TopicLayout) -> Path | None:
    """Return the directory that `epochfence archive` last wrote, on whichever machine it ran. Raises ClusterError."""
    topic = layout.decisions_topic.removesuffix(DECISIONS) + SCHEMAS
    directory = read_schemas(admin, reader_config, topic).get(archive_location_key(layout))
    return Path(directory) if directory else None
