"""How the log names a *tenant*: one of the customers whom an agent serves, and whose calls must not mix.

A call's arguments begin with its tenant, as in `{"@tenant":"acme","order":7}`. So every dispatch carries it, and it
takes none of the call's labels. Two kinds of ledger entry say that an agent has tenants, and who owns a conversation.
"""

import json
import re
from dataclasses import dataclass
from typing import Annotated, Final, TypeGuard

from epochfence.protocol.conventions.json_mapping import JsonKey, MappedEntry
from epochfence.protocol.conventions.ledgers import KEY_PREFIX, Ledger, conversation

MAX_TENANT_BYTES: Final = 256
_TENANT_PATTERN: Final = re.compile(rb'\{\s*"@tenant"\s*:\s*("(?:[^"\\]|\\.){1,1536}")')


def is_valid_tenant(name: object) -> TypeGuard[str]:
    """Whether this is a plain text that is not blank, is short enough, and fits into an environment variable."""
    if type(name) is not str or not name.strip() or "\0" in name:
        return False
    encoded = name.encode(errors="replace")
    return len(encoded) <= MAX_TENANT_BYTES and encoded.decode() == name


def add_tenant(arguments: bytes, tenant: str | None) -> bytes:
    """`arguments` are a JSON object with at least one key. They are not parsed, because they may be large."""
    if tenant is None:
        return arguments
    return b'{"@tenant":%b,%b' % (json.dumps(tenant, ensure_ascii=False).encode(), arguments[1:])


def parse_tenant(arguments: bytes | None) -> str | None:
    """Read the tenant from a call's arguments, which may be any bytes."""
    match = _TENANT_PATTERN.match(arguments or b"")
    if match is None:
        return None
    try:
        name = json.loads(match[1])
    except ValueError:
        return None
    return name if is_valid_tenant(name) else None


@dataclass(frozen=True, slots=True)
class Tenancy(MappedEntry):
    """An agent has tenants. Its *former calls* are those that it logged before, without one."""

    may_have_former_calls: Annotated[bool, JsonKey("former_calls")]
    former_tenant: Annotated[str | None, JsonKey("former")] = None
    """The owner of all former calls."""
    has_former_function: Annotated[bool, JsonKey("by_conversation")] = False
    """Whether the application tells a former call's owner from its conversation."""
    keeps_names: bool = False
    """Whether `former_tenant` was named from the start. It then keeps the ids of its former calls."""


def tenancy(agent: str) -> Ledger[Tenancy]:
    """Return the ledger whose newest entry counts. Archiving keeps that entry, because of the name's prefix."""
    return Ledger(f"{KEY_PREFIX}~tenants/{agent}", Tenancy.from_fields)


@dataclass(frozen=True, slots=True)
class Owner(MappedEntry):
    """For this agent, the conversation belongs to this tenant."""

    tenant: Annotated[str, JsonKey("owner")]
    agent: str


def conversation_owners(name: str) -> Ledger[Owner]:
    """Return a conversation's own ledger, read for its owners only. So an owner lasts exactly as long as the calls."""
    ledger = conversation(name)
    return Ledger(ledger.name, Owner.from_fields, min_keep_ms=ledger.min_keep_ms)
