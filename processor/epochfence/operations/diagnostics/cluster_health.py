"""`doctor` checks for the Kafka cluster itself: its controller, replicas, topic configuration and clocks."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, ClusterMetadata, ConfigResource, OffsetSpec, ResourceType, TopicMetadata

from epochfence.errors import EpochfenceError
from epochfence.log.kafka.acls_by_role import GROUP, TOPIC, find_missing_acls, get_required_acls, raise_for_missing_acls
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, call_kafka, fetch_offset_info, wait_for_response
from epochfence.log.kafka.broker_requirements import TRANSACTION_TOPIC
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.topic_requirements import TUNING_SETTINGS, TopicRequirements
from epochfence.log.kafka.topic_setup import TopicDifference, compare_topics
from epochfence.log.topics import CALL_TOPICS, INPUT_TOPICS, PUBLISHED_TOPICS, Role, load_topic_specs, topic_name
from epochfence.operations.diagnostics.findings import Diagnosis, DiagnosisKind, DoctorReport, Severity
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms

_INTERNAL_TOPICS = ("__consumer_offsets", TRANSACTION_TOPIC)
_DEFAULT_TRANSACTION_MIN_ISR = 2
_MIN_ISR = "min.insync.replicas"
_SAFE_REPLICATION_FACTOR = 3
_CLOCK_TOLERANCE_MS = 2_000
_MAX_TIMESTAMP: OffsetSpec = OffsetSpec.max_timestamp()  # type: ignore[no-untyped-call]


def require_acls(admin: AdminClient, role: Role, prefix: str, resource_types: Sequence[str] = (TOPIC, GROUP)) -> None:
    """Raise AccessError if an ACL is missing, except those that let an operator send events, as `resolve` does."""
    resolve_only = {acl for acl in get_required_acls("operator", prefix) if acl.operation == "WRITE"}
    missing = find_missing_acls(admin, role, prefix, resource_types)
    raise_for_missing_acls(role, [acl for acl in missing if acl not in resolve_only])


def check_cluster(admin: AdminClient, settings: Settings, bootstrap: str, report: DoctorReport) -> None:
    """Add the cluster's findings to `report`. Raises ClusterError if no broker responds."""
    description = wait_for_response("describe the cluster", admin.describe_cluster(request_timeout=RESPONSE_TIMEOUT_S))
    metadata = call_kafka(f"list the topics at {bootstrap}", lambda: admin.list_topics(timeout=RESPONSE_TIMEOUT_S))
    controller = description.controller
    report.details["brokers"] = sorted(metadata.brokers)
    report.details["controller"] = None if controller is None else controller.id
    if controller is None:
        message = "the cluster has no controller, so it cannot create topics or elect leaders: check the controllers"
        report.add([Diagnosis(Severity.CRITICAL, DiagnosisKind.CONTROLLER, "controller", message)])
    prefix = settings.topic_prefix
    config = reader_config(settings, bootstrap)
    comparison = compare_topics(
        admin, config, prefix, requirements=TopicRequirements.from_settings(settings), published=True
    )
    log_topics = [topic_name(prefix, name) for name in (*load_topic_specs(), *PUBLISHED_TOPICS)]
    for topic in (*log_topics, *_INTERNAL_TOPICS):
        if topic in metadata.topics:
            report.add(_check_replicas(metadata.topics[topic], prefix, _fetch_min_isr(admin, metadata.topics[topic])))
    report.add(_check_internal_topics(metadata))
    report.add(_diagnose_difference(diff, prefix) for diff in comparison.differences if not diff.is_schema)
    report.add(_diagnose_missing_schemas([diff for diff in comparison.differences if diff.is_schema]))
    warnings = comparison.format_warnings()
    report.add(Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "topics", warning) for warning in warnings)
    report.add(_check_clocks(admin, metadata, prefix))


def _fetch_min_isr(admin: AdminClient, topic: TopicMetadata) -> int | None:
    """Return the topic's `min.insync.replicas`. None if all replicas are in sync, or the cluster does not show it."""
    if all(len(partition.isrs) == len(partition.replicas) for partition in topic.partitions.values()):
        return None
    resource = ConfigResource(ResourceType.TOPIC, topic.topic or "")
    future = admin.describe_configs([resource], request_timeout=RESPONSE_TIMEOUT_S)[resource]
    with suppress(EpochfenceError):
        entry = wait_for_response(f"read the settings of {topic.topic}", future).get(_MIN_ISR)
        if entry is not None and str(entry.value).isdecimal():
            return int(entry.value)
    return None


def _check_replicas(topic: TopicMetadata, prefix: str, actual_min_isr: int | None = None) -> Iterator[Diagnosis]:
    """Without `actual_min_isr`, assume the minimum that the topic is defined with."""
    name = topic.topic or ""
    spec = load_topic_specs().get(name.removeprefix(prefix)) if name.startswith(prefix) else None
    default_min_isr = _DEFAULT_TRANSACTION_MIN_ISR if name == TRANSACTION_TOPIC else 1
    defined_min_isr = default_min_isr if spec is None else spec.min_insync_replicas.cluster
    assumption = "" if actual_min_isr else f", if {_MIN_ISR} has its default of {defined_min_isr}"
    consequence = (
        "its transactions cannot commit" if name == TRANSACTION_TOPIC else "no record can be written with acks=all"
    )
    for partition_id, partition in sorted(topic.partitions.items()):
        subject = f"{name}[{partition_id}]"
        out_of_sync = sorted(set(partition.replicas) - set(partition.isrs))
        brokers = ", ".join(map(str, out_of_sync)) or "that had it"
        # Kafka caps the minimum at the number of replicas.
        min_isr = min(actual_min_isr or defined_min_isr, len(partition.replicas))
        if partition.leader < 0:
            message = f"it has no leader, so it cannot be read or written: start broker {brokers}"
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.PARTITION_OFFLINE, subject, message)
        elif len(partition.isrs) < min_isr:
            message = (
                f"{len(partition.isrs)} of {len(partition.replicas)} replicas are in sync, so {consequence}"
                f"{assumption}: start broker {brokers}"
            )
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.TOO_FEW_IN_SYNC, subject, message)
        elif out_of_sync:
            message = (
                f"the replicas on broker {brokers} are not in sync: check that the broker is running and not overloaded"
            )
            yield Diagnosis(Severity.WARNING, DiagnosisKind.UNDER_REPLICATED, subject, message)


def _check_internal_topics(metadata: ClusterMetadata) -> Iterator[Diagnosis]:
    """Report a low replication factor on Kafka's internal topics, where losing a broker can stop all commits."""
    if len(metadata.brokers) < _SAFE_REPLICATION_FACTOR:
        return
    for name in _INTERNAL_TOPICS:
        topic = metadata.topics.get(name)
        partitions = topic.partitions.values() if topic else ()
        replica_count = min((len(partition.replicas) for partition in partitions), default=0)
        if 0 < replica_count < _SAFE_REPLICATION_FACTOR:
            message = (
                f"its replication factor is {replica_count} on {len(metadata.brokers)} brokers, and every commit "
                f"depends on it: raise it to {_SAFE_REPLICATION_FACTOR} with kafka-reassign-partitions"
            )
            yield Diagnosis(Severity.WARNING, DiagnosisKind.INTERNAL_TOPIC, name, message)


def _diagnose_difference(difference: TopicDifference, prefix: str) -> Diagnosis:
    non_fatal_severity = Severity.NOTE if difference.what in TUNING_SETTINGS else Severity.WARNING
    severity = Severity.CRITICAL if difference.blocks_startup(prefix) else non_fatal_severity
    message = f"{difference.what} is {difference.actual}, should be {difference.expected}: {difference.remedy}"
    return Diagnosis(severity, DiagnosisKind.TOPIC, difference.topic, message)


def _diagnose_missing_schemas(missing: Sequence[TopicDifference]) -> Iterator[Diagnosis]:
    """Report all missing schemas as one finding, because externally created topics lack all of them."""
    if missing:
        first = missing[0]
        suffix = f", as are {len(missing) - 1} more" if len(missing) > 1 else ""
        message = f"{first.what} is missing{suffix}: {first.remedy}"
        yield Diagnosis(Severity.WARNING, DiagnosisKind.TOPIC, first.topic, message)


def _check_clocks(admin: AdminClient, metadata: ClusterMetadata, prefix: str) -> Iterator[Diagnosis]:
    """Report brokers whose newest record is dated in the future. A slow clock just looks like an old record."""
    topics = [topic for name in INPUT_TOPICS if (topic := topic_name(prefix, name)) in metadata.topics]
    specs = {
        TopicPartition(topic, partition_id): _MAX_TIMESTAMP
        for topic in topics
        for partition_id, partition in metadata.topics[topic].partitions.items()
        if partition.leader >= 0
    }
    if not specs:
        return
    skew_by_broker: dict[int, int] = {}
    for tp, newest in fetch_offset_info("ask for the newest records of the inputs", admin, specs).items():
        leader = metadata.topics[tp.topic].partitions[tp.partition].leader
        skew_by_broker[leader] = max(skew_by_broker.get(leader, 0), newest.timestamp - wall_clock_ms())
    for broker, skew_ms in sorted(skew_by_broker.items()):
        if skew_ms > _CLOCK_TOLERANCE_MS:
            message = (
                f"its clock is {skew_ms / 1000:.0f} s ahead of this machine's, so a result may be decided after a "
                "timeout that came later: check NTP on both"
            )
            yield Diagnosis(Severity.WARNING, DiagnosisKind.CLOCK, f"broker {broker}", message)


def list_input_partitions(partition_count: int, prefix: str) -> list[TopicPartition]:
    return [TopicPartition(topic_name(prefix, name), n) for name in INPUT_TOPICS for n in range(partition_count)]


def list_call_partitions(partition_count: int, prefix: str) -> list[TopicPartition]:
    """Return every partition of the six topics that are keyed by call id."""
    return [TopicPartition(topic_name(prefix, name), n) for name in CALL_TOPICS for n in range(partition_count)]
