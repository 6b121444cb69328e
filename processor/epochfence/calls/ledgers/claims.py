"""Ledger entries with which tool calls lock (*claim*) a resource, such as a file.

Each resource has a ledger, an append-only list in the log. A claim links to the previous one, because undos need that
order: if A and then B wrote a file, undoing A first would erase B's write.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Self

from epochfence.calls.ledgers.base import Ledger, PrivateFields, drop_none
from epochfence.calls.ledgers.json_mapping import Fields, MappedEntry
from epochfence.wire.call_names import RESOURCE_PREFIX, CallRef, to_start_ledger_name


def _parse_optional_ref(stored: Any) -> CallRef | None:
    return None if stored is None else CallRef(*stored)


@dataclass(frozen=True, slots=True)
class ClaimPosition:
    """A call's position among those that claimed a resource."""

    previous: CallRef | None
    """The newest earlier claimant whose effect may still exist."""
    ancestors: tuple[CallRef, ...] = ()
    """Enclosing calls that also claimed the resource."""

    def to_fields(self) -> dict[str, Any]:
        return {"below": self.previous, **drop_none(under=self.ancestors or None)}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        previous = _parse_optional_ref(fields["below"])
        return cls(previous, tuple(CallRef(*ancestor) for ancestor in fields.get("under", ())))


@dataclass(frozen=True, slots=True)
class Claim:
    """A call's lock on a resource. An undo's claim sets `undoes` and reuses the position of the undone call."""

    call: CallRef
    position: ClaimPosition
    undoes: CallRef | None = None
    free_after_ms: int | None = None
    """For a call without an undo: how long it may hold the resource after being handed to an operator."""

    def to_fields(self) -> dict[str, Any]:
        claimants = drop_none(call=self.call, undoes=self.undoes)
        return {**claimants, **self.position.to_fields(), **drop_none(free_after_ms=self.free_after_ms)}

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        undoes = _parse_optional_ref(fields.get("undoes"))
        return cls(CallRef(*fields["call"]), ClaimPosition.from_fields(fields), undoes, fields.get("free_after_ms"))


def resource_claims(name: str) -> Ledger[Claim]:
    """Return the ledger of a resource's claims. Append with an expected count."""
    return Ledger(RESOURCE_PREFIX + name, Claim.from_fields, is_needed_for_undo=True)


@dataclass(frozen=True, slots=True)
class StartEntry:
    """Written before a tool with resources starts: its claims by resource, and the state `before` it ran."""

    claims: Mapping[str, ClaimPosition]
    before: bytes | None = None

    def to_fields(self) -> dict[str, Any]:
        fields: dict[str, Any] = {"claims": {name: position.to_fields() for name, position in self.claims.items()}}
        if self.before is not None:
            fields["before"] = self.before.decode()
        return fields

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        claims = {name: ClaimPosition.from_fields(position) for name, position in fields["claims"].items()}
        before = fields.get("before")
        return cls(claims, None if before is None else before.encode())


def tool_start(call_ref: CallRef) -> Ledger[StartEntry]:
    """Return the ledger for a call's `StartEntry`. The undo closes it to prevent a late start."""
    private = PrivateFields(("before",), call=call_ref)
    return Ledger(to_start_ledger_name(call_ref), StartEntry.from_fields, is_needed_for_undo=True, private=private)


@dataclass(frozen=True, slots=True)
class StateChange(MappedEntry):
    """An undo has left a resource in a new state, which stands for `found`. Both are digests of what `before` reads."""

    found: str
    left: str


def state_changes(call_ref: CallRef) -> Ledger[StateChange]:
    """Return the ledger of what a call's own undo, and those of its inner and later calls, have made of its states."""
    return Ledger(
        f"states/{call_ref}", StateChange.from_fields, private=PrivateFields(("found", "left"), call=call_ref)
    )
