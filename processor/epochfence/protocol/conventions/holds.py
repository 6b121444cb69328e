"""Reference counting for calls that are shared through a deduplication key.

If two transactions both book a room with the same key, there is one booking, and it is undone only when both have
rolled back. Each reference is a *hold*. Holds are entries in the call's ledger, and `fold` applies these rules:

1. The opener (the call's parent, or else its conversation) holds the call from the start.
2. A tool or transaction that repeats the key adds a hold. Any other repeat request adds none, but its conversation is
   notified if the call is undone.
3. A holder that rolls back releases its hold. The last release triggers the undo.
4. A `ForcedUndo` triggers it regardless of holders.
5. After either, the result is *withheld*: a repeat request gets neither the result nor a hold.

Releases are appended with an expected entry count (compare-and-set), so a new hold cannot slip in before the last one.

Version 0.3.0 may share the ledger. It reads `conversation` and `outer` from each entry and honours `withheld`, but
never writes releases.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from epochfence.protocol.conventions.ledgers import CallRef, Fields, Ledger, NoFields


class Holder(NamedTuple):
    """A tool call or transaction. `lineage` names its ledger of nested calls, and is None in entries from 0.3.0."""

    call_id: str
    lineage: str | None = None


OPENER: Final = Holder("")

_NO_REPETITION: Final = {"conversation": None, "outer": None}


@dataclass(frozen=True, slots=True)
class Repetition:
    """A request that reuses the call's key: its conversation label, and the tool or transaction that made it."""

    conversation: str | None
    holder: Holder | None

    def to_fields(self) -> dict[str, Any]:
        if self.holder is None:
            return {"conversation": self.conversation, "outer": None}
        return {"conversation": self.conversation, "outer": self.holder.call_id, "lineage": self.holder.lineage}


@dataclass(frozen=True, slots=True)
class Release:
    """Drops a hold. `group` identifies the rollback, or the parent call being undone, that wrote the entry."""

    holder: Holder
    group: str
    is_last: bool

    def to_fields(self) -> dict[str, Any]:
        fields = {**_NO_REPETITION, "release": self.holder, "group": self.group}
        if self.is_last:
            return {**fields, "withheld": True}
        return fields


@dataclass(frozen=True, slots=True)
class Override:
    """An undo requested directly by call_id, which overrides all holds."""

    def to_fields(self) -> dict[str, Any]:
        return {**_NO_REPETITION, "override": True, "withheld": True}


@dataclass(frozen=True, slots=True)
class EarlierMark:
    """Written by 0.3.0. Withholds the result but releases no hold, as only one nested call may have been undone."""

    def to_fields(self) -> dict[str, Any]:
        return {"withheld": True}


HoldsEntry = Repetition | Release | Override | EarlierMark


def _entry(fields: Fields) -> HoldsEntry:
    if "release" in fields:
        return Release(Holder(*fields["release"]), fields["group"], "withheld" in fields)
    if "override" in fields:
        return Override()
    if "withheld" in fields:
        return EarlierMark()
    if fields["outer"] is None:
        return Repetition(fields["conversation"], None)
    return Repetition(fields["conversation"], Holder(fields["outer"], fields.get("lineage")))


def ledger(call: CallRef) -> Ledger[HoldsEntry]:
    """Return the ledger that stores the call's holds."""
    return Ledger(f"shared/{call}", _entry, serves_open_work=True)


def withheld(call: CallRef) -> Ledger[NoFields]:
    """Return an empty ledger used as a flag. It is closed before any entry withholds the result.

    While it is open, a repeat request can skip reading the holds, which may run to thousands of entries.
    """
    return Ledger(f"withheld/{call}", NoFields.from_fields)


@dataclass(frozen=True, slots=True)
class LastReleased:
    """A call whose last hold a rollback is about to release. `result_seq` is as in `NestedCallEntry`."""

    call_id: str
    tool: str
    note: int | None

    def to_fields(self) -> dict[str, Any]:
        return {"call": self.call_id, "tool": self.tool, "note": self.note}


def last_released(group: str) -> Ledger[LastReleased]:
    """Return the ledger in which a rollback finds shared calls still to undo once their last holder is undone."""
    return Ledger(f"last-released/{group}", lambda fields: LastReleased(fields["call"], fields["tool"], fields["note"]))


@dataclass(slots=True)
class Holds:
    holders: set[Holder] = field(default_factory=lambda: {OPENER})
    conversations: set[str] = field(default_factory=set)
    """Labels of the conversations that received the result by repeating the key."""
    was_shared: bool = False
    """Whether the call ever had a holder other than its opener."""
    is_withheld: bool = False
    is_overridden: bool = False
    last_release: Release | None = None

    @property
    def has_ended(self) -> bool:
        return self.is_overridden or self.last_release is not None


def fold(entries: Iterable[HoldsEntry], outer: str | None) -> Holds:
    """Replay the ledger's entries. `parent_id` is the call_id of the call's parent, if it has one."""
    holds = Holds()
    for entry in entries:
        if holds.has_ended:
            break
        match entry:
            case Repetition() if not holds.is_withheld:
                _repeat(holds, entry, outer)
            case Release(is_last=False):
                holds.holders.discard(entry.holder)
            case Release():
                holds.holders.discard(entry.holder)
                holds.last_release = entry
                holds.is_withheld = True
            case Override():
                holds.is_overridden = True
                holds.is_withheld = True
            case EarlierMark():
                holds.is_withheld = True
    return holds


def _repeat(holds: Holds, repetition: Repetition, outer: str | None) -> None:
    if repetition.conversation is not None:
        holds.conversations.add(repetition.conversation)
    if repetition.holder is None:
        return
    if repetition.holder.call_id == outer and OPENER in holds.holders:
        return  # the opener repeats its own call
    holds.holders.add(repetition.holder)
    holds.was_shared = True


def release(holds: Holds, holder: Holder, group: str) -> Release | None:
    """Return the entry that releases the hold, or None if there is nothing to release. Releasing is idempotent."""
    if holds.has_ended or holder not in holds.holders:
        return None
    return Release(holder, group, is_last=len(holds.holders) == 1)
