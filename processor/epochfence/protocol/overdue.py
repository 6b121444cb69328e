"""The rule for overdue calls, which the console, `watch`, `doctor` and the processor's metrics share.

A call is *pending* while it waits for its tool or its undo, and not for an operator. It has time for two attempts, such
as the tool and its undo, and a minute more. After that it is *overdue*. With a timeout of 30 s:

    10:00:00   a booking opens, and its agent dies
    10:01:00   the watchdog dispatches its undo, which nobody runs
    10:02:00   it is overdue. The watchdog's further dispatches do not change that

The time starts again when a call is reopened: for the undo of a late effect, or by an operator's retry.
"""

from typing import NamedTuple

from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Status

_GRACE_MS = 60_000


class PendingCall(NamedTuple):
    since_ms: int
    """When it was opened or reopened."""
    timeout_ms: int
    is_undo_owed: bool

    @property
    def due_at_ms(self) -> int:
        return self.since_ms + 2 * self.timeout_ms + _GRACE_MS

    def is_overdue(self, now_ms: int) -> bool:
        return now_ms > self.due_at_ms


def is_reopened(record: CallRecord) -> bool:
    """Whether a pending call has had a final outcome, or has run out of attempts."""
    return record.status is Status.COMMITTED or record.live_epoch > record.max_epochs


def pending_of_record(record: CallRecord, reopened_at_ms: int | None = None) -> PendingCall:
    """Describe a pending call by its record. That lacks `reopened_at_ms`, so the default is the latest attempt."""
    since_ms = record.live_since_ms if is_reopened(record) else record.opened_at_ms
    return PendingCall(reopened_at_ms or since_ms, record.timeout_ms, record.status is not Status.INFLIGHT)
