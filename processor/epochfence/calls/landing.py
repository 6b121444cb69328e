"""When the requests of a call's tool and undos can no longer take effect. `clients/landing.py` has the rule.

Times use the log's clock, which a process knows only within bounds. So compute such a time from
`CallLog.latest_now_ms`, and compare it with `CallLog.now_ms`.
"""

from epochfence.calls.ledgers import UndoLeaseEntry
from epochfence.calls.ledgers.attempts import LEGACY_UNDO_BARRIER
from epochfence.clients.landing import lands_until_ms as lands_until_ms


def undo_lands_until_ms(newest: UndoLeaseEntry) -> int:
    """Return the time that a call's undos have stored: the running one in its lease, and those that have failed."""
    is_barrier = newest.lease_until_ms == LEGACY_UNDO_BARRIER.lease_until_ms  # it stands for no undo
    return max(0 if is_barrier else newest.lease_until_ms, newest.doubt_until_ms)
