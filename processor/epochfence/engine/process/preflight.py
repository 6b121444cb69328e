"""Checks the topics, the ACLs and the brokers before a processor on Kafka starts its workers."""

from contextlib import suppress

from confluent_kafka.admin import AdminClient

from epochfence.engine.mirrored_events import find_copy_evidence
from epochfence.engine.process.retention_check import require_stated_retention
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import TopicLayout
from epochfence.log.kafka.acls_by_role import (
    GROUP,
    TOPIC,
    Acl,
    find_missing_acls,
    is_authorized,
    raise_for_missing_acls,
)
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, call_kafka
from epochfence.log.kafka.broker_requirements import fetch_broker_settings, find_broker_faults
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import RACK, reader_config, sender_config
from epochfence.log.kafka.partition_count import PartitionCountResolver
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.kafka.schema_writing import find_missing_schemas, pin_partition_count, write_schemas
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_metadata import describe_topics, fetch_topic_descriptions, fetch_topic_metadata
from epochfence.log.kafka.topic_requirements import TopicRequirements
from epochfence.log.kafka.topic_setup import TopicDifference, compare_topics, format_differences
from epochfence.log.topics import CALL_TOPICS, SCHEMAS, topic_name
from epochfence.logger import Logger
from epochfence.settings import Settings
from epochfence.wire.codec import build_event_decoders

log = Logger()


def run_preflight(settings: Settings, bootstrap: str) -> None:
    """Validate the cluster, write missing schemas if the ACLs allow it, and pin the partition count.

    Raises UsageError for an unusable topic or a missing retention, LogError for a copied log, and ClusterError if no
    broker responds. Other deviations from the expected configuration are logged.
    """
    prefix, requirements = settings.topic_prefix, TopicRequirements.from_settings(settings)
    admin, consumer_config = open_admin(settings, bootstrap), reader_config(settings, bootstrap)
    raise_for_missing_acls("processor", find_missing_processor_acls(admin, settings, starting=True))
    with suppress(UsageError):  # `compare_topics` reports all problems together
        describe_topics(admin, [topic_name(prefix, name) for name in CALL_TOPICS])
    comparison = compare_topics(admin, consumer_config, prefix, requirements=requirements)
    differences = comparison.differences
    fatal = [difference for difference in differences if difference.blocks_startup(prefix)]
    if fatal:
        raise UsageError("the processor cannot use these topics: " + format_differences(fatal))
    schemas_topic = topic_name(prefix, SCHEMAS)
    non_schema_differences = [difference for difference in differences if not difference.is_schema]
    if non_schema_differences != differences and is_authorized(admin, "WRITE", schemas_topic):
        producer_config = sender_config(settings, bootstrap)
        write_schemas(producer_config, schemas_topic, find_missing_schemas(admin, consumer_config, schemas_topic))
        differences = non_schema_differences
    topic_metadata = fetch_topic_metadata(admin, consumer_config, prefix, reject_copy=True)
    _check_retention(admin, settings, bootstrap, topic_metadata)
    if settings.refuse_copied_events:
        reject_copied_events(admin, settings, bootstrap, topic_metadata)
    pin_partition_count(admin, sender_config(settings, bootstrap), consumer_config, prefix)
    for difference in differences:
        _warn_about_difference(difference)
    for note in comparison.format_warnings():
        log.warning(note)
    if settings.kafka.get(RACK):
        log.warning(f"the processor reads from partition leaders, whatever {RACK} under [kafka] says")
    topics = call_kafka("list the topics", lambda: admin.list_topics(timeout=RESPONSE_TIMEOUT_S)).topics
    for fault in find_broker_faults(fetch_broker_settings(admin), settings, topics):
        log.warning(fault.message, broker=fault.broker)


def _check_retention(admin: AdminClient, settings: Settings, bootstrap: str, topic_metadata: TopicLayout) -> None:
    """Check one partition before a worker disturbs the group. A worker checks each one that it restores."""
    (decisions,) = fetch_topic_descriptions(admin, [topic_metadata.decisions_topic])
    checkpoint = PartitionCountResolver(admin, reader_config(settings, bootstrap), decisions).checkpoint
    if checkpoint is not None:
        require_stated_retention(settings, checkpoint.retention_ms)


def reject_copied_events(admin: AdminClient, settings: Settings, bootstrap: str, topic_metadata: TopicLayout) -> None:
    """Raise LogError if a log without decisions holds events copied from another. Must run before any worker."""
    consumer_config = reader_config(settings, bootstrap)
    histories = [KafkaHistory(partition, admin, consumer_config) for partition in range(topic_metadata.partition_count)]
    if any(history.bounds(topic_metadata.decisions_topic).high_watermark for history in histories):
        return
    decoders = build_event_decoders(TopicSchemaLookup(settings, bootstrap, admin))
    for partition, history in enumerate(histories):
        evidence = find_copy_evidence(history, topic_metadata, decoders)
        if evidence is not None:
            raise LogError(
                f"{topic_metadata.input_topics[0]}[{partition}]: {evidence}, and the log has no decisions. These "
                "events look like a copy, such as MirrorMaker makes, and finished calls would run again. Restore a log "
                "with `epochfence import`. If you wrote these events for a test, set refuse_copied_events = false"
            )


def find_missing_processor_acls(admin: AdminClient, settings: Settings, *, starting: bool = False) -> list[Acl]:
    """Return the required ACLs that are missing. `starting` also checks the group ACL and DESCRIBE_CONFIGS."""
    resource_types = (TOPIC, GROUP) if starting else (TOPIC,)
    missing = find_missing_acls(admin, "processor", settings.topic_prefix, resource_types)
    unwritten_topics = [SCHEMAS] if settings.watchdog else [SCHEMAS, "timeouts"]
    optional = [Acl(TOPIC, topic_name(settings.topic_prefix, name), "WRITE") for name in unwritten_topics]
    required = [acl for acl in missing if acl not in optional]
    return required if starting else [acl for acl in required if acl.operation != "DESCRIBE_CONFIGS"]


def _warn_about_difference(difference: TopicDifference) -> None:
    log.warning(
        "a topic differs from its file in topics/",
        topic=difference.topic,
        what=difference.what,
        expected=difference.expected,
        actual=difference.actual,
    )
