"""The error for a request whose deduplication key belongs to a call that is only partly rolled back.

The earlier result can no longer be reused, and the tool cannot run again until the undo is complete.
"""

from epochfence.calls.resources import BusyError
from epochfence.errors import EpochfenceError


class TakenBackInPartError(BusyError):
    """An earlier call with this key is being rolled back, and its undo did not finish within the wait timeout."""

    def __init__(self, earlier: str, *, has_undo: bool) -> None:
        problem = f"an earlier call has this key ({earlier}), and it is being taken back"
        hint = "The key is free after the undo of the whole call"
        if not has_undo:
            hint = "Its tool has no undo, so the key stays taken"
        EpochfenceError.__init__(self, f"{problem}. {hint}")
