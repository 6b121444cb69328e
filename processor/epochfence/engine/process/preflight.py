"""Checks the topics, the ACLs and the brokers before a processor on Kafka starts its workers."""

from contextlib import suppress

from confluent_kafka.admin import AdminClient

from epochfence.engine.mirrored_events import sign_of_a_copy
from epochfence.errors import LogError, UsageError
from epochfence.log.interface import TopicFacts
from epochfence.log.kafka.acls_by_role import GROUP, TOPIC, Right, may, missing_rights, refuse_without
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S, ask
from epochfence.log.kafka.broker_requirements import broker_faults, broker_settings
from epochfence.log.kafka.first_connection import open_admin
from epochfence.log.kafka.options import RACK, reader_config, sender_config
from epochfence.log.kafka.reader import KafkaHistory
from epochfence.log.kafka.schema_writing import missing_schemas, pin_partition_count, write_schemas
from epochfence.log.kafka.schemas import TopicSchemaLookup
from epochfence.log.kafka.topic_facts import describe_topics, topic_facts
from epochfence.log.kafka.topic_requirements import TopicNeeds
from epochfence.log.kafka.topic_setup import TopicDifference, compare_topics, in_one_line
from epochfence.log.topics import CALL_TOPICS, SCHEMAS, topic_name
from epochfence.logger import Log
from epochfence.settings import Settings
from epochfence.wire.codec import event_decoders

log = Log()


def refuse_unfit_topics(settings: Settings, bootstrap: str) -> None:
    """Validate the cluster, write missing schemas if the ACLs allow it, and pin the partition count.

    Raises UsageError for an unusable topic, LogError for a copied log, and ClusterError if no broker responds. Other
    deviations from the expected configuration are logged.
    """
    prefix, needs = settings.topic_prefix, TopicNeeds.of(settings)
    admin, reader = open_admin(settings, bootstrap), reader_config(settings, bootstrap)
    refuse_without("processor", rights_missing_for_work(admin, settings, starting=True))
    # Ignore this error, because `compare_topics` reports all problems together.
    with suppress(UsageError):
        describe_topics(admin, [topic_name(prefix, name) for name in CALL_TOPICS])
    compared = compare_topics(admin, reader, prefix, needs=needs)
    differences = compared.differences
    decisive = [difference for difference in differences if difference.stops_processor(prefix)]
    if decisive:
        raise UsageError("the processor cannot use these topics: " + in_one_line(decisive))
    schemas = topic_name(prefix, SCHEMAS)
    others = [difference for difference in differences if not difference.is_schema]
    if others != differences and may(admin, "WRITE", schemas):
        write_schemas(sender_config(settings, bootstrap), schemas, missing_schemas(admin, reader, schemas))
        differences = others
    facts = topic_facts(admin, reader, prefix, refuse_copy=True)
    if settings.refuse_copied_events:
        refuse_copied_events(admin, settings, bootstrap, facts)
    pin_partition_count(admin, sender_config(settings, bootstrap), reader, prefix)
    for difference in differences:
        _warn(difference)
    for note in compared.notes():
        log.warning(note)
    if settings.kafka.get(RACK):
        log.warning(f"the processor reads from partition leaders, whatever {RACK} under [kafka] says")
    topics = ask("list the topics", lambda: admin.list_topics(timeout=ANSWER_TIMEOUT_S)).topics
    for fault in broker_faults(broker_settings(admin), settings, topics):
        log.warning(fault.sentence, broker=fault.broker)


def refuse_copied_events(admin: AdminClient, settings: Settings, bootstrap: str, facts: TopicFacts) -> None:
    """Raise LogError if a log without decisions holds events copied from another. Must run before any worker."""
    reader = reader_config(settings, bootstrap)
    histories = [KafkaHistory(number, admin, reader) for number in range(facts.partition_count)]
    if any(history.bounds(facts.decisions_topic).high_watermark for history in histories):
        return
    decoders = event_decoders(TopicSchemaLookup(settings, bootstrap, admin))
    for number, history in enumerate(histories):
        sign = sign_of_a_copy(history, facts, decoders)
        if sign is not None:
            raise LogError(
                f"{facts.input_topics[0]}[{number}]: {sign}, and the log has no decisions. These events look like a "
                "copy, such as MirrorMaker makes, and finished calls would run again. Restore a log with `epochfence "
                "import`. If you wrote these events for a test, set refuse_copied_events = false"
            )


def rights_missing_for_work(admin: AdminClient, settings: Settings, *, starting: bool = False) -> list[Right]:
    """Return the required ACLs that are missing. `starting` also checks the group ACL and DESCRIBE_CONFIGS."""
    kinds = (TOPIC, GROUP) if starting else (TOPIC,)
    missing = missing_rights(admin, "processor", settings.topic_prefix, kinds)
    unused = [SCHEMAS] if settings.watchdog else [SCHEMAS, "timeouts"]
    spare = [Right(TOPIC, topic_name(settings.topic_prefix, name), "WRITE") for name in unused]
    return [right for right in missing if (starting or right.operation != "DESCRIBE_CONFIGS") and right not in spare]


def _warn(difference: TopicDifference) -> None:
    log.warning(
        "a topic differs from its file in topics/",
        topic=difference.topic,
        what=difference.what,
        expected=difference.expected,
        actual=difference.actual,
    )
