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
from epochfence.operations.kubernetes_names import is_kubernetes_name

# Each resource type's name in the admin API, kafka-acls and Strimzi.
_ADMIN_TYPES = {TOPIC: ResourceType.TOPIC, GROUP: ResourceType.GROUP, TRANSACTIONAL_ID: ResourceType.TRANSACTIONAL_ID}
_CLI_FLAGS = {TOPIC: "--topic", GROUP: "--group", TRANSACTIONAL_ID: "--transactional-id"}
_STRIMZI_TYPES = {TOPIC: "topic", GROUP: "group", TRANSACTIONAL_ID: "transactionalId"}
_STRIMZI_PRINCIPAL = re.compile(r"User:(?P<certificate>CN=)?(?P<name>.*)")
_MAX_COMMON_NAME_LENGTH = 64
"""Strimzi accepts a longer name for a user with a certificate, but then fails to create the user."""


class Grant(NamedTuple):
    """One ACL that a principal, such as `User:alice`, needs for its role."""

    role: Role
    principal: str
    acl: Acl

    def to_json(self) -> dict[str, Any]:
        return {
            "role": self.role,
            "principal": self.principal,
            "resource_type": _ADMIN_TYPES[self.acl.resource_type].name,
            "resource_name": self.acl.name,
            "pattern_type": "PREFIXED" if self.acl.prefixed else "LITERAL",
            "operation": self.acl.operation,
        }


def parse_roles(names: Sequence[str]) -> list[Role]:
    unknown = [name for name in names if name not in ROLES]
    if unknown:
        raise UsageError(f"unknown --role {', '.join(unknown)}: choose from {', '.join(ROLES)}")
    return [role for role in ROLES if not names or role in names]


def parse_principals(roles: Sequence[Role], assignments: Sequence[str], user_prefix: str = "") -> dict[Role, list[str]]:
    """Parse `ROLE=PRINCIPAL` options. A role without one defaults to `User:<user_prefix><role>`.

    `ROLE=` is optional if there is only one role. Raises UsageError for invalid input.
    """
    by_role: dict[Role, list[str]] = {role: [] for role in roles}
    for assignment in assignments:
        role, equals, principal = assignment.partition("=")
        if equals and role in ROLES:
            if role not in by_role:
                raise UsageError(f"--principal {assignment!r} is for a role that is not selected: add --role {role}")
        elif len(roles) == 1:
            role = roles[0]
            principal = assignment
        else:
            raise UsageError(
                f"--principal {assignment!r} needs a role: write ROLE=PRINCIPAL. Roles: {', '.join(ROLES)}"
            )
        if not principal.strip():
            raise UsageError(f"--principal {assignment!r} names no principal: write {role}=User:NAME")
        by_role[role].append(principal if ":" in principal else f"User:{principal}")
    return {role: principals or [f"User:{user_prefix}{role}"] for role, principals in by_role.items()}


def build_grants(principals: Mapping[Role, Sequence[str]], prefix: str) -> list[Grant]:
    return [
        Grant(role, principal, acl)
        for role, role_principals in principals.items()
        for principal in role_principals
        for acl in get_required_acls(role, prefix)
    ]


def _group_by_resource(grants: Iterable[Grant]) -> dict[Acl, list[str]]:
    """Map each resource, represented as an ACL with an empty operation, to the operations granted on it."""
    operations_by_resource: dict[Acl, list[str]] = {}
    for acl in dict.fromkeys(grant.acl for grant in grants):
        operations_by_resource.setdefault(acl._replace(operation=""), []).append(acl.operation)
    return operations_by_resource


def format_acl_commands(
    grants: Sequence[Grant], bootstrap_servers: str, command_config: str | None = None
) -> Iterator[str]:
    """Yield the lines of a `kafka-acls` shell script. Resources with the same operations share a command."""
    base_argv = ["kafka-acls", "--bootstrap-server", bootstrap_servers]
    if command_config:
        base_argv += ["--command-config", command_config]
    for (role, principal), principal_grants in groupby(grants, lambda grant: (grant.role, grant.principal)):
        operations_by_resource = _group_by_resource(principal_grants)
        yield f"# {role}: {ROLES[role]}"
        names_by_rule: dict[tuple[str, bool, tuple[str, ...]], list[str]] = {}
        for resource, operations in operations_by_resource.items():
            rule = resource.resource_type, resource.prefixed, tuple(operations)
            names_by_rule.setdefault(rule, []).append(resource.name)
        for (kind, prefixed, shared_operations), names in names_by_rule.items():
            argv = [*base_argv, "--add", "--allow-principal", principal]
            argv += [arg for operation in shared_operations for arg in ("--operation", _to_camel_case(operation))]
            if prefixed:
                argv += ["--resource-pattern-type", "prefixed"]
            argv += [arg for name in names for arg in (_CLI_FLAGS[kind], name)]
            yield shlex.join(argv)


def format_strimzi_users(grants: Sequence[Grant], cluster: str) -> str:
    """Return YAML KafkaUser resources in Strimzi's `v1` API (Strimzi 0.49 and newer)."""
    principals = dict.fromkeys(grant.principal for grant in grants)
    users = [_build_strimzi_user(principal, grants, cluster) for principal in principals]
    names = [user["metadata"]["name"] for user in users]
    for name in names:
        if names.count(name) > 1:
            raise UsageError(f"User:{name} and User:CN={name} would be the same KafkaUser: rename one of them")
    comment = "# Applying a KafkaUser replaces all ACLs of the user with that name, also those for another log.\n"
    return comment + yaml.safe_dump_all(users, sort_keys=False, explicit_start=True)


def _build_strimzi_user(principal: str, grants: Sequence[Grant], cluster: str) -> dict[str, Any]:
    match = _STRIMZI_PRINCIPAL.fullmatch(principal)
    if match is None or not is_kubernetes_name(match["name"]):
        raise UsageError(
            f"{principal!r} cannot be a KafkaUser: write User:name for a password or User:CN=name for a certificate. "
            "The name may contain lowercase letters, digits, `-` and `.`, and must be a valid DNS name"
        )
    if match["certificate"] and len(match["name"]) > _MAX_COMMON_NAME_LENGTH:
        raise UsageError(
            f"{principal!r} cannot be a KafkaUser: a common name has at most {_MAX_COMMON_NAME_LENGTH} characters"
        )
    rules = []
    for acl, operations in _group_by_resource(grant for grant in grants if grant.principal == principal).items():
        pattern = "prefix" if acl.prefixed else "literal"
        resource = {"type": _STRIMZI_TYPES[acl.resource_type], "name": acl.name, "patternType": pattern}
        rules.append({"resource": resource, "operations": [_to_camel_case(operation) for operation in operations]})
    return {
        "apiVersion": "kafka.strimzi.io/v1",
        "kind": "KafkaUser",
        "metadata": {"name": match["name"], "labels": {"strimzi.io/cluster": cluster}},
        "spec": {
            "authentication": {"type": "tls" if match["certificate"] else "scram-sha-512"},
            "authorization": {"type": "simple", "acls": rules},
        },
    }


def _to_camel_case(operation: str) -> str:
    return "".join(word.capitalize() for word in operation.split("_"))


def apply_grants(admin: AdminClient, grants: Sequence[Grant]) -> list[Grant]:
    """Create the missing ACLs and return them. Existing ACLs are never removed.

    Raises AccessError if this client may not create ACLs, or ClusterError if the cluster does not respond.
    """
    existing = _fetch_acls(admin)
    missing = {_to_binding(grant): grant for grant in grants if _to_binding(grant) not in existing}
    if missing:
        for binding, future in admin.create_acls(list(missing), request_timeout=RESPONSE_TIMEOUT_S).items():
            wait_for_response(f"give {binding.principal} {missing[binding].acl}", future, "ALTER on the cluster")
        # librdkafka cannot target a specific broker with this request, so other brokers may still lag afterwards.
        wait_until_propagated(lambda: missing.keys() <= _fetch_acls(admin))
    return list(missing.values())


def _fetch_acls(admin: AdminClient) -> set[AclBinding]:
    # None is confluent_kafka's wildcard, but its type hints do not allow it.
    any_str: Any = None
    match_all = AclBindingFilter(
        ResourceType.ANY, any_str, ResourcePatternType.ANY, any_str, any_str, AclOperation.ANY, AclPermissionType.ALLOW
    )
    future = admin.describe_acls(match_all, request_timeout=RESPONSE_TIMEOUT_S)
    return set(wait_for_response("read the ACLs on the cluster", future, "DESCRIBE on the cluster"))


def _to_binding(grant: Grant) -> AclBinding:
    acl = grant.acl
    pattern = ResourcePatternType.PREFIXED if acl.prefixed else ResourcePatternType.LITERAL
    operation = AclOperation[acl.operation]
    kind = _ADMIN_TYPES[acl.resource_type]
    return AclBinding(kind, acl.name, pattern, grant.principal, "*", operation, AclPermissionType.ALLOW)
