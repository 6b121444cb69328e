"""How the log names a *tenant*: one of the customers whom an agent serves, and whose calls must not mix.

A call's arguments begin with its tenant, as in `{"@tenant":"acme","order":7}`. So every dispatch carries it, and it
takes none of the call's labels. Two kinds of ledger entry say that an agent has tenants, and who owns a conversation.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any

from epochfence.calls.ledgers import Ledger, conversation
from epochfence.calls.ledgers.base import EmptyEntry
from epochfence.calls.ledgers.json_mapping import JsonKey, MappedEntry
from epochfence.conventions.encrypted import KEY_LEDGER_PREFIX
from epochfence.wire.call_names import KEY_PREFIX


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


@dataclass(frozen=True, slots=True)
class Declaration:
    """What an agent has told the log of itself: its tenants, if it has any, and whether it has a keyring.

    0.10.0 knows no keyring. It would pay an encrypted call's key again, and undo calls without their values. But it
    refuses to open on an entry that names both a former tenant and a function, so that is how this one is stored.
    """

    tenancy: Tenancy | None
    has_keyring: bool = False

    def to_fields(self) -> dict[str, Any]:
        fields = {} if self.tenancy is None else self.tenancy.to_fields()
        return {**_REFUSED_BY_OLDER_RELEASES.to_fields(), "keyring": fields} if self.has_keyring else fields

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> "Declaration":
        if "keyring" not in fields:
            return cls(Tenancy.from_fields(fields))
        return cls(Tenancy.from_fields(fields["keyring"]) if fields["keyring"] else None, has_keyring=True)


_REFUSED_BY_OLDER_RELEASES = Tenancy(may_have_former_calls=True, former_tenant="~keyring", has_former_function=True)


def tenancy(agent: str) -> Ledger[Declaration]:
    """Return the ledger whose newest entry counts. Archiving keeps that entry, because of the name's prefix."""
    return Ledger(f"{KEY_PREFIX}~tenants/{agent}", Declaration.from_fields)


class LockScope(StrEnum):
    """What the name of an agent's lock is unique in, unless its tool is `shared`."""

    TENANT = "tenant"
    LOG = "log"


def _parse_lock_scopes(stored: Mapping[str, Any]) -> dict[str, tuple[LockScope, int]]:
    return {agent: (LockScope(scope), int(at_ms)) for agent, (scope, at_ms) in stored.items()}


@dataclass(frozen=True, slots=True)
class LockScopes(MappedEntry):
    """Each agent's scope, and when it has stated that."""

    by_agent: Annotated[Mapping[str, tuple[LockScope, int]], JsonKey("agents", parse=_parse_lock_scopes)]


def lock_scopes() -> Ledger[LockScopes]:
    """Return the ledger of all agents, whose newest entry counts."""
    return Ledger(f"{KEY_PREFIX}~locks", LockScopes.from_fields)


@dataclass(frozen=True, slots=True)
class Owner(MappedEntry):
    """For this agent, the conversation belongs to this tenant."""

    tenant: Annotated[str, JsonKey("owner")]
    agent: str


def conversation_owners(name: str) -> Ledger[Owner]:
    """Return a conversation's own ledger, read for its owners only. So an owner lasts exactly as long as the calls."""
    ledger = conversation(name)
    return Ledger(ledger.name, Owner.from_fields, min_keep_ms=ledger.min_keep_ms)


def common_key() -> Ledger[EmptyEntry]:
    """Return a ledger that has an entry if the log is encrypted."""
    return Ledger(KEY_LEDGER_PREFIX, EmptyEntry.from_fields)
