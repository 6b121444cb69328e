"""Grant each role the Kafka ACLs it needs: as `kafka-acls` commands, as Strimzi users, or through the admin API.

A role is a kind of client, such as `operator` or `archiver`. `log.kafka.acls_by_role` defines the ACLs of each.
"""

import re
import shlex
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Any, NamedTuple

import yaml
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)

from epochfence.errors import UsageError
from epochfence.log.kafka.acls_by_role import GROUP, ROLES, TOPIC, TRANSACTIONAL_ID, Acl, get_required_acls
from epochfence.log.kafka.admin_requests import RESPONSE_TIMEOUT_S, wait_for_response
from epochfence.log.kafka.propagation import wait_until_propagated
from epochfence.log.topics import Role

_KINDS = {
    TOPIC: (ResourceType.TOPIC, "--topic", "topic"),
    GROUP: (ResourceType.GROUP, "--group", "group"),
    TRANSACTIONAL_ID: (ResourceType.TRANSACTIONAL_ID, "--transactional-id", "transactionalId"),
}
"""Each resource type's name in (librdkafka, kafka-acls, Strimzi)."""
_STRIMZI_PRINCIPAL = re.compile(r"User:(?P<certificate>CN=)?(?P<name>[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?)")


class Grant(NamedTuple):
    """One ACL that a principal, such as `User:alice`, needs for its role."""

    role: Role
    principal: str
    right: Acl

    def to_json(self) -> dict[str, Any]:
        return {
            "role": self.role,
            "principal": self.principal,
            "resource_type": _KINDS[self.right.resource_type][0].name,
            "resource_name": self.right.name,
            "pattern_type": "PREFIXED" if self.right.prefixed else "LITERAL",
            "operation": self.right.operation,
        }


def roles_named(names: Sequence[str]) -> list[Role]:
    """Return the named roles, or all roles if `names` is empty. Raises UsageError for an unknown name."""
    unknown = [name for name in names if name not in ROLES]
    if unknown:
        raise UsageError(f"there is no role {', '.join(unknown)}. Roles: {', '.join(ROLES)}")
    return [role for role in ROLES if not names or role in names]


def principals_of(roles: Sequence[Role], named: Sequence[str]) -> dict[Role, list[str]]:
    """Parse `ROLE=PRINCIPAL` options. A role without one defaults to `User:<role>`.

    `ROLE=` is optional if there is only one role. Raises UsageError for invalid input.
    """
    by_role: dict[Role, list[str]] = {role: [] for role in roles}
    for text in named:
        role, equals, principal = text.partition("=")
        if equals and role in ROLES:
            if role not in by_role:
                raise UsageError(f"{text!r} names a role that --role leaves out")
        elif len(roles) == 1:
            role = roles[0]
            principal = text
        else:
            raise UsageError(f"{text!r} needs a role: write ROLE=PRINCIPAL. Roles: {', '.join(ROLES)}")
        if not principal.strip():
            raise UsageError(f"{text!r} names no principal")
        by_role[role].append(principal if ":" in principal else f"User:{principal}")
    return {role: principals or [f"User:{role}"] for role, principals in by_role.items()}


def grants_of(principals: Mapping[Role, Sequence[str]], prefix: str) -> list[Grant]:
    return [
        Grant(role, principal, right)
        for role, all_of_it in principals.items()
        for principal in all_of_it
        for right in get_required_acls(role, prefix)
    ]


def _by_resource(grants: Iterable[Grant]) -> dict[Acl, list[str]]:
    """Map each resource, represented as an ACL with an empty operation, to the operations granted on it."""
    operations: dict[Acl, list[str]] = {}
    for right in dict.fromkeys(grant.right for grant in grants):
        operations.setdefault(right._replace(operation=""), []).append(right.operation)
    return operations


def as_commands(grants: Sequence[Grant], bootstrap_servers: str, command_config: str | None = None) -> Iterator[str]:
    """Yield the lines of a `kafka-acls` shell script. Resources with the same operations share a command."""
    program = ["kafka-acls", "--bootstrap-server", bootstrap_servers]
    if command_config:
        program += ["--command-config", command_config]
    for (role, principal), own in groupby(grants, lambda grant: (grant.role, grant.principal)):
        operations = _by_resource(own)
        yield f"# {role}: {ROLES[role]}"
        alike: dict[tuple[str, bool, tuple[str, ...]], list[str]] = {}
        for resource, wanted in operations.items():
            alike.setdefault((resource.resource_type, resource.prefixed, tuple(wanted)), []).append(resource.name)
        for (kind, prefixed, wanted_), names in alike.items():
            words = [*program, "--add", "--allow-principal", principal]
            words += [word for operation in wanted_ for word in ("--operation", _camel(operation))]
            if prefixed:
                words += ["--resource-pattern-type", "prefixed"]
            words += [word for name in names for word in (_KINDS[kind][1], name)]
            yield shlex.join(words)


def as_strimzi_users(grants: Sequence[Grant], cluster: str) -> str:
    """Return YAML KafkaUser resources in Strimzi's `v1` API (Strimzi 0.49 and newer)."""
    users = []
    for principal in dict.fromkeys(grant.principal for grant in grants):
        named = _STRIMZI_PRINCIPAL.fullmatch(principal)
        if named is None:
            raise UsageError(
                f"{principal!r} cannot be a KafkaUser: write User:name for a password or User:CN=name for a "
                "certificate. A name has small letters, digits, `-` and `.`"
            )
        operations = _by_resource(grant for grant in grants if grant.principal == principal)
        rules = [
            {
                "resource": {
                    "type": _KINDS[resource.resource_type][2],
                    "name": resource.name,
                    "patternType": "prefix" if resource.prefixed else "literal",
                },
                "operations": [_camel(operation) for operation in wanted],
            }
            for resource, wanted in operations.items()
        ]
        users.append(
            {
                "apiVersion": "kafka.strimzi.io/v1",
                "kind": "KafkaUser",
                "metadata": {"name": named["name"], "labels": {"strimzi.io/cluster": cluster}},
                "spec": {
                    "authentication": {"type": "tls" if named["certificate"] else "scram-sha-512"},
                    "authorization": {"type": "simple", "acls": rules},
                },
            }
        )
    return yaml.safe_dump_all(users, sort_keys=False, explicit_start=True)


def _camel(operation: str) -> str:
    return "".join(word.capitalize() for word in operation.split("_"))


def apply_grants(admin: AdminClient, grants: Sequence[Grant]) -> list[Grant]:
    """Create the missing ACLs and return them. Existing ACLs are never removed.

    Raises AccessError if this client may not create ACLs, or ClusterError if the cluster does not respond.
    """
    there = _rights_on_cluster(admin)
    lacking = {_binding(grant): grant for grant in grants if _binding(grant) not in there}
    if lacking:
        for binding, made in admin.create_acls(list(lacking), request_timeout=RESPONSE_TIMEOUT_S).items():
            wait_for_response(f"give {binding.principal} {lacking[binding].right}", made, "ALTER on the cluster")
        # librdkafka cannot target a specific broker with this request, so other brokers may still lag afterwards.
        wait_until_propagated(lambda: lacking.keys() <= _rights_on_cluster(admin))
    return list(lacking.values())


def _rights_on_cluster(admin: AdminClient) -> set[AclBinding]:
    # None is confluent_kafka's wildcard, but its type hints do not allow it.
    any_name: Any = None
    anything = AclBindingFilter(
        ResourceType.ANY,
        any_name,
        ResourcePatternType.ANY,
        any_name,
        any_name,
        AclOperation.ANY,
        AclPermissionType.ALLOW,
    )
    listed = admin.describe_acls(anything, request_timeout=RESPONSE_TIMEOUT_S)
    return set(wait_for_response("read the ACLs on the cluster", listed, "DESCRIBE on the cluster"))


def _binding(grant: Grant) -> AclBinding:
    right = grant.right
    pattern = ResourcePatternType.PREFIXED if right.prefixed else ResourcePatternType.LITERAL
    operation = AclOperation[right.operation]
    kind = _KINDS[right.resource_type][0]
    return AclBinding(kind, right.name, pattern, grant.principal, "*", operation, AclPermissionType.ALLOW)
