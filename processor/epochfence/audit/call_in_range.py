"""Follows one call through the time range of an incident report, to learn since when it has been waiting.

Suppose a booking times out, is undone, and then succeeds after all. That *orphaned effect* waits for another undo.
`CallView` derives such states from the processor's decisions. This module adds the times at which they began.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from epochfence.audit.archive import Decided
from epochfence.audit.report import Report, ReportedCallId, WaitingCall
from epochfence.protocol.vocabulary import EventType, Reason, Status, Verdict
from epochfence.stories.call_view import CallView


class WaitStart(NamedTuple):
    timestamp_ms: int
    may_predate_range: bool


@dataclass(slots=True)
class CallInRange:
    """A call's current view, plus the timestamps of its state changes within the range."""

    partition: int
    view: CallView
    epoch_start_ms: dict[int, int] = field(default_factory=dict)
    """When each epoch (an attempt at the tool or its undo) was dispatched."""
    auto_undo_wait: WaitStart | None = None
    """Set while an orphaned effect awaits its automatic undo."""
    escalation_wait: WaitStart | None = None
    """Set while the call has used up its epochs, and awaits an operator."""
    operator_undo_wait: WaitStart | None = None
    """Set while an orphaned effect is only reported, and gets no automatic undo."""
    pending_orphans: int = 0
    """Orphaned effects that have not been undone yet."""
    compensation_offset: int | None = None
    """The input offset of the successful undo that ended the call."""

    def apply(self, decided: Decided) -> None:
        decision = decided.decision
        view = self.view
        is_first_in_range = view.status is None
        view.take(decision)
        if decision.dispatch is not None or decision.starts_epoch_by_hand:
            self.epoch_start_ms[decision.live_epoch] = decision.input.timestamp_ms
        if decision.verdict is Verdict.COMMIT and decision.event is EventType.COMPENSATION:
            self.compensation_offset = decision.input.offset
        # WRONG_INCARNATION means that the effect belongs to another call with the same id.
        if decision.orphaned_effect and decision.reason is not Reason.WRONG_INCARNATION:
            self.pending_orphans += 1
        # `call_seq` numbers a call's decisions from 1. If the range omits some, the call may have been waiting already.
        now = WaitStart(decided.timestamp_ms, may_predate_range=is_first_in_range and decision.call_seq > 1)
        self.auto_undo_wait = _update_wait_start(view.unsettled, self.auto_undo_wait, now)
        self.escalation_wait = _update_wait_start(view.status is Status.ESCALATED, self.escalation_wait, now)
        # The view knows of a reported effect only from the decision that reports it, so that is in the range.
        exactly_now = WaitStart(decided.timestamp_ms, may_predate_range=False)
        is_reported = view.reported_in_epoch is not None
        self.operator_undo_wait = _update_wait_start(is_reported, self.operator_undo_wait, exactly_now)

    def add_waits_to(self, report: Report) -> None:
        """Add the call to the report's list for each wait that has not ended."""
        view = self.view
        # An effect is only flagged if the arguments for its undo are gone, so that it must be undone by hand.
        operator_list = report.flagged if view.is_only_flagged else report.reported
        for start, calls in (
            (self.auto_undo_wait, report.unsettled),
            (self.escalation_wait, report.escalated),
            (self.operator_undo_wait, operator_list),
        ):
            if start is not None:
                since_ms, may_predate_range = start
                wait_ms = report.as_of_ms - since_ms
                call = WaitingCall(self.reported_id, view.status, view.live_epoch, since_ms, wait_ms, may_predate_range)
                calls.append(call)

    @property
    def reported_id(self) -> ReportedCallId:
        return ReportedCallId(self.partition, self.view.call_id, self.view.incarnation, self.view.tool or None)

    @property
    def are_orphans_undone(self) -> bool:
        """Whether the call has its final outcome, and each of its orphaned effects is undone."""
        return self.view.status is Status.COMMITTED and not self.view.unsettled and self.operator_undo_wait is None


def _update_wait_start(is_waiting: bool, earlier: WaitStart | None, now: WaitStart) -> WaitStart | None:
    if not is_waiting:
        return None
    return earlier or now
