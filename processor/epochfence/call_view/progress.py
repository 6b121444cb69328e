"""How far an unfinished call has come, for the clients that must end it: `CallProgress.take(decision, at_ms)`.

`CallView` has the times of the events, which users ask for. A deadline or a backoff begins with a decision, which may
come much later than its event. So the times here are those of the decisions.
"""

from dataclasses import dataclass

from epochfence.protocol.conventions.finishing import finished_by, opens_finishing_call
from epochfence.protocol.conventions.remarks import Why, remark_of
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, Cause, EventType, Outcome, Status, Verdict


@dataclass(slots=True, eq=False, kw_only=True)
class CallProgress:
    """One call, from the decision that has opened it, or opened it again, until `ends_call`."""

    opened_ms: int | None = None
    """None if the reading began after the call had opened."""
    finishes: bool = False
    """Whether it is known to be a finishing call."""
    given_up_ms: int | None = None
    is_cancelled: bool = False
    """Whether a caller or an operator has said that its effect is not wanted."""
    heard_ms: int | None = None
    """When the newest answer of its tool came."""
    has_failed_late: bool = False
    """Whether that answer came after the fence, and says that its try had no effect."""
    needs_epoch: bool = False
    """A late answer came when no epoch was left."""
    is_escalated: bool = False
    failures: int = 0
    """The failures of its undo, since the undo was last asked for."""
    first_failed_ms: int = 0
    failed_ms: int = 0
    try_seq: int = 0
    """The `seq` of the newest dispatch or failure. It names the next try of the undo in all replicas."""

    def take(self, decision: Decision, at_ms: int) -> None:
        """Add the next decision about the call. `at_ms` is its time in the log."""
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
    """Whether the compensation that this decision releases is a new request, and not a retry."""
    return decision.event is not EventType.COMPENSATION and decision.cause is not Cause.WATCHDOG


def cancels(decision: Decision) -> bool:
    """Whether the decision accepts a Timeout by which a caller or an operator gives up the effect of the call."""
    if decision.event is not EventType.TIMEOUT or decision.verdict is Verdict.REJECT:
        return False
    if decision.cause is Cause.OPERATOR:
        return remark_of(decision.input.event_id).why not in (Why.LATE_ANSWER, Why.KEEPING)
    return decision.cause is Cause.CANCELLED
