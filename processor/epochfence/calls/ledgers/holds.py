"""Reference counting for calls that are shared through a deduplication key.

A *transaction* here is a group of tool calls that roll back together. If two of them book a room with the same key,
there is one booking, and it is undone only when both have rolled back. Each reference is a *hold*. `fold` computes the
holders from the call's *ledger*, a named append-only list in the log:

    what happens        entry                       holders afterwards
    A books the room                                ORIGINAL_CALLER
    B repeats the key   RepeatRequest               ORIGINAL_CALLER, B
    A rolls back        HoldRelease                 B
    B rolls back        HoldRelease(is_last=True)   none, so the booking is undone

A conversation that repeats the key holds the call in the same way, until it rolls that request back.

A `ForcedUndo` triggers the undo regardless of holders. Once the undo is triggered, the result is *withheld*: a repeat
request gets neither the result nor a hold. Releases are appended with an expected entry count (compare-and-set), so a
new hold cannot slip in before the last one.

The stored JSON keys are fixed, so some differ from the field names.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, NamedTuple

from epochfence.calls.ledgers import EmptyEntry, Ledger
from epochfence.calls.ledgers.json_mapping import Fields, JsonKey, MappedEntry
from epochfence.wire.call_names import CallRef


class Holder(NamedTuple):
    """A tool call or transaction. See also `to_conversation_holder`."""

    call_id: str
    nested_ledger_id: str | None = None  # identifies the list of calls that it made. 0.3.0 did not write it


ORIGINAL_CALLER: Final = Holder("")  # stands for the call's parent, or else its conversation
_CONVERSATION: Final = "~conversation"


def to_conversation_holder(label: str | None) -> Holder:
    """None stands for code outside any conversation. That has no rollback, so only a `ForcedUndo` ends its hold."""
    return Holder(_CONVERSATION, label)


def is_conversation(holder: Holder) -> bool:
    return holder.call_id == _CONVERSATION


@dataclass(frozen=True, slots=True)
class RepeatRequest:
    """A request that reuses the call's key."""

    conversation: str | None  # is notified if the call is undone
    holder: Holder | None  # the tool or transaction that made the request. Without one, see below
    is_held_by_conversation: bool = False
    """A field of its own, which 0.10.0 ignores. It would look a `holder` up as a call."""

    def to_fields(self) -> dict[str, Any]:
        fields = {"conversation": self.conversation, "outer": None}
        if self.holder is not None:
            fields |= {"outer": self.holder.call_id, "lineage": self.holder.nested_ledger_id}
        return fields | {"holds": True} if self.is_held_by_conversation else fields


@dataclass(frozen=True, slots=True)
class HoldRelease:
    """Drops a hold. `rollback_id` identifies the rollback, or the parent call being undone, that wrote the entry."""

    holder: Holder
    rollback_id: str
    is_last: bool

    def to_fields(self) -> dict[str, Any]:
        fields = {"release": self.holder, "group": self.rollback_id}
        return {**fields, "withheld": True} if self.is_last else fields


@dataclass(frozen=True, slots=True)
class ForcedUndo:
    """An undo requested directly by call_id, which overrides all holds."""

    def to_fields(self) -> dict[str, Any]:
        return {"override": True, "withheld": True}


@dataclass(frozen=True, slots=True)
class LegacyWithheldMark:
    """Written by 0.3.0. Withholds the result but releases no hold, as only one nested call may have been undone."""

    def to_fields(self) -> dict[str, Any]:
        return {"withheld": True}


HoldsEntry = RepeatRequest | HoldRelease | ForcedUndo | LegacyWithheldMark


def _parse_entry(fields: Fields) -> HoldsEntry:
    if "release" in fields:
        return HoldRelease(Holder(*fields["release"]), fields["group"], is_last="withheld" in fields)
    if "override" in fields:
        return ForcedUndo()
    if "withheld" in fields:
        return LegacyWithheldMark()
    if fields["outer"] is None:
        return RepeatRequest(fields["conversation"], holder=None, is_held_by_conversation="holds" in fields)
    return RepeatRequest(fields["conversation"], Holder(fields["outer"], fields.get("lineage")))


def ledger(call_ref: CallRef) -> Ledger[HoldsEntry]:
    return Ledger(f"shared/{call_ref}", _parse_entry, is_needed_for_undo=True)


def withheld_flag(call_ref: CallRef) -> Ledger[EmptyEntry]:
    """Return a one-way flag, which is set by closing this empty ledger.

    While the flag is unset, the result is certainly not withheld, so a repeat request need not read all the holds.
    """
    return Ledger(f"withheld/{call_ref}", EmptyEntry.from_fields)


@dataclass(frozen=True, slots=True)
class FullyReleased(MappedEntry):
    """Written just before a call's last hold is released. `result_seq` locates the decision with the call's result."""

    call_id: Annotated[str, JsonKey("call")]
    tool: str
    result_seq: Annotated[int | None, JsonKey("note")]


def fully_released_ledger(rollback_id: str) -> Ledger[FullyReleased]:
    """Return the calls that a resumed rollback must check again, as it may have released their last hold."""
    return Ledger(f"last-released/{rollback_id}", FullyReleased.from_fields)


@dataclass(slots=True)
class HoldState:
    holders: set[Holder] = field(default_factory=lambda: {ORIGINAL_CALLER})
    conversations: set[str] = field(default_factory=set)
    """Labels of the conversations that received the result by repeating the key."""
    was_shared: bool = False
    """Whether the call ever had a holder other than ORIGINAL_CALLER."""
    is_withheld: bool = False
    is_undo_forced: bool = False
    final_release: HoldRelease | None = None
    ended_rollback_ids: set[str] = field(default_factory=set)
    """The rollbacks that have released their conversation's hold."""

    def can_release(self, holder: Holder, rollback_id: str) -> bool:
        """A rollback may be planned again after it has answered. A hold that its conversation took since then stays."""
        return holder in self.holders and not (is_conversation(holder) and rollback_id in self.ended_rollback_ids)

    @property
    def should_undo(self) -> bool:
        return self.is_undo_forced or self.final_release is not None


def fold(entries: Iterable[HoldsEntry], parent_id: str | None, conversation: str | None = None) -> HoldState:
    """Replay the ledger's entries. `parent_id` and `conversation` are the call's own labels."""
    state = HoldState()
    for entry in entries:
        if state.should_undo:
            break
        match entry:
            case RepeatRequest() if not state.is_withheld:
                _apply_repeat_request(state, entry, parent_id, conversation)
            case HoldRelease(is_last=False):
                state.holders.discard(entry.holder)
                if entry.holder == ORIGINAL_CALLER or is_conversation(entry.holder):
                    state.ended_rollback_ids.add(entry.rollback_id)
            case HoldRelease():
                state.holders.discard(entry.holder)
                state.final_release = entry
                state.is_withheld = True
            case ForcedUndo():
                state.is_undo_forced = True
                state.is_withheld = True
            case LegacyWithheldMark():
                state.is_withheld = True
    return state


def _apply_repeat_request(
    state: HoldState, request: RepeatRequest, parent_id: str | None, conversation: str | None
) -> None:
    if request.conversation is not None:
        state.conversations.add(request.conversation)
    if request.holder is not None:
        holder, is_original_caller = request.holder, request.holder.call_id == parent_id
    elif request.is_held_by_conversation:
        holder, is_original_caller = to_conversation_holder(request.conversation), request.conversation == conversation
    else:
        return
    if is_original_caller and ORIGINAL_CALLER in state.holders:
        return  # it repeats its own call
    state.holders.add(holder)
    state.was_shared = True


def build_release(state: HoldState, holder: Holder, rollback_id: str) -> HoldRelease | None:
    """Return the entry that releases the hold, or None if there is nothing to release. Releasing is idempotent."""
    if state.should_undo or not state.can_release(holder, rollback_id):
        return None
    return HoldRelease(holder, rollback_id, is_last=len(state.holders) == 1)
