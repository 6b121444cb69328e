"""The ACLs that each role needs on a cluster, and which of them are missing.

The ACLs on topics come from topics/*.yaml, the others are here. No role needs any other ACL. The names are Kafka's:
`READ`, `DESCRIBE_CONFIGS`. Kafka lets every reader or writer also describe.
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
"""The programs of each role."""
assert tuple(ROLES) == get_args(Role)

_CONSUMED_TOPICS = {"consumer": OUTCOMES, "decision-consumer": PUBLISHED_DECISIONS}
"""Each has a role of its own, because only published decisions can have arguments."""


class Right(NamedTuple):
    """An operation on a resource. With `prefixed` it is for all resources whose names begin with `name`."""

    kind: str
    name: str
    operation: str
    prefixed: bool = False

    def __str__(self) -> str:
        return f"{self.operation} on the {self.kind} {self.name}{'*' if self.prefixed else ''}"


def rights_of(role: Role, prefix: str) -> list[Right]:
    """The ACLs of a role for topics with this prefix, in the order of the topics."""
    if role in _CONSUMED_TOPICS:  # often another team, which must neither read the log nor move a reader's offsets
        topic = topic_name(prefix, _CONSUMED_TOPICS[role])
        return [Right(TOPIC, topic, "READ"), Right(GROUP, f"{topic}.", "READ", prefixed=True)]
    roles: set[str] = {role}
    if role == "repair":
        roles.add("operator")
    elif role == "archiver":
        roles.add("auditor")
    return [*_on_topics(roles, prefix), *_on_others(roles, prefix)]


def _on_topics(roles: Set[str], prefix: str) -> Iterator[Right]:
    """The ACLs on the topics that a user with these roles needs."""
    for name, spec in load_topic_specs().items():
        operations = ["READ"] if roles & set(spec.readers) else []
        if roles & set(spec.writers):
            operations += ["WRITE"]
        # Every client describes all topics when it connects.
        operations = operations or ["DESCRIBE"]
        # A planner may lose WRITE on `results` if gateways run all tools, and with it the DESCRIBE that WRITE includes.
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
        # For all slots. Without a topic prefix their ids can have any name.
        yield Right(TRANSACTIONAL_ID, prefix or "*", "WRITE" if decides else "DESCRIBE", prefixed=bool(prefix))


def may(admin: AdminClient, operation: str, topic: str) -> bool:
    """Whether this client has the right on a topic, as far as the cluster says."""
    return not _lacks(_operations_on(admin, TOPIC, [topic])[topic], Right(TOPIC, topic, operation))


def missing_rights(admin: AdminClient, role: Role, prefix: str, kinds: Sequence[str] = (TOPIC, GROUP)) -> list[Right]:
    """The ACLs on topics and groups that a role needs and this client lacks.

    The cluster does not answer about transactional ids and about groups that do not exist yet. A right without an
    answer does not count as missing. Do not ask about groups repeatedly: if the connection is lost meanwhile,
    librdkafka may end the process (confluentinc/librdkafka#4605).
    """
    needed = [right for right in rights_of(role, prefix) if right.kind in kinds and not right.prefixed]
    names = {kind: list(dict.fromkeys(r.name for r in needed if r.kind == kind)) for kind in kinds}
    allowed = {kind: _operations_on(admin, kind, of_kind) for kind, of_kind in names.items()}
    return [right for right in needed if _lacks(allowed[right.kind][right.name], right)]


def _lacks(allowed: frozenset[str] | None, right: Right) -> bool:
    return allowed is not None and right.operation not in allowed


def in_words(role: Role, missing: Sequence[Right]) -> str:
    """The missing ACLs in words, or an empty text."""
    if not missing:
        return ""
    return f"the cluster does not give the {role} the right {', '.join(map(str, missing))}"


def refuse_without(role: Role, missing: Sequence[Right]) -> None:
    """Raise AccessError if an ACL is missing."""
    if missing:
        raise AccessError(f"{in_words(role, missing)}. `epochfence topics acls --role {role}` prints what it needs")


def _operations_on(admin: AdminClient, kind: str, names: list[str]) -> dict[str, frozenset[str] | None]:
    """The allowed operations on each resource; None if the cluster does not say or the resource does not exist."""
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
