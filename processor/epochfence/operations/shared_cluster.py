"""Keep the users and ACLs of several logs on one cluster apart. A log is known by its topic prefix.

A Strimzi KafkaUser holds all ACLs of its name, so applying one replaces what another log has granted to that name.
Each log therefore gets users of its own. `kafka-acls` and the admin API only add ACLs, and need no such care.
"""

from collections.abc import Mapping, Sequence
from itertools import chain

from epochfence.log.kafka.acls_by_role import TRANSACTIONAL_ID
from epochfence.log.topics import Role
from epochfence.operations.acls import Grant
from epochfence.operations.kubernetes_names import is_kubernetes_name, to_hashed_name

_PREFIX_WITH_PLAIN_USERS = "epochfence."
"""The default prefix. Its users have the names of the roles, and clusters hold credentials under those names."""


def derive_user_prefix(topic_prefix: str) -> str:
    """Return the start of a log's KafkaUser names. It ends with a dot, which no role has, so two logs share no name."""
    if topic_prefix == _PREFIX_WITH_PLAIN_USERS:
        return ""
    if topic_prefix.endswith(".") and is_kubernetes_name(topic_prefix[:-1]):
        return topic_prefix
    return f"{to_hashed_name(topic_prefix)}."


def explain_user_names(
    principals: Mapping[Role, Sequence[str]], user_prefix: str, *, is_any_renamed: bool
) -> list[str]:
    """Return warnings about KafkaUsers that an existing log lacks, or that another log may have.

    `user_prefix` is the derived one. `is_any_renamed` says whether some role got it, for lack of a --principal.
    """
    warnings = []
    if is_any_renamed:
        warnings.append(
            f"this log's users are named {user_prefix}ROLE, so that they replace no other log's. If it already has "
            "users named ROLE, from an earlier release, keep them with --user-prefix ''. Otherwise confirm the "
            f"new names with --user-prefix {user_prefix}"
        )
    names = dict.fromkeys(each.removeprefix("User:").removeprefix("CN=") for each in chain(*principals.values()))
    if shared := [name for name in names if not name.startswith(user_prefix)]:
        warnings.append(
            f"applying a KafkaUser replaces all ACLs of its name. If another log has {', '.join(shared)} too, choose "
            "another --principal, or merge both lists of ACLs into one resource"
        )
    return warnings


def explain_overlap(grants: Sequence[Grant], topic_prefix: str) -> list[str]:
    """Return warnings if this prefix can be the start of another log's, or the reverse. Two of the form `NAME.` cannot.

    A processor may use every transactional id that starts with its prefix, and so could fence the other log's.
    """
    if not any(grant.acl.resource_type == TRANSACTIONAL_ID for grant in grants):
        return []
    warnings = []
    if not topic_prefix.endswith("."):
        other_log = f"any log whose prefix starts with {topic_prefix!r}" if topic_prefix else "every other application"
        warnings.append(
            f"these ACLs also cover the transactional ids of {other_log}. For a new log, end the prefix with a dot"
        )
    name, dot, rest = topic_prefix.partition(".")
    if rest:
        warnings.append(
            f"if the cluster has a log with a shorter prefix, such as {name + dot!r}, its ACLs also cover this log's "
            "transactional ids. For a new log, choose a prefix with only one dot, at its end"
        )
    return warnings
