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
from epochfence.log.kafka.admin_requests import ANSWER_TIMEOUT_S
from epochfence.log.kafka.errors import NOT_ALLOWED
from epochfence.log.kafka.group_requests import request_description
from epochfence.log.topics import (
    DECISIONS,
    INPUT_TOPICS,
    OUTCOMES,
    PUBLISHED_DECISIONS,
    Role,
    load_topic_specs,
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
}
"""The commands and classes that run under each role."""
assert tuple(ROLES) == get_args(Role)

_CONSUMED_TOPICS = {"consumer": OUTCOMES, "decision-consumer": PUBLISHED_DECISIONS}
"""These are separate roles because only published decisions can contain tool arguments."""


class Right(NamedTuple):
    """Permission for an operation on a resource or, if `prefixed`, on all whose names start with `name`."""

    kind: str
    name: str
    operation: str
    prefixed: bool = False

    def __str__(self) -> str:
        return f"{self.operation} on the {self.kind} {self.name}{'*' if self.prefixed else ''}"


def rights_of(role: Role, prefix: str) -> list[Right]:
    # Consumers often belong to another team, which must neither read the log nor move a reader's offsets.
    if role in _CONSUMED_TOPICS:
        topic = topic_name(prefix, _CONSUMED_TOPICS[role])
        return [Right(TOPIC, topic, "READ"), Right(GROUP, f"{topic}.", "READ", prefixed=True)]
    roles: set[str] = {role}
    if role == "repair":
        roles.add("operator")
    elif role == "archiver":
        roles.add("auditor")
    return [*_on_topics(roles, prefix), *_on_others(roles, prefix)]


def _on_topics(roles: Set[str], prefix: str) -> Iterator[Right]:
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
        yield from (Right(TOPIC, topic_name(prefix, name), operation) for operation in operations)


def _on_others(roles: Set[str], prefix: str) -> Iterator[Right]:
    if "publisher" in roles:
        yield from (Right(TOPIC, topic_name(prefix, OUTCOMES), operation) for operation in ("WRITE", "CREATE"))
        for operation in ("READ", "WRITE", "CREATE", "DESCRIBE_CONFIGS"):
            yield Right(TOPIC, topic_name(prefix, PUBLISHED_DECISIONS), operation)
    if "reader" in roles:  # views that share their partitions: Decisions(shared=True)
        yield Right(GROUP, f"{prefix}view.", "READ", prefixed=True)
    if "archiver" in roles:
        yield Right(GROUP, f"{prefix}processor", "DESCRIBE")
    decides = bool(roles & {"processor", "repair"})
    if decides or "operator" in roles:
        yield Right(GROUP, f"{prefix}processor", "READ" if decides else "DESCRIBE")
        # Each processor's transactional id is the topic prefix plus an arbitrary slot name.
        yield Right(TRANSACTIONAL_ID, prefix or "*", "WRITE" if decides else "DESCRIBE", prefixed=bool(prefix))


def may(admin: AdminClient, operation: str, topic: str) -> bool:
    """Return False only if the cluster reports that this client may not perform the operation on the topic."""
    return not _lacks(_operations_on(admin, TOPIC, [topic])[topic], Right(TOPIC, topic, operation))


def missing_rights(admin: AdminClient, role: Role, prefix: str, kinds: Sequence[str] = (TOPIC, GROUP)) -> list[Right]:
    """Return the role's topic and group ACLs that the cluster denies this client.

    Transactional ids and groups that do not exist yet cannot be checked, and are assumed to be allowed. Avoid polling
    groups: librdkafka may abort the process if the connection drops mid-request (confluentinc/librdkafka#4605).
    """
    needed = [right for right in rights_of(role, prefix) if right.kind in kinds and not right.prefixed]
    names = {kind: list(dict.fromkeys(r.name for r in needed if r.kind == kind)) for kind in kinds}
    allowed = {kind: _operations_on(admin, kind, of_kind) for kind, of_kind in names.items()}
    return [right for right in needed if _lacks(allowed[right.kind][right.name], right)]


def _lacks(allowed: frozenset[str] | None, right: Right) -> bool:
    return allowed is not None and right.operation not in allowed


def in_words(role: Role, missing: Sequence[Right]) -> str:
    if not missing:
        return ""
    return f"the cluster does not give the {role} the right {', '.join(map(str, missing))}"


def refuse_without(role: Role, missing: Sequence[Right]) -> None:
    if missing:
        raise AccessError(f"{in_words(role, missing)}. `epochfence topics acls --role {role}` prints what it needs")


def _operations_on(admin: AdminClient, kind: str, names: list[str]) -> dict[str, frozenset[str] | None]:
    """Return the allowed operations per resource, or None where they are unknown or the resource does not exist."""
    answers: dict[str, Future[Any]]
    if kind == TOPIC:
        topics = TopicCollection(names)
        answers = admin.describe_topics(topics, include_authorized_operations=True, request_timeout=ANSWER_TIMEOUT_S)
    else:
        answers = {name: request_description(admin, name, include_authorized_operations=True) for name in names}
    return {name: _allowed(answer) for name, answer in answers.items()}


def _allowed(answer: "Future[Any]") -> frozenset[str] | None:
    try:
        operations = answer.result(ANSWER_TIMEOUT_S + 1).authorized_operations
    except KafkaException as error:
        if error.args[0].code() not in NOT_ALLOWED:
            return None
        return frozenset()
    except TimeoutError:
        return None
    if not operations:
        return None
    return frozenset(operation.name for operation in operations)
