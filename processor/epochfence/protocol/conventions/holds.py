"""The holders of a keyed call: the entries of its ledger, and their fold. All rules of that ledger are in this file.

1. The *opener* holds the call from its start. That is its outer call, or else its conversation.
2. A tool or a transaction that gets the answer by the key adds a hold. Any other repetition holds nothing, and its
   conversation is only told of an undo.
3. A holder that is rolled back releases its hold. The *last* release says that the call is to be undone.
4. An *override* says so too, whoever holds the call.
5. A repetition that comes after the last release or an override gets no answer, and holds nothing.

A release is appended with an expected count. So no hold comes between the fold that calls it the last and its entry.

Version 0.3.0 uses the same ledger, and may run beside this version. It reads `conversation` and `outer` of each entry,
and it gives no answer after an entry with `withheld`. It writes holds and a mark, but no release.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from epochfence.protocol.conventions.ledgers import CallRef, Fields, Ledger, NoFields


class Holder(NamedTuple):
    """A tool or transaction. `lineage` names the ledger of its inner calls. Version 0.3.0 did not write it."""

    call_id: str
    lineage: str | None = None


OPENER: Final = Holder("")

_NO_REPETITION: Final = {"conversation": None, "outer": None}


@dataclass(frozen=True, slots=True)
class Repetition:
    """A request for the answer. `conversation` is a label. `holder` is the tool or transaction that has asked."""

    conversation: str | None
    holder: Holder | None

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        if self.holder is None:
            return {"conversation": self.conversation, "outer": None}
        return {"conversation": self.conversation, "outer": self.holder.call_id, "lineage": self.holder.lineage}


@dataclass(frozen=True, slots=True)
class Release:
    """The end of a hold. `group` is the rollback or the outer call whose plan has written the entry."""

    holder: Holder
    group: str
    is_last: bool

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        fields = {**_NO_REPETITION, "release": self.holder, "group": self.group}
        if self.is_last:
            return {**fields, "withheld": True}
        return fields


@dataclass(frozen=True, slots=True)
class Override:
    """An undo of the call by its own id."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {**_NO_REPETITION, "override": True, "withheld": True}


@dataclass(frozen=True, slots=True)
class EarlierMark:
    """The mark of version 0.3.0. It may stand for the undo of only one inner call, so it releases no hold."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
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
    """The ledger of a keyed call's holds."""
    return Ledger(f"shared/{call}", _entry, serves_open_work=True)


def withheld(call: CallRef) -> Ledger[NoFields]:
    """A ledger without entries, which is closed before an entry withholds the answer.

    While it is open, a repetition need not read the holds. A key may be repeated thousands of times.
    """
    return Ledger(f"withheld/{call}", NoFields.from_fields)


@dataclass(frozen=True, slots=True)
class LastReleased:
    """A call whose last release a plan is about to write. `note` is as in the ledger `inner`."""

    call_id: str
    tool: str
    note: int | None

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {"call": self.call_id, "tool": self.tool, "note": self.note}


def last_released(group: str) -> Ledger[LastReleased]:
    """The ledger by which a plan finds the calls that it must undo, after the undo of their last holder has ended."""
    return Ledger(f"last-released/{group}", lambda fields: LastReleased(fields["call"], fields["tool"], fields["note"]))


@dataclass(slots=True)
class Holds:
    """The result of the fold."""

    holders: set[Holder] = field(default_factory=lambda: {OPENER})
    conversations: set[str] = field(default_factory=set)
    """The labels of the conversations that have got the answer by the key."""
    was_shared: bool = False
    """Whether the call has had another holder than its opener."""
    is_withheld: bool = False
    """Whether a repetition gets no answer any more."""
    is_overridden: bool = False
    last_release: Release | None = None

    @property
    def has_ended(self) -> bool:
        """Whether the call is to be undone."""
        return self.is_overridden or self.last_release is not None


def fold(entries: Iterable[HoldsEntry], outer: str | None) -> Holds:
    """The holds after these entries. `outer` is the call_id of the call's own outer call."""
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
    """The entry that releases a hold. None if there is nothing to release, so a release may be repeated."""
    if holds.has_ended or holder not in holds.holders:
        return None
    return Release(holder, group, is_last=len(holds.holders) == 1)
