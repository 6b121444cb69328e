"""Create and check the log's topics against topics/*.yaml (`epochfence topics apply` and `topics check`).

An existing topic's partitions and replication are never changed, and its config only on request. The *pinned* count is
the number of partitions that the log was created with; it routes keys even if a topic is expanded later.
"""

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from confluent_kafka import KafkaError, TopicCollection
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    NewTopic,
    ResourceType,
    TopicDescription,
)

from epochfence.errors import UsageError
from epochfence.log.kafka.acls_by_role import may
from epochfence.log.kafka.admin_requests import (
    ANSWER_TIMEOUT_S,
    failed_with,
    missing_right,
    no_answer,
    to_describe,
    wait,
)
from epochfence.log.kafka.partition_count import PinnedCount
from epochfence.log.kafka.propagation import wait_for_every_broker
from epochfence.log.kafka.schema_writing import missing_schemas, pin_partition_count, write_schemas
from epochfence.log.kafka.topic_requirements import MESSAGE_LIMIT, TopicNeeds, stops_processor
from epochfence.log.topics import (
    CALL_TOPICS,
    DECISIONS,
    EPOCH_TABLE,
    INPUT_TOPICS,
    SCHEMAS,
    TopicSpec,
    load_topic_specs,
    outcomes_spec,
    topic_name,
)

__all__ = [
    "CALL_TOPICS",
    "DECISIONS",
    "EPOCH_TABLE",
    "INPUT_TOPICS",
    "SCHEMAS",
    "TopicComparison",
    "TopicDifference",
    "TopicSpec",
    "apply_topics",
    "check_topics",
    "compare_topics",
    "load_topic_specs",
    "topic_name",
]

_FIX = "`epochfence topics apply --fix-config` sets it"
_CREATE = "`epochfence topics apply` creates it; for the cluster's owner, run `epochfence topics print`"
_USUAL = TopicNeeds()
_NOT_SHOWN = (KafkaError._UNSUPPORTED_FEATURE, KafkaError.UNSUPPORTED_VERSION)
"""Some Kafka-compatible services do not support describing topic configs."""


@dataclass(frozen=True)
class TopicDifference:
    """A difference between a topic and topics/*.yaml or the caller's arguments. `topic` has the prefix."""

    topic: str
    what: str
    """`topic`, `partitions`, `replication`, `schema <name>`, or the name of a Kafka setting."""
    expected: str
    actual: str
    remedy: str
    """The command or the step that corrects it."""

    def __str__(self) -> str:
        return f"{self.topic}: {self.what} is {self.actual}, should be {self.expected}: {self.remedy}"

    @property
    def is_schema(self) -> bool:
        return self.what.startswith("schema ")

    def stops_processor(self, prefix: str) -> bool:
        return stops_processor(self.topic.removeprefix(prefix), self.what)


def in_one_line(differences: Iterable[TopicDifference]) -> str:
    """Format the differences as one line, grouping topics that differ in the same way."""
    topics: dict[TopicDifference, list[str]] = {}
    for difference in differences:
        topics.setdefault(replace(difference, topic=""), []).append(difference.topic)
    return ". ".join(str(replace(same, topic=", ".join(names))) for same, names in topics.items())


@dataclass
class TopicComparison:
    differences: list[TopicDifference] = field(default_factory=list)
    not_known: dict[str, list[str]] = field(default_factory=dict)
    """Setting -> the topics for which the cluster does not report it."""
    good: dict[str, dict[str, str]] = field(default_factory=dict)
    """Topic -> its acceptable settings, as reported by one broker."""
    pinned_count: int | None = None
    grown: dict[str, int] = field(default_factory=dict)
    """Topic -> partition count, where above the pinned count. Only a warning, since it cannot be reversed."""

    def notes(self) -> list[str]:
        notes = [
            f"{setting} is not known: the cluster does not show it for {', '.join(topics)}"
            for setting, topics in self.not_known.items()
        ]
        if self.grown:
            listed = ", ".join(f"{topic} has {count}" for topic, count in self.grown.items())
            notes.append(
                f"the log is pinned to {self.pinned_count} partitions, and {listed}. The extra partitions are not "
                f"used. A producer that is not epochfence's must send to murmur2(key) % {self.pinned_count}"
            )
        return notes


@dataclass(frozen=True)
class _ClusterTopics:
    """The cluster's broker ids, and the log's existing topics by unprefixed name."""

    brokers: list[int]
    topics: Mapping[str, TopicDescription]

    def partitions(self, name: str) -> int:
        return len(self.topics[name].partitions)

    def replication(self, name: str) -> int:
        return min(len(partition.replicas) for partition in self.topics[name].partitions)

    def default_replication(self, spec: TopicSpec) -> int:
        if len(self.brokers) >= spec.replication.cluster:
            return spec.replication.cluster
        return spec.replication.laptop


def apply_topics(
    admin: AdminClient,
    producer_config: Mapping[str, Any],
    prefix: str,
    *,
    reader_config: Mapping[str, Any],
    partitions: int | None = None,
    replication: int | None = None,
    fix_config: bool = False,
    needs: TopicNeeds = _USUAL,
) -> list[str]:
    """Create missing topics and schemas, and return a message for each action taken. Idempotent.

    `partitions` applies to the six topics keyed by call id, and defaults to the pinned count or, for a new log, the
    spec's. `replication` defaults to the spec's value for the cluster's size. `fix_config` also corrects the settings
    that `check_topics` reports.

    Raises UsageError if `partitions` conflicts with the pinned count, and ClusterError if the cluster does not respond.
    """
    refuse_two_copies(replication)
    where = str(reader_config["bootstrap.servers"])
    cluster = _describe(admin, prefix, where)
    if cluster.topics:  # another process may have just created them, and their leaders may not know yet
        wait_for_every_broker(admin, cluster.brokers, {topic_name(prefix, name): {} for name in cluster.topics})
    count = _count_for_new(_pinned_count(admin, reader_config, cluster), partitions)
    done = []
    for name, spec in load_topic_specs().items():
        if name not in cluster.topics:
            copies = replication or cluster.default_replication(spec)
            number = count if name in CALL_TOPICS else spec.partitions
            if create_topic(admin, topic_name(prefix, name), spec, number, copies, needs):
                done.append(f"created {topic_name(prefix, name)}: partitions {number}, replication {copies}")
    wait_for_every_broker(admin, cluster.brokers, {topic_name(prefix, name): {} for name in load_topic_specs()})
    _wait_for_leaders(admin, prefix, where)
    if fix_config:
        cluster = _describe(admin, prefix, where)
        done += _fix_config(admin, cluster.brokers, _compare_settings(admin, prefix, cluster, needs))
    schemas = topic_name(prefix, SCHEMAS)
    missing = missing_schemas(admin, reader_config, schemas)
    if missing:
        if not may(admin, "WRITE", schemas):
            raise missing_right(f"write to {schemas}", f"WRITE on the topic {schemas}")
        write_schemas(producer_config, schemas, missing)
    pin_partition_count(admin, producer_config, reader_config, prefix)
    return done + [f"wrote schema {name} to {schemas} as {key}" for key, name in missing.items()]


def provide_outcomes(admin: AdminClient, prefix: str, where: str, needs: TopicNeeds) -> str:
    return provide_topic(admin, outcomes_spec(), prefix, where, needs)


def provide_topic(admin: AdminClient, spec: TopicSpec, prefix: str, where: str, needs: TopicNeeds) -> str:
    """Create an optional topic if it is missing, with as many partitions as `decisions`. Return its full name."""
    cluster = _describe(admin, prefix, where)
    topic = topic_name(prefix, spec.name)
    described = admin.describe_topics(TopicCollection([topic]), request_timeout=ANSWER_TIMEOUT_S)[topic]
    if failed_with(described, KafkaError.UNKNOWN_TOPIC_OR_PART):
        create_topic(admin, topic, spec, cluster.partitions(DECISIONS), cluster.default_replication(spec), needs)
        wait_for_every_broker(admin, cluster.brokers, {topic: {}})
    return topic


def try_missing_topics(admin: AdminClient, prefix: str, where: str, needs: TopicNeeds) -> None:
    """Dry-run the creation of missing topics, raising the errors that `apply_topics` would."""
    cluster = _describe(admin, prefix, where)
    for name, spec in load_topic_specs().items():
        if name not in cluster.topics:
            copies = cluster.default_replication(spec)
            create_topic(admin, topic_name(prefix, name), spec, spec.partitions, copies, needs, only_try=True)


def check_topics(
    admin: AdminClient,
    reader_config: Mapping[str, Any],
    prefix: str,
    *,
    partitions: int | None = None,
    replication: int | None = None,
    needs: TopicNeeds = _USUAL,
) -> list[TopicDifference]:
    """Like `compare_topics`, but return only the differences."""
    compared = compare_topics(admin, reader_config, prefix, partitions=partitions, replication=replication, needs=needs)
    return compared.differences


def compare_topics(
    admin: AdminClient,
    reader_config: Mapping[str, Any],
    prefix: str,
    *,
    partitions: int | None = None,
    replication: int | None = None,
    needs: TopicNeeds = _USUAL,
) -> TopicComparison:
    """Compare the cluster with topics/*.yaml, tolerating any value that `requirements` accepts.

    Raises ClusterError if the cluster does not respond.
    """
    refuse_two_copies(replication)
    where = str(reader_config["bootstrap.servers"])
    cluster = _describe(admin, prefix, where)
    differences = [
        TopicDifference(topic_name(prefix, name), "topic", "there", "missing", _CREATE)
        for name in load_topic_specs()
        if name not in cluster.topics
    ]
    pinned = _pinned_count(admin, reader_config, cluster)
    differences += _partition_differences(cluster, prefix, pinned, partitions)
    differences += _replication_differences(cluster, prefix, replication)
    settings = _compare_settings(admin, prefix, cluster, needs)
    differences += settings.differences
    if SCHEMAS in cluster.topics:
        differences += [
            TopicDifference(
                topic_name(prefix, SCHEMAS),
                f"schema {name}",
                f"there as {key}",
                "missing",
                "`epochfence run` or `epochfence topics apply` writes it",
            )
            for key, name in missing_schemas(admin, reader_config, topic_name(prefix, SCHEMAS)).items()
        ]
    counts = {topic_name(prefix, name): cluster.partitions(name) for name in CALL_TOPICS if name in cluster.topics}
    grown = {topic: count for topic, count in counts.items() if pinned is not None and count > pinned}
    return replace(settings, differences=differences, pinned_count=pinned, grown=grown)


def refuse_two_copies(replication: int | None) -> None:
    if replication == 2:
        raise UsageError("replication 2 can be safe or available, not both: use 1 on a laptop, otherwise 3 or more")


def _describe(admin: AdminClient, prefix: str, where: str) -> _ClusterTopics:
    # Ask for each name, because a list of all topics leaves out those that this client may not see.
    names = {topic_name(prefix, name): name for name in load_topic_specs()}
    described = admin.describe_cluster(request_timeout=ANSWER_TIMEOUT_S)
    topics = admin.describe_topics(TopicCollection(list(names)), request_timeout=ANSWER_TIMEOUT_S)
    return _ClusterTopics(
        brokers=[node.id for node in wait(f"reach the cluster at {where}", described).nodes],
        topics={
            names[full]: wait(f"describe {full}", topic, to_describe(full))
            for full, topic in topics.items()
            if not failed_with(topic, KafkaError.UNKNOWN_TOPIC_OR_PART)
        },
    )


def _pinned_count(admin: AdminClient, reader_config: Mapping[str, Any], cluster: _ClusterTopics) -> int | None:
    """Return the log's partition count, or None if it has no topics yet."""
    counts = [cluster.partitions(name) for name in CALL_TOPICS if name in cluster.topics]
    decisions = cluster.topics.get(DECISIONS)
    # If the log is incomplete or a leader is down, estimate the count from the smallest topic. Checks must work in
    # those states too, and no event is routed with this value.
    if decisions is None or SCHEMAS not in cluster.topics:
        return min(counts, default=None)
    if any(partition.leader is None for partition in decisions.partitions):
        return min(counts, default=None)
    return PinnedCount(admin, reader_config, decisions).count(counts)


def _count_for_new(pinned: int | None, wanted: int | None) -> int:
    if None not in (pinned, wanted) and wanted != pinned:
        raise UsageError(
            f"the partition count cannot become {wanted}, because it must never change: the log has {pinned}. "
            "Leave the number out, or use another prefix"
        )
    return wanted or pinned or load_topic_specs()[DECISIONS].partitions


def create_topic(
    admin: AdminClient,
    full_name: str,
    spec: TopicSpec,
    partitions: int,
    replication: int,
    needs: TopicNeeds,
    *,
    only_try: bool = False,
) -> bool:
    """Create the topic, or return False if it already exists.

    If the cluster rejects the spec's config, retry with the smallest sufficient max.message.bytes.
    """
    for is_frugal in (False, True):
        config = needs.to_set(spec, replication, is_frugal=is_frugal)
        new = NewTopic(full_name, num_partitions=partitions, replication_factor=replication, config=config)
        requested = admin.create_topics(
            [new], operation_timeout=ANSWER_TIMEOUT_S, request_timeout=ANSWER_TIMEOUT_S, validate_only=only_try
        )
        made = requested[full_name]
        is_refused = failed_with(made, KafkaError.POLICY_VIOLATION) or failed_with(made, KafkaError.INVALID_CONFIG)
        if not is_refused:
            break
    if failed_with(made, KafkaError.TOPIC_ALREADY_EXISTS):
        return False
    try:
        wait(f"create {full_name}", made, f"CREATE on the topic {full_name}")
    except UsageError as error:
        if not is_refused:
            raise
        raise UsageError(
            f"{str(error).rstrip('.')}. If the cluster refuses a setting, name it in skip_topic_settings. This topic "
            f"sets {', '.join(config)}"
        ) from None
    return True


def _wait_for_leaders(admin: AdminClient, prefix: str, where: str) -> None:
    """Wait until each partition of the new topics has a leader. Before that they cannot be written."""
    deadline = time.monotonic() + ANSWER_TIMEOUT_S
    while True:
        topics = _describe(admin, prefix, where).topics
        ready = all(
            name in topics and all(partition.leader is not None for partition in topics[name].partitions)
            for name in load_topic_specs()
        )
        if ready:
            return
        if time.monotonic() > deadline:
            raise no_answer("use the topics", "not every partition has a leader")
        time.sleep(0.05)


def _partition_differences(
    cluster: _ClusterTopics, prefix: str, pinned: int | None, wanted: int | None
) -> list[TopicDifference]:
    """Report topics whose usable partition count differs from `requested`, or by default from the pinned count."""
    if pinned is None:
        return []
    expected = wanted or pinned
    if expected == pinned:
        remedy = "add the missing partitions"
    else:
        remedy = "a partition count never changes; use another prefix"
    usable = {name: min(cluster.partitions(name), pinned) for name in CALL_TOPICS if name in cluster.topics}
    return [
        TopicDifference(topic_name(prefix, name), "partitions", str(expected), str(count), remedy)
        for name, count in usable.items()
        if count != expected
    ]


def _replication_differences(cluster: _ClusterTopics, prefix: str, wanted: int | None) -> list[TopicDifference]:
    """Report replication factors that differ from `requested` or, without it, are below the default or exactly 2."""
    differences = []
    for name in cluster.topics:
        least = wanted or cluster.default_replication(load_topic_specs()[name])
        copies = cluster.replication(name)
        if copies == wanted or (wanted is None and copies >= least and copies != 2):
            continue
        expected = str(wanted) if wanted else f"{max(least, 3) if copies == 2 else least} or more"
        differences.append(
            TopicDifference(
                topic_name(prefix, name),
                "replication",
                expected,
                str(copies),
                "Kafka's kafka-reassign-partitions changes it",
            )
        )
    return differences


def _compare_settings(admin: AdminClient, prefix: str, cluster: _ClusterTopics, needs: TopicNeeds) -> TopicComparison:
    """Classify each topic setting as accepted, different or hidden."""
    compared = TopicComparison()
    names = {topic_name(prefix, name): name for name in cluster.topics}
    resources = [ConfigResource(ResourceType.TOPIC, full_name) for full_name in names]
    described = admin.describe_configs(resources, request_timeout=ANSWER_TIMEOUT_S) if resources else {}
    for resource, future in described.items():
        topic = resource.name
        shown = {}
        if not any(failed_with(future, code) for code in _NOT_SHOWN):
            shown = wait(f"read the settings of {topic}", future, f"DESCRIBE_CONFIGS on the topic {topic}")
        spec = load_topic_specs()[names[topic]]
        copies = cluster.replication(names[topic])
        for setting, expected in spec.topic_config(copies).items():
            value = None
            if setting in shown:
                value = shown[setting].value
            if value is None:
                if setting not in needs.skipped:
                    compared.not_known.setdefault(setting, []).append(topic)
            elif needs.is_enough(spec, copies, setting, str(value)):
                compared.good.setdefault(topic, {})[setting] = str(value)
            else:
                remedy = "ask the cluster's owner to set it" if setting in needs.skipped else _FIX
                if setting == MESSAGE_LIMIT:
                    expected = str(needs.message_limit(spec.name))
                    remedy = f"{remedy}; or lower max_body_bytes"
                compared.differences.append(TopicDifference(topic, setting, expected, str(value), remedy))
    return compared


def _fix_config(admin: AdminClient, brokers: list[int], compared: TopicComparison) -> list[str]:
    """Correct the fixable settings, wait until every broker has them, and return a message per change."""
    done = []
    # Wait for the accepted settings too: another process may have just fixed one, and it may still be propagating.
    wanted = {topic: dict(settings) for topic, settings in compared.good.items()}
    for difference in compared.differences:
        if not difference.remedy.startswith(_FIX):
            continue
        entry = ConfigEntry(difference.what, difference.expected, incremental_operation=AlterConfigOpType.SET)
        resource = ConfigResource(ResourceType.TOPIC, difference.topic, incremental_configs=[entry])
        altered = admin.incremental_alter_configs([resource], request_timeout=ANSWER_TIMEOUT_S)[resource]
        needs = f"ALTER_CONFIGS on the topic {difference.topic}"
        wait(f"set {difference.what} of {difference.topic}", altered, needs)
        done.append(f"set {difference.what} of {difference.topic}: {difference.expected}, was {difference.actual}")
        wanted.setdefault(difference.topic, {})[difference.what] = difference.expected
    if wanted:
        wait_for_every_broker(admin, brokers, wanted)
    return done
