"""The one rule for when a request can no longer take effect (*land*), for tools and undos alike. No I/O.

A function may send a request until its deadline, which is `timeout` after its real start, or for as long as it runs.
The backend may apply the request `settle` later. With timeout=30 s and settle=10 s:

    the function                                    lands until
    starts at 0 s and raises at 2 s, or dies        40 s
    waits 3 s for the log, starts, and raises       43 s
    starts at 0 s and raises at 50 s                60 s
    is a tool that gets a 202 at 2 s, and returns   12 s, because its deadline ends with its success

Times use the log's clock, which a process knows only within bounds. So compute such a time from
`CallLog.latest_now_ms`, and compare it with `CallLog.now_ms`.
"""

from epochfence.protocol.conventions.attempts import LEGACY_UNDO_BARRIER
from epochfence.protocol.conventions.ledgers import UndoLeaseEntry


def lands_until_ms(*, deadline_ms: int, ended_ms: int | None, settle_ms: int) -> int:
    """`ended_ms` is when the function returned or raised, if that is known."""
    return max(deadline_ms, ended_ms or 0) + settle_ms


def undo_lands_until_ms(newest: UndoLeaseEntry) -> int:
    """Return the time that a call's undos have stored: the running one in its lease, and those that have failed."""
    is_barrier = newest.lease_until_ms == LEGACY_UNDO_BARRIER.lease_until_ms  # it stands for no undo
    return max(0 if is_barrier else newest.lease_until_ms, newest.doubt_until_ms)
