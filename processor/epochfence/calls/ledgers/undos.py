"""Ledgers (append-only lists in the log) that record which calls to undo, and which process is undoing them.

If `book_trip` calls `book_hotel`, undoing that parent must undo the nested call too, perhaps days later in another
process. By then the hotel call's state may have expired. So entries store a `seq`, the sequence number of the log
record that holds the call's result.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from epochfence.calls.ledgers.base import EmptyEntry, Ledger, PrivateFields
from epochfence.calls.ledgers.json_mapping import JsonKey, MappedEntry
from epochfence.wire.call_names import CallRef, to_nested_ledger_name

NOTHING_TO_UNDO: Final = 0
"""Stored instead of a result's `seq` for a call that leaves no effect."""


@dataclass(frozen=True, slots=True)
class NestedCallEntry(MappedEntry):
    """A call was requested inside a parent call. When it ends, a second entry adds `result_seq`."""

    call_id: Annotated[str, JsonKey("call")]
    tool: str
    parent_id: Annotated[str, JsonKey("outer")]
    result_seq: Annotated[int | None, JsonKey("note")] = None
    """Where the result is in the log, or NOTHING_TO_UNDO."""


def nested_calls(nested_ledger_id: str) -> Ledger[NestedCallEntry]:
    """Return the ledger of the calls that a tool made. Its undo closes the ledger, so that it misses none of them.

    The id is the parent's `CallRef` as a string. A tool that pauses for user input continues as a new call, but keeps
    its original ledger.
    """
    return Ledger(to_nested_ledger_name(nested_ledger_id), NestedCallEntry.from_fields, is_needed_for_undo=True)


@dataclass(frozen=True, slots=True)
class RollbackIndexEntry(MappedEntry):
    """Maps call_ids to the `seq` of their result, or to NOTHING_TO_UNDO. Later entries win."""

    result_seqs: Annotated[Mapping[str, int], JsonKey("notes", parse=dict)]


def rollback_index(rollback_id: str) -> Ledger[RollbackIndexEntry]:
    """Return the ledger that lets a rollback, or a parent's undo, find calls that expire while it runs."""
    return Ledger(f"reach/{rollback_id}", RollbackIndexEntry.from_fields)


def undo_opened(call_ref: CallRef) -> Ledger[EmptyEntry]:
    """Return a flag that is set (closed) once a successful call's undo has started, and outlives that undo's state."""
    return Ledger(f"undo-opened/{call_ref}", EmptyEntry.from_fields)


def older_record(call_ref: CallRef) -> Ledger[EmptyEntry]:
    """Return a flag that is set (closed) if the call's tool was told "already exists", and its undo goes by name."""
    return Ledger(f"older-record/{call_ref}", EmptyEntry.from_fields)


@dataclass(frozen=True, slots=True)
class UndoLeaseEntry(MappedEntry):
    """An undo's progress, written on taking or releasing the lease that lets only one process run it at a time.

    A timed-out booking may still arrive after it was cancelled. So the undo is repeated in numbered *stages*, the last
    one when the booking can no longer arrive. Each stage may need several attempts. Times use the log's clock.
    """

    key: Annotated[str, JsonKey(keep_empty=True)] = ""
    """The undo's idempotency key. A late result changes it, which resets `completed_stage`."""
    completed_stage: Annotated[int, JsonKey("done", keep_empty=True)] = 0
    doubt_until_ms: Annotated[int, JsonKey(keep_empty=True)] = 0
    """A failed attempt may still take effect until this time."""
    lease_until_ms: Annotated[int, JsonKey("runs_until_ms")] = 0
    """0 if no process is running the undo."""
    refusal_reason: Annotated[str | None, JsonKey("refused")] = None
    """Set if the undo failed in a way that a retry cannot fix."""
    refused_epoch: int | None = None
    """The call's epoch at that failure, unless 0.3.0 wrote the entry. The undo may be tried again in a later epoch."""
    failed_attempt_seq: Annotated[int, JsonKey("failed_try")] = 0
    """Identifies a failed attempt by the log record that triggered it, so that other processes do not repeat it."""
    failed_at_ms: Annotated[int, JsonKey("failed_ms")] = 0
    is_settling: Annotated[bool, JsonKey("settling")] = False
    """A success is undone, and will be once more in case its effect lands late. A rollback need not wait for that."""


def undo_leases(call_ref: CallRef) -> Ledger[UndoLeaseEntry]:
    """Return the ledger of the leases to undo a call. Append with an expected count."""
    return Ledger(f"undos/{call_ref}", UndoLeaseEntry.from_fields, private=PrivateFields(("refused",), call=call_ref))


@dataclass(frozen=True, slots=True)
class UndoInDoubt(MappedEntry):
    """A request of this call's undo may still take effect. Its `undo_leases` say until when."""

    call_id: Annotated[str, JsonKey("call")]
    incarnation: int


def undos_in_doubt(scope: str) -> Ledger[UndoInDoubt]:
    """Return the ledger of a tool or MCP server from which a new process learns of the undos of closed calls."""
    return Ledger(f"undos-in-doubt/{scope}", UndoInDoubt.from_fields)
