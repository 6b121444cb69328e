"""Derive the Kafka ACLs that each role needs, and check which of them a client is missing.

The readers and writers of the log's topics come from topics/*.yaml; all other ACLs are defined here. In Kafka, READ and
WRITE each imply DESCRIBE.
"""

from collections.abc import Iterator, Mapping, Sequence, Set
from concurrent.futures import Future
from typing import Any, NamedTuple, get_args

from confluent_kafka import KafkaException, TopicCollection
from confluent_kafka.admin import AdminClient

from epochfence.errors import AccessError
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S
from epochfence.log.kafka.errors import UNAUTHORIZED_CODES
from epochfence.log.kafka.group_requests import describe_group
from epochfence.log.topics import (
    DECISIONS,
    INPUT_TOPICS,
    OUTCOMES,
    PUBLISHED_DECISIONS,
    PUBLISHED_TOPICS,
    Role,
    load_topic_specs,
    publisher_id,
    topic_name,
)

TOPIC = "topic"
GROUP = "group"
TRANSACTIONAL_ID = "transactional id"

ROLES: Mapping[Role, str] = {
    "admin": "`topics apply`, `topics check`",
    "processor": "`run`, its watchdog included",
    "agent": "a `Fence`, `epochfence mcp`, `undo`",
    "planner": "a `Planner`, or `send` with a planner's events. It writes `results` for the tools that it runs itself",
    "gateway": "a `ToolGateway`",
    "compensator": "a `Compensator`",
    "reader": "`decisions`, `Decisions`, a `SealedConsumer`",
    "consumer": "any consumer of `outcomes`",
    "decision-consumer": "any consumer of `published-decisions`",
    "auditor": "`audit`, `watch`, `console`",
    "operator": "`doctor`, `table`, `resolve`, `repair`",
    "repair": "`repair --apply`, and all that an operator does",
    "publisher": "`publish`",
    "archiver": "`archive --apply`",
    "backup": "`backup`",
}
"""The commands and classes that run under each role."""
assert tuple(ROLES) == get_args(Role)

_CONSUMED_TOPICS = {"consumer": OUTCOMES, "decision-consumer": PUBLISHED_DECISIONS}
"""These are separate roles because only published decisions can contain tool arguments."""


class Acl(NamedTuple):
    """Permission for an operation on a resource or, if `prefixed`, on all whose names start with `name`."""

    resource_type: str
    name: str
    operation: str
    prefixed: bool = False

    def __str__(self) -> str:
        return f"{self.operation} on the {self.resource_type} {self.name}{'*' if self.prefixed else ''}"


def get_required_acls(role: Role, prefix: str) -> list[Acl]:
    # Consumers often belong to another team, which must neither read the log nor move a reader's offsets.
    if role in _CONSUMED_TOPICS:
        topic = topic_name(prefix, _CONSUMED_TOPICS[role])
        return [Acl(TOPIC, topic, "READ"), Acl(GROUP, f"{topic}.", "READ", prefixed=True)]
    roles: set[str] = {role}
    if role == "repair":
        roles.add("operator")
    elif role in ("archiver", "backup"):
        roles.add("auditor")
    return [*_iter_log_topic_acls(roles, prefix), *_iter_other_acls(roles, prefix)]


def _iter_log_topic_acls(roles: Set[str], prefix: str) -> Iterator[Acl]:
    for name, spec in load_topic_specs().items():
        operations = ["READ"] if roles & set(spec.readers) else []
        if roles & set(spec.writers):
            operations += ["WRITE"]
        # Every client describes all topics when it connects.
        operations = operations or ["DESCRIBE"]
        # Grant DESCRIBE explicitly, so that an operator can revoke WRITE on `results` when gateways run all tools.
        if (roles, name) == ({"planner"}, "results"):
            operations += ["DESCRIBE"]
        if roles & set(spec.describers):
            operations += ["DESCRIBE_CONFIGS"]
        if "admin" in roles:
            operations += ["CREATE", "ALTER_CONFIGS"]
        if "archiver" in roles and name in (*INPUT_TOPICS, DECISIONS):
            operations += ["DELETE"]
        yield from (Acl(TOPIC, topic_name(prefix, name), operation) for operation in operations)


def _iter_other_acls(roles: Set[str], prefix: str) -> Iterator[Acl]:
    if "publisher" in roles:
        for name in PUBLISHED_TOPICS:
            for operation in ("READ", "WRITE", "CREATE", "DESCRIBE_CONFIGS"):
                yield Acl(TOPIC, topic_name(prefix, name), operation)
        yield Acl(GROUP, publisher_id(prefix, ""), "READ", prefixed=True)
        yield Acl(TRANSACTIONAL_ID, publisher_id(prefix, OUTCOMES), "WRITE", prefixed=True)
    yield from _iter_optional_acls(roles, prefix)
    if "reader" in roles:  # views that share their partitions: Decisions(shared=True)
        yield Acl(GROUP, f"{prefix}view.", "READ", prefixed=True)
    if "archiver" in roles:
        yield Acl(GROUP, f"{prefix}processor", "DESCRIBE")
    writes_decisions = bool(roles & {"processor", "repair"})
    if writes_decisions or "operator" in roles:
        yield Acl(GROUP, f"{prefix}processor", "READ" if writes_decisions else "DESCRIBE")
        # Each processor's transactional id is the topic prefix plus an arbitrary slot name.
        yield Acl(TRANSACTIONAL_ID, prefix or "*", "WRITE" if writes_decisions else "DESCRIBE", prefixed=bool(prefix))


def _iter_optional_acls(roles: Set[str], prefix: str) -> Iterator[Acl]:
    """Without these, `doctor` and `topics check` leave out the published topics and the shards, and say so."""
    operations = ["DESCRIBE", "DESCRIBE_CONFIGS"] if roles & {"admin", "operator", "repair"} else []
    if "admin" in roles:
        operations += ["ALTER_CONFIGS"]
    for name in PUBLISHED_TOPICS:
        yield from (Acl(TOPIC, topic_name(prefix, name), operation) for operation in operations)
    if "operator" in roles:
        yield Acl(GROUP, publisher_id(prefix, OUTCOMES), "DESCRIBE", prefixed=True)


def is_authorized(admin: AdminClient, operation: str, topic: str) -> bool:
    """Return False only if the cluster reports that this client may not perform the operation on the topic."""
    return not _is_denied(_fetch_authorized_operations(admin, TOPIC, [topic])[topic], Acl(TOPIC, topic, operation))


def find_missing_acls(admin: AdminClient, role: Role, prefix: str, kinds: Sequence[str] = (TOPIC, GROUP)) -> list[Acl]:
    """Return the role's topic and group ACLs that the cluster denies this client.

    Transactional ids and groups that do not exist yet cannot be checked, and are assumed to be allowed. Avoid polling
    groups: librdkafka may abort the process if the connection drops mid-request (confluentinc/librdkafka#4605).
    """
    required = [acl for acl in get_required_acls(role, prefix) if acl.resource_type in kinds and not acl.prefixed]
    optional = set(_iter_optional_acls({role}, prefix))
    required = [acl for acl in required if acl not in optional]
    names = {kind: list(dict.fromkeys(acl.name for acl in required if acl.resource_type == kind)) for kind in kinds}
    allowed = {kind: _fetch_authorized_operations(admin, kind, names[kind]) for kind in names}
    return [acl for acl in required if _is_denied(allowed[acl.resource_type][acl.name], acl)]


def _is_denied(allowed: frozenset[str] | None, acl: Acl) -> bool:
    return allowed is not None and acl.operation not in allowed


def format_missing_acls(role: Role, missing: Sequence[Acl]) -> str:
    if not missing:
        return ""
    return f"missing ACL for the {role} role: {', '.join(map(str, missing))}"


def raise_for_missing_acls(role: Role, missing: Sequence[Acl]) -> None:
    if missing:
        problem = format_missing_acls(role, missing)
        raise AccessError(f"{problem}. `epochfence topics acls --role {role}` prints what it needs")


def _fetch_authorized_operations(admin: AdminClient, kind: str, names: list[str]) -> dict[str, frozenset[str] | None]:
    """Return the allowed operations per resource, or None where they are unknown or the resource does not exist."""
    futures: dict[str, Future[Any]]
    if kind == TOPIC:
        topics = TopicCollection(names)
        futures = admin.describe_topics(topics, include_authorized_operations=True, request_timeout=RESPONSE_TIMEOUT_S)
    else:
        futures = {name: describe_group(admin, name, include_authorized_operations=True) for name in names}
    return {name: _wait_for_operations(future) for name, future in futures.items()}


def _wait_for_operations(future: "Future[Any]") -> frozenset[str] | None:
    try:
        operations = future.result(RESPONSE_TIMEOUT_S + 1).authorized_operations
    except KafkaException as error:
        return frozenset() if error.args[0].code() in UNAUTHORIZED_CODES else None
    except TimeoutError:
        return None
    return frozenset(operation.name for operation in operations) if operations else None
