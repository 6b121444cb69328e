"""Wrap the production state machine (the *fold*) for the model checker, and check each transition.

Call records are stripped of counters and timestamps, which no transition depends on, and then interned as integer ids.
Equivalent records reached by different paths thus become one state.

A call's attempts are numbered by *epoch*, and the current one is *live*. A *dispatch* orders the tool or its undo to
run. A *fence* ends the live epoch and starts the next. A call *commits* when the outcome of one epoch is accepted.
"""

from dataclasses import fields
from typing import NamedTuple

from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import KEPT_EXECUTION_ID, Event, Input, ToolCall
from epochfence.protocol.fold import R6_ILL_FORMED_UNKNOWN, R7_UNKNOWN_CALL, match_row
from epochfence.protocol.invariants import InvariantError
from epochfence.protocol.partition import Partition
from epochfence.protocol.records import CallRecord, copy_record
from epochfence.protocol.vocabulary import Action, Kind, Outcome, Reason, Status, Verdict
from epochfence.simulation.simulate import summarize_decision
from epochfence.wire.schemas import TOPIC_BY_EVENT_CLASS

_FIELDS = tuple(field.name for field in fields(CallRecord))

NO_ROW = 0
NO_RECORD = 0  # the record id of a call that does not exist yet


class FoldResult(NamedTuple):
    next_record_id: int
    dispatch: Dispatch | None
    commits_result: bool  # as opposed to a compensation, whose outcome is OK
    row: int  # of the transition table, or NO_ROW if validation rejected the event first
    violation: str | None
    summary: str  # the decision as `simulate` prints it, or "" if an invariant failed


class InterningFold:
    """Applies events to call records, which are identified by their index in `records`."""

    def __init__(self, call: ToolCall, forbid_double_compensation: bool) -> None:
        self.call = call
        self._forbid_double_compensation = forbid_double_compensation
        self._record_ids: dict[tuple[object, ...], int] = {}
        self.records: list[CallRecord | None] = [None]
        self._parameters = Parameters()
        self.fold_count = 0

    def step(self, record_id: int, event: Event) -> FoldResult:
        """Apply an event to a record. An InvariantError is returned as a violation."""
        before = self.records[record_id]
        self.fold_count += 1
        partition = Partition(self._parameters)
        if before is not None:
            # Expiry is not explored: stream time never advances.
            partition.load([before])
        row = match_row(before, event, self._parameters.max_body_bytes)
        try:
            decision = decide_and_commit(partition, event)
        except InvariantError as error:
            # Strip the log position, which is meaningless here.
            reason = str(error).rpartition(" (")[0]
            return FoldResult(record_id, None, False, row.number, f"an invariant of the fold: {reason}", "")
        after = partition.calls.get(self.call.call_id)
        is_unknown_call = row.number in (R6_ILL_FORMED_UNKNOWN.number, R7_UNKNOWN_CALL.number)
        passed_validation = is_unknown_call or decision.call_seq > 0  # only a known call numbers its decisions
        return FoldResult(
            next_record_id=self.intern(after),
            dispatch=decision.dispatch,
            commits_result=decision.verdict is Verdict.COMMIT and decision.committed_outcome is not Outcome.OK,
            row=row.number if passed_validation else NO_ROW,
            violation=self._find_violation(before, after, decision),
            summary=summarize_decision(decision),
        )

    def intern(self, record: CallRecord | None) -> int:
        if record is None:
            return NO_RECORD
        normalized = _normalize(record)
        values = tuple(getattr(normalized, name) for name in _FIELDS)
        record_id = self._record_ids.get(values)
        if record_id is None:
            record_id = self._record_ids[values] = len(self.records)
            self.records.append(normalized)
        return record_id

    def _find_violation(self, before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
        if violation := _check_transition(before, after, decision):
            return violation
        if (
            self._forbid_double_compensation
            and decision.reason is Reason.DOUBLE_COMPENSATION
            and not _races_keep(before, decision)
        ):
            return "a double compensation was reported for an honest compensator"
        dispatch = decision.dispatch
        if dispatch is not None and (dispatch.tool, dispatch.arguments) != (self.call.tool, self.call.arguments):
            return "a dispatch has another tool or other arguments than the call"
        return None


def decide_and_commit(partition: Partition, event: Event) -> Decision:
    # Each event has offset 0, so an opened call has incarnation 0, and every other incarnation is wrong.
    topic = "epochfence." + TOPIC_BY_EVENT_CLASS[type(event)]
    position = Input(topic, partition=0, offset=0, timestamp_ms=0, event_id=event.event_id)
    key = event.call_id.encode()
    decision = partition.decide(event, key, event.call_id, is_correct_partition=True, origin=position)
    partition.end_transaction(now_ms=None)
    partition.commit()  # the transaction, not the call
    return decision


def _races_keep(before: CallRecord | None, decision: Decision) -> bool:
    """Whether an operator's keep and an undo both answer OK. That is reported, although the undo ran once."""
    return decision.execution_id == KEPT_EXECUTION_ID or (before is not None and before.is_kept)


def _normalize(record: CallRecord) -> CallRecord:
    normalized = copy_record(record)
    normalized.seq = normalized.call_seq = normalized.opened_at_ms = normalized.live_since_ms = 0
    normalized.commit_seq = None if record.commit_seq is None else 0
    normalized.closed_at_ms = None if record.closed_at_ms is None else 0
    # These fields are only copied into dispatches.
    normalized.evidence = None  # a late result's payload
    normalized.calls_sent = normalized.compensations_sent = 0
    # Orphans are the effects of rejected results. Their order matters only beyond 32, which does not occur here.
    normalized.remembered_orphans = tuple(sorted(record.remembered_orphans))
    return normalized


def _check_transition(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
    """Return the first violated property, or None. This is independent of the fold's own invariant checks."""
    if before is None:
        return _check_dispatch(decision, previous_epoch=0, was_compensating=False)
    commits = decision.verdict is Verdict.COMMIT
    has_committed = before.committed_epoch is not None
    if has_committed and (commits or after is None or after.committed_epoch != before.committed_epoch):
        return "a second epoch committed"
    if after is None or after.live_epoch < before.live_epoch:
        return "the live epoch fell"
    if violation := _check_dispatch(decision, before.live_epoch, was_compensating=before.kind is Kind.COMPENSATION):
        return violation
    if commits and decision.epoch != before.live_epoch:
        return f"epoch {decision.epoch} committed while {before.live_epoch} was live"
    if decision.dispatch is not None and (decision.starts_epoch_by_hand or (before.is_kept and decision.cause is None)):
        return "an undo was dispatched for an effect that an operator keeps"
    is_answerable = decision.dispatch is not None or decision.starts_epoch_by_hand
    if after.live_epoch > before.live_epoch and not is_answerable and decision.status is not Status.CANCELLED:
        return "an epoch was raised without a dispatch"
    return None


def _check_dispatch(decision: Decision, previous_epoch: int, *, was_compensating: bool) -> str | None:
    dispatch = decision.dispatch
    if dispatch is None:
        return None
    if dispatch.epoch <= previous_epoch or dispatch.epoch != decision.live_epoch:
        dispatched = f"a {dispatch.action} was dispatched in epoch {dispatch.epoch}"
        return f"{dispatched}, and no fence ended epoch {previous_epoch} before"
    if dispatch.action is Action.CALL and was_compensating:
        return "a CALL was dispatched after a compensation"
    return None
