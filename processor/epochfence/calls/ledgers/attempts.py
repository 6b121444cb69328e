"""The ledger in which replicas coordinate retries of a call whose outcome is in doubt.

Each entry holds the complete state and is appended with an expected entry count (compare-and-set). So only one replica
starts the next attempt, and a call is either kept or undone, never both. A call that returns on time has no entries.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from epochfence.calls.ledgers import Ledger, UndoLeaseEntry
from epochfence.calls.ledgers.json_mapping import JsonKey, MappedEntry
from epochfence.wire.call_names import CallRef

ATTEMPTS_PREFIX = "tries/"
IMPLICIT_FIRST_LEASE = -1
"""A `lease_until_ms` from a writer that does not know the timeout. Readers substitute the first attempt's lease."""

LEGACY_UNDO_BARRIER = UndoLeaseEntry(lease_until_ms=2**62)
"""Releases 0.4.0 to 0.9.0 wrote this as a finishing call's first undo lease. It stands for no undo, so skip it."""


class AttemptOutcome(StrEnum):
    """How retrying ended. No attempt starts once this is set."""

    KEPT = "kept"
    """A result arrived after the call was fenced, and its effect is kept."""
    NO_EFFECT = "absent"
    """No attempt had an effect, and none still can."""
    UNKNOWN = "dropped"
    """The outcome could not be determined. The call is undone or escalated."""
    ROLLED_BACK = "taken back"
    """The effect is no longer wanted. The call is undone or escalated."""


def _parse_outcome(stored: str | None) -> AttemptOutcome | None:
    return None if stored is None else AttemptOutcome(stored)


@dataclass(frozen=True, slots=True)
class Attempts(MappedEntry):
    """A call's retry state. Times use the log's clock."""

    started_count: Annotated[int, JsonKey("begun", required=True)] = 1
    lease_until_ms: Annotated[int, JsonKey("runs_until_ms", required=True)] = 0
    """When the running attempt's lease expires unless renewed, or 0 if no attempt is running."""
    lands_until_ms: Annotated[int, JsonKey(required=True)] = 0
    """An attempt that has ended or lost its lease may still take effect at the backend until this time."""
    outcome: Annotated[AttemptOutcome | None, JsonKey("ending", parse=_parse_outcome, required=True)] = None
    result_seq: Annotated[int | None, JsonKey("answer_seq", required=True)] = None
    """For KEPT: the `seq` of the decision whose dispatch carries the result."""
    retry_after_ms: int = 0
    """The earliest time for the next attempt, as requested by the backend."""


def attempts_ledger(call_ref: CallRef) -> Ledger[Attempts]:
    return Ledger(f"{ATTEMPTS_PREFIX}{call_ref}", Attempts.from_fields)
