"""Write the `schemas` topic, which holds every Avro schema that was ever used, under its fingerprint.

The key is the CRC-64-AVRO fingerprint of the schema's Parsing Canonical Form in 16 lower-case hex digits. The bytes are
ordered as in Avro's single-object header (little-endian), so a reader can look up the eight bytes of a header in hex.
The value is the whole schema as JSON, because the canonical form has no defaults and docs.
"""

from collections.abc import Mapping
from typing import Any

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from epochfence.log.kafka.acls_by_role import is_authorized
from epochfence.log.kafka.delivery import produce_and_wait
from epochfence.log.kafka.options import open_client
from epochfence.log.kafka.partition_count import PartitionCountResolver, build_pin_record
from epochfence.log.kafka.schemas import read_schemas
from epochfence.log.kafka.topic_metadata import fetch_topic_descriptions, require_topic_id
from epochfence.log.topics import CALL_TOPICS, DECISIONS, SCHEMAS, topic_name
from epochfence.wire.data_files import legacy_schema_names, read_schema_text, schema_names
from epochfence.wire.fingerprint import matches_schema_key, schema_key


def get_bundled_schemas() -> dict[str, str]:
    """Return key -> name for this release's schemas, including the legacy ones that it may still write."""
    return {schema_key(read_schema_text(name)): name for name in (*schema_names(), *legacy_schema_names())}


def find_missing_schemas(admin: AdminClient, reader_config: Mapping[str, Any], topic: str) -> dict[str, str]:
    """Return key -> name for the bundled schemas that `topic` lacks or stores incorrectly.

    Raises ClusterError if the topic cannot be read within RESPONSE_TIMEOUT_S.
    """
    stored = read_schemas(admin, reader_config, topic)
    return {key: name for key, name in get_bundled_schemas().items() if not matches_schema_key(key, stored.get(key))}


def write_schemas(producer_config: Mapping[str, Any], topic: str, schemas: Mapping[str, str]) -> None:
    """Write these schemas (key -> name) and wait for acknowledgement. Raises ClusterError on timeout."""
    _produce_records(producer_config, topic, {key: read_schema_text(name) for key, name in schemas.items()})


def pin_partition_count(
    admin: AdminClient, producer_config: Mapping[str, Any], reader_config: Mapping[str, Any], prefix: str
) -> None:
    """Record the log's partition count in `schemas`, so that adding partitions never reroutes keys.

    Does nothing if it is already recorded, cannot be determined, or may not be written by this client. Raises
    UsageError for a new log on a cluster without topic ids.
    """
    topic = topic_name(prefix, SCHEMAS)
    descriptions = fetch_topic_descriptions(admin, [topic_name(prefix, name) for name in CALL_TOPICS])
    decisions = descriptions[CALL_TOPICS.index(DECISIONS)]
    resolver = PartitionCountResolver(admin, reader_config, decisions)
    if resolver.checkpoint is not None:
        count = resolver.checkpoint.partition_count
    elif resolver.is_new_log:
        require_topic_id(decisions)
        count = min(len(description.partitions) for description in descriptions)
    else:
        return
    if resolver.read_pin() is None and is_authorized(admin, "WRITE", topic):
        _produce_records(producer_config, topic, dict([build_pin_record(decisions, count)]))


def _produce_records(producer_config: Mapping[str, Any], topic: str, records: Mapping[str, str]) -> None:
    producer = open_client(Producer, dict(producer_config))
    # Readers use only partition 0, even if the topic has more.
    produce_and_wait(producer, [(topic, 0, key.encode(), text.encode()) for key, text in records.items()])
