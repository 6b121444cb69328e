"""The ledger `tries/<call>` of a finishing call. A call that answers in time has no entry.

Each entry is the whole state, and is appended with an expected count. So the ledger orders all that replicas do about
the call: one of them starts the next try, and a call is either kept or undone, never both.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Self

from epochfence.protocol.conventions.ledgers import CallRef, Fields, Ledger, UndoLeaseEntry

FIRST_LEASE = -1
"""A value of `runs_until_ms` from a writer that did not know the timeout.

The first try then keeps the lease that it had without an entry.
"""

BARS_OLDER_REPLICAS = UndoLeaseEntry(runs_until_ms=2**62)
"""The first entry in the call's ledger `undos`, written before the first entry of its tries, or earlier.

It is a turn that never ends. Version 0.3.0 does not know finishing, and it runs no undo during another process's turn.
"""


class Ending(StrEnum):
    """The end of the finishing. After it no try begins."""

    KEPT = "kept"
    """An answer came after the fence, and the effect stays."""
    ABSENT = "absent"
    """No try has had an effect, and none can still have one."""
    DROPPED = "dropped"
    """The doubt cannot be ended. The call is undone, or it needs an operator."""
    TAKEN_BACK = "taken back"
    """The effect is not wanted any more. The call is undone, or it needs an operator."""


@dataclass(frozen=True, slots=True)
class Tries:
    """The tries of a call. Times are the log's."""

    begun: int = 1
    """The number of the newest try."""
    runs_until_ms: int = 0
    """The end of the lease of a try that runs, or 0 if no try runs. Its process renews the lease."""
    lands_until_ms: int = 0
    """A request of a try that has ended, or has lost its lease to another try, may land until this time."""
    ending: Ending | None = None
    answer_seq: int | None = None
    """For KEPT: the `seq` of the decision whose dispatch has the answer."""
    retry_after_ms: int = 0
    """The backend wants no request before this time."""

    def to_fields(self) -> dict[str, Any]:
        """The JSON object that is stored."""
        return {
            "begun": self.begun,
            "runs_until_ms": self.runs_until_ms,
            "lands_until_ms": self.lands_until_ms,
            "ending": self.ending,
            "answer_seq": self.answer_seq,
            **({"retry_after_ms": self.retry_after_ms} if self.retry_after_ms else {}),
        }

    @classmethod
    def from_fields(cls, fields: Fields) -> Self:
        """Read a stored entry."""
        ending = None if fields["ending"] is None else Ending(fields["ending"])
        return cls(
            fields["begun"],
            fields["runs_until_ms"],
            fields["lands_until_ms"],
            ending,
            fields["answer_seq"],
            fields.get("retry_after_ms", 0),
        )


def tries(call: CallRef) -> Ledger[Tries]:
    """The ledger of a call's tries."""
    return Ledger(f"tries/{call}", Tries.from_fields)
