"""Tracks an unfinished call, so that clients can schedule its recovery and undo retries.

Times here are those of the decisions, because deadlines and backoffs start when an event is decided. `CallView` uses
event times, which can be much earlier. A dispatch is a decision's instruction to run the tool or its undo. Each one
starts an epoch, and a call has a limited number of epochs.
"""

from dataclasses import dataclass

from epochfence.protocol.conventions.finishing import finished_by, opens_finishing_call
from epochfence.protocol.conventions.remarks import Why, remark_of
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, Cause, EventType, Outcome, Status, Verdict


@dataclass(slots=True, eq=False, kw_only=True)
class CallProgress:
    """A call's progress from the decision that opened or reopened it until `ends_call` is true."""

    opened_ms: int | None = None
    """None if reading started after the call opened."""
    finishes: bool = False
    """Whether the call is known to use forward recovery: if in doubt, it is completed instead of undone."""
    given_up_ms: int | None = None
    is_cancelled: bool = False
    """Whether the caller or an operator no longer wants the effect."""
    heard_ms: int | None = None
    has_failed_late: bool = False
    """Whether the latest result arrived after the abort and reported that its attempt had no effect."""
    needs_epoch: bool = False
    """Whether a late effect needs an undo, but the call has run out of epochs."""
    is_escalated: bool = False
    failures: int = 0
    """Failed attempts since the undo was last requested."""
    first_failed_ms: int = 0
    failed_ms: int = 0
    try_seq: int = 0
    """The `seq` of the latest dispatch or failure, which identifies the next undo attempt across replicas."""

    def take(self, decision: Decision, at_ms: int) -> None:
        """Apply the call's next decision. `at_ms` is the decision's timestamp in the log."""
        if decision.dispatch is not None:
            self._take_dispatch(decision, decision.dispatch.action, at_ms)
        if decision.event is EventType.RESULT:
            self._take_result(decision, at_ms)
        elif decision.event is EventType.COMPENSATION and decision.verdict in (Verdict.FENCE, Verdict.ESCALATE):
            self._take_failure(decision, at_ms)
        self.is_cancelled |= cancels(decision)
        self.is_escalated |= decision.verdict is Verdict.ESCALATE or decision.status is Status.ESCALATED

    def _take_dispatch(self, decision: Decision, action: Action, at_ms: int) -> None:
        self.is_escalated = False
        self.needs_epoch = False
        self.try_seq = decision.seq
        if action is Action.CALL:
            self.opened_ms = at_ms
            self.finishes = opens_finishing_call(decision)
            return
        self.given_up_ms = self.given_up_ms or at_ms
        if asks_for_new_undo(decision):
            self.failures = 0

    def _take_result(self, decision: Decision, at_ms: int) -> None:
        self.heard_ms = at_ms
        self.finishes |= finished_by(decision) is not None
        is_late = decision.verdict is Verdict.REJECT and decision.epoch == 1
        self.has_failed_late = is_late and decision.outcome is Outcome.FAILURE and not decision.unsettled
        self.needs_epoch |= lacks_epoch(decision)

    def _take_failure(self, decision: Decision, at_ms: int) -> None:
        if not self.failures:
            self.first_failed_ms = at_ms
        self.failures += 1
        self.failed_ms = at_ms
        self.try_seq = decision.seq


def ends_call(decision: Decision) -> bool:
    """Whether neither the tool nor the undo of a call has work left after this decision."""
    return decision.verdict in (Verdict.COMMIT, Verdict.SETTLE) and not decision.unsettled


def lacks_epoch(decision: Decision) -> bool:
    """Whether the decision reports a late effect, and could not dispatch its undo because no epoch was left."""
    return decision.orphaned_effect and decision.unsettled and decision.dispatch is None


def asks_for_new_undo(decision: Decision) -> bool:
    """Whether the undo that this decision dispatches is a new request and not a retry."""
    return decision.event is not EventType.COMPENSATION and decision.cause is not Cause.WATCHDOG


def cancels(decision: Decision) -> bool:
    """Whether the decision accepts a cancellation, which a caller or operator sends as a Timeout event."""
    if decision.event is not EventType.TIMEOUT or decision.verdict is Verdict.REJECT:
        return False
    if decision.cause is Cause.OPERATOR:
        return remark_of(decision.input.event_id).why not in (Why.LATE_ANSWER, Why.KEEPING)
    return decision.cause is Cause.CANCELLED
