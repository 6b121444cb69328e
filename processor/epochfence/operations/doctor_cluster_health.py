"""`doctor` checks for the Kafka cluster itself: its controller, replicas, topic configuration and clocks."""

from collections.abc import Iterator, Sequence

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient, ClusterMetadata, OffsetSpec, PartitionMetadata, TopicMetadata

from epochfence.log.kafka.acls_by_role import GROUP, TOPIC, find_missing_acls, get_required_acls, raise_for_missing_acls
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, call_kafka, fetch_offset_info, wait_for_response
from epochfence.log.kafka.options import reader_config
from epochfence.log.kafka.topic_requirements import TUNING_SETTINGS, TopicRequirements
from epochfence.log.kafka.topic_setup import TopicDifference, compare_topics
from epochfence.log.topics import CALL_TOPICS, INPUT_TOPICS, Role, load_topic_specs, topic_name
from epochfence.operations.doctor_findings import Diagnosis, DiagnosisKind, Examination, Severity
from epochfence.settings import Settings
from epochfence.system.clock import wall_clock_ms

_INTERNAL = ("__consumer_offsets", "__transaction_state")
_SAFE_COPIES = 3
_CLOCK_TOLERANCE_MS = 2_000
_NEWEST: OffsetSpec = OffsetSpec.max_timestamp()  # type: ignore[no-untyped-call]


def refuse_missing_rights(admin: AdminClient, role: Role, prefix: str, kinds: Sequence[str] = (TOPIC, GROUP)) -> None:
    """Raise AccessError if an ACL needed by `doctor` or `repair` is missing.

    The operator's WRITE ACLs are skipped, because only `resolve` needs them.
    """
    for_resolve = {right for right in get_required_acls("operator", prefix) if right.operation == "WRITE"}
    raise_for_missing_acls(
        role, [right for right in find_missing_acls(admin, role, prefix, kinds) if right not in for_resolve]
    )


def examine_cluster(admin: AdminClient, settings: Settings, bootstrap: str, examination: Examination) -> None:
    """Add the cluster's findings to `report`. Raises ClusterError if no broker responds."""
    described = wait_for_response("describe the cluster", admin.describe_cluster(request_timeout=RESPONSE_TIMEOUT_S))
    metadata = call_kafka(f"list the topics at {bootstrap}", lambda: admin.list_topics(timeout=RESPONSE_TIMEOUT_S))
    controller = described.controller
    examination.facts["brokers"] = sorted(metadata.brokers)
    examination.facts["controller"] = None if controller is None else controller.id
    if controller is None:
        sentence = "the cluster has no controller, so no topic and no leader can change: check the controllers"
        examination.add([Diagnosis(Severity.CRITICAL, DiagnosisKind.CONTROLLER, "controller", sentence)])
    ours = [topic_name(settings.topic_prefix, name) for name in load_topic_specs()]
    for topic in (*ours, *_INTERNAL):
        if topic in metadata.topics:
            examination.add(_copies(metadata.topics[topic], settings.topic_prefix))
    examination.add(_internal_topics(metadata))
    prefix = settings.topic_prefix
    compared = compare_topics(
        admin, reader_config(settings, bootstrap), prefix, requirements=TopicRequirements.from_settings(settings)
    )
    examination.add(_difference(difference, prefix) for difference in compared.differences if not difference.is_schema)
    examination.add(_missing_schemas([difference for difference in compared.differences if difference.is_schema]))
    examination.add(
        Diagnosis(Severity.NOTE, DiagnosisKind.NOT_EXAMINED, "topics", note) for note in compared.format_warnings()
    )
    examination.add(_clocks(admin, metadata, settings.topic_prefix))


def _copies(topic: TopicMetadata, prefix: str) -> Iterator[Diagnosis]:
    """Report partitions that are leaderless or under-replicated."""
    name = topic.topic or ""
    spec = None
    if name.startswith(prefix):
        spec = load_topic_specs().get(name.removeprefix(prefix))
    for number, partition in sorted(topic.partitions.items()):
        about = f"{name}[{number}]"
        away = sorted(set(partition.replicas) - set(partition.isrs))
        if partition.leader < 0:
            sentence = f"it has no leader, so it cannot be read or written: start broker {_named(away)}"
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.PARTITION_OFFLINE, about, sentence)
        elif spec is not None and len(partition.isrs) < _least(spec.min_insync_replicas.cluster, partition):
            sentence = (
                f"{len(partition.isrs)} of {len(partition.replicas)} copies are in sync, so no record can be written "
                f"with acks=all: start broker {_named(away)}"
            )
            yield Diagnosis(Severity.CRITICAL, DiagnosisKind.TOO_FEW_IN_SYNC, about, sentence)
        elif away:
            sentence = f"the copies on broker {_named(away)} are not in sync: check that it runs and is not too slow"
            yield Diagnosis(Severity.WARNING, DiagnosisKind.UNDER_REPLICATED, about, sentence)


def _least(of_a_cluster: int, partition: PartitionMetadata) -> int:
    if len(partition.replicas) > 1:
        return of_a_cluster
    return 1


def _named(brokers: list[int]) -> str:
    return ", ".join(map(str, brokers)) or "that had it"


def _internal_topics(metadata: ClusterMetadata) -> Iterator[Diagnosis]:
    """Report a low replication factor on Kafka's internal topics, where losing a broker can stop all commits."""
    if len(metadata.brokers) < _SAFE_COPIES:
        return
    for name in _INTERNAL:
        topic = metadata.topics.get(name)
        copies = 0
        if topic:
            copies = min((len(p.replicas) for p in topic.partitions.values()), default=0)
        if 0 < copies < _SAFE_COPIES:
            sentence = (
                f"it has {copies} copies on {len(metadata.brokers)} brokers, and every commit needs it: give it "
                f"{_SAFE_COPIES} with Kafka's kafka-reassign-partitions"
            )
            yield Diagnosis(Severity.WARNING, DiagnosisKind.INTERNAL_TOPIC, name, sentence)


def _difference(difference: TopicDifference, prefix: str) -> Diagnosis:
    harmless = Severity.NOTE if difference.what in TUNING_SETTINGS else Severity.WARNING
    severity = Severity.CRITICAL if difference.blocks_startup(prefix) else harmless
    sentence = f"{difference.what} is {difference.actual}, should be {difference.expected}: {difference.remedy}"
    return Diagnosis(severity, DiagnosisKind.TOPIC, difference.topic, sentence)


def _missing_schemas(missing: Sequence[TopicDifference]) -> Iterator[Diagnosis]:
    """Report all missing schemas as one finding, because externally created topics lack all of them."""
    if missing:
        first = missing[0]
        more = ""
        if len(missing) > 1:
            more = f", as are {len(missing) - 1} more"
        yield Diagnosis(
            Severity.WARNING, DiagnosisKind.TOPIC, first.topic, f"{first.what} is missing{more}: {first.remedy}"
        )


def _clocks(admin: AdminClient, metadata: ClusterMetadata, prefix: str) -> Iterator[Diagnosis]:
    """Report brokers whose newest record has a timestamp in the future.

    A slow clock cannot be detected this way, because the record may simply be old.
    """
    topics = [
        name for name in (topic_name(prefix, short_name) for short_name in INPUT_TOPICS) if name in metadata.topics
    ]
    asked = {
        TopicPartition(topic, number): _NEWEST
        for topic in topics
        for number, partition in metadata.topics[topic].partitions.items()
        if partition.leader >= 0
    }
    if not asked:
        return
    ahead_ms: dict[int, int] = {}
    for place, newest in fetch_offset_info("ask for the newest records of the inputs", admin, asked).items():
        leader = metadata.topics[place.topic].partitions[place.partition].leader
        ahead_ms[leader] = max(ahead_ms.get(leader, 0), newest.timestamp - wall_clock_ms())
    for broker, by_ms in sorted(ahead_ms.items()):
        if by_ms > _CLOCK_TOLERANCE_MS:
            sentence = (
                f"its clock is {by_ms / 1000:.0f} s ahead of this machine's, so a result may be decided after a "
                "timeout that came later: check NTP on both"
            )
            yield Diagnosis(Severity.WARNING, DiagnosisKind.CLOCK, f"broker {broker}", sentence)


def input_places(partition_count: int, prefix: str) -> list[TopicPartition]:
    return [TopicPartition(topic_name(prefix, name), n) for name in INPUT_TOPICS for n in range(partition_count)]


def call_places(partition_count: int, prefix: str) -> list[TopicPartition]:
    """Return every partition of the six topics that are keyed by call id."""
    return [TopicPartition(topic_name(prefix, name), n) for name in CALL_TOPICS for n in range(partition_count)]
