"""Tracks an unfinished call, so that clients can schedule its recovery and undo retries.

Every replica passes the processor's decisions to `apply`, so any of them can take over. Take a slow booking:

    event                   verdict   the processor
    ToolCall                OPEN      dispatches the tool, as epoch 1
    Timeout                 FENCE     aborts the call and dispatches its undo, as epoch 2
    Compensation fails      FENCE     dispatches the undo again, as epoch 3
    Compensation succeeds   COMMIT    records the call as undone
    Result of epoch 1       REJECT    learns that the booking exists after all, and dispatches the undo, as epoch 4
    Compensation succeeds   SETTLE    records that this booking is gone

The rejected result leaves an *orphaned effect*, and the call is *unsettled* from then until the SETTLE. Epochs are
limited. If an undo fails in the last one, the verdict is ESCALATE.

Times are those of the decisions, because deadlines and backoffs start when an event is decided, not when it is sent.
"""

from dataclasses import dataclass

from epochfence.conventions.endings import UndoFailure, classify_undo_failure, opens_with_forward_recovery
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Action, Cause, EventType, Outcome, Status, Verdict
from epochfence.wire.event_ids import ReasonCode, parse_event_reason, parse_result_source


@dataclass(slots=True, eq=False, kw_only=True)
class CallProgress:
    """A call's progress until `ends_call` is true."""

    opened_at_ms: int | None = None
    """None if reading started after the call opened."""
    recovers_forward: bool = False
    """Whether the call is known to use forward recovery, which keeps a late success instead of undoing it."""
    aborted_at_ms: int | None = None
    is_cancelled: bool = False
    """Whether the caller or an operator no longer wants the effect."""
    last_result_at_ms: int | None = None
    has_failed_late: bool = False
    """Whether the latest result arrived after the abort and reported that its attempt had no effect."""
    has_late_result_but_no_epoch: bool = False
    """Whether an orphaned effect needs an undo, but the call has run out of epochs."""
    is_escalated: bool = False
    is_restored: bool = False
    """Whether the call was open at a recovery point, so that the log lacks whatever happened to it afterwards."""
    undo_failures: int = 0
    """Failed attempts since the undo was last requested."""
    first_failed_at_ms: int = 0
    last_failed_at_ms: int = 0
    attempt_seq: int = 0
    """The `seq` of the latest dispatch or failure, which identifies the next undo attempt across replicas."""

    def apply(self, decision: Decision, at_ms: int) -> None:
        """Apply the call's next decision. `at_ms` is the decision's timestamp in the log."""
        if decision.dispatch is not None:
            self._apply_dispatch(decision, decision.dispatch.action, at_ms)
        if decision.event is EventType.RESULT:
            self._apply_result(decision, at_ms)
        elif _is_undo_failure(decision):
            self._apply_undo_failure(decision, at_ms)
        if decision.is_lost_outcome:
            self._apply_restore(decision, at_ms)
        self.is_cancelled |= is_cancellation(decision)
        self.is_escalated |= decision.verdict is Verdict.ESCALATE or decision.status is Status.ESCALATED

    def _apply_dispatch(self, decision: Decision, action: Action, at_ms: int) -> None:
        self.is_escalated = False
        self.has_late_result_but_no_epoch = False
        self.attempt_seq = decision.seq
        if action is Action.CALL:
            self.opened_at_ms = at_ms
            self.recovers_forward = opens_with_forward_recovery(decision)
            return
        self.aborted_at_ms = self.aborted_at_ms or at_ms
        if is_new_undo_request(decision):
            self.undo_failures = 0

    def _apply_restore(self, decision: Decision, at_ms: int) -> None:
        self.is_restored = True
        self.aborted_at_ms = self.aborted_at_ms or at_ms
        if decision.opens_call:
            self.opened_at_ms = at_ms
            self.recovers_forward = opens_with_forward_recovery(decision)

    def _apply_result(self, decision: Decision, at_ms: int) -> None:
        self.last_result_at_ms = at_ms
        self.recovers_forward |= parse_result_source(decision) is not None  # if reading started after the call opened
        is_late = decision.verdict is Verdict.REJECT and decision.epoch == 1
        self.has_failed_late = is_late and decision.outcome is Outcome.FAILURE and not decision.unsettled
        self.has_late_result_but_no_epoch |= is_out_of_epochs(decision)

    def _apply_undo_failure(self, decision: Decision, at_ms: int) -> None:
        if not self.undo_failures:
            self.first_failed_at_ms = at_ms
        self.undo_failures += 1
        self.last_failed_at_ms = at_ms
        self.attempt_seq = decision.seq


def _is_undo_failure(decision: Decision) -> bool:
    return decision.event is EventType.COMPENSATION and decision.verdict in (Verdict.FENCE, Verdict.ESCALATE)


def _classify_failure(decision: Decision) -> UndoFailure | None:
    return classify_undo_failure(parse_event_reason(decision.input.event_id)) if _is_undo_failure(decision) else None


def is_transient_undo_failure(decision: Decision) -> bool:
    return _classify_failure(decision) is UndoFailure.PASSING


def is_missing_undo(decision: Decision) -> bool:
    """Whether a compensator has answered that the call's tool has no undo."""
    return _classify_failure(decision) is UndoFailure.NO_UNDO


def is_uneventful(decision: Decision) -> bool:
    """Whether the decision is about no call or an open one, or accepts a result that directly follows the opening.

    Nearly all decisions are. None of them starts or ends an undo, a recovery or an escalation.
    """
    if decision.status is None or decision.status is Status.INFLIGHT:
        return True
    is_first_result = decision.call_seq == 2 and decision.event is EventType.RESULT
    return is_first_result and decision.verdict is Verdict.COMMIT and parse_result_source(decision) is None


def ends_call(decision: Decision) -> bool:
    """Whether the call now has its outcome, and nothing is left to undo."""
    return decision.verdict in (Verdict.COMMIT, Verdict.SETTLE) and not decision.unsettled


def is_out_of_epochs(decision: Decision) -> bool:
    """Whether this decision finds an orphaned effect that is due an undo, yet dispatches none."""
    return decision.orphaned_effect and decision.unsettled and decision.dispatch is None


def is_new_undo_request(decision: Decision) -> bool:
    """False for a retry: after an undo failed, or the processor's watchdog found it overdue."""
    return decision.event is not EventType.COMPENSATION and decision.cause is not Cause.WATCHDOG


def is_cancellation(decision: Decision) -> bool:
    """Whether the decision accepts a cancellation, which a caller or operator sends as a Timeout event."""
    if decision.event is not EventType.TIMEOUT or decision.verdict is Verdict.REJECT or decision.is_lost_outcome:
        return False
    if decision.cause is Cause.OPERATOR:
        # Such a Timeout also serves to obtain a new epoch, in which to handle a late result or an operator's decision.
        code = parse_event_reason(decision.input.event_id).code
        return code not in (ReasonCode.LATE_RESULT, ReasonCode.OPERATOR_EPOCH)
    return decision.cause is Cause.CANCELLED
