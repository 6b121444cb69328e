"""Wrap the production state machine (the *fold*) for the model checker, and check each transition.

Call records are stripped of counters and timestamps, which no transition depends on, and then interned as integer ids.
Equivalent records reached by different paths thus become one state.
"""

from collections.abc import Callable
from dataclasses import fields
from typing import NamedTuple

from epochfence.protocol.admission import Parameters
from epochfence.protocol.decisions import Decision, Dispatch
from epochfence.protocol.events import Event, Input, ToolCall
from epochfence.protocol.fold import match_row
from epochfence.protocol.invariants import InvariantError
from epochfence.protocol.partition import Partition
from epochfence.protocol.records import CallRecord, copy_record
from epochfence.protocol.vocabulary import Action, Kind, Outcome, Reason, Status, Verdict
from epochfence.simulation.simulate import snapshot
from epochfence.wire.schemas import TOPIC_OF_EVENT

_FIELDS = tuple(field.name for field in fields(CallRecord))

NO_RECORD = 0
"""The record id of a call that does not exist yet."""


class FoldResult(NamedTuple):
    """The outcome of applying one event to a record."""

    after: int
    dispatch: Dispatch | None
    commits_result: bool
    row: int
    """The matching row of the transition table, or 0 if validation rejected the event first."""
    broken: str | None
    said: str
    """The decision as `simulate` prints it, or "" if an invariant failed."""


class Folding:
    """Applies events to call records, which are identified by their index in `records`."""

    def __init__(self, call: ToolCall, double_compensation_is_wrong: bool) -> None:
        self.call = call
        self._double_is_wrong = double_compensation_is_wrong
        self._numbers: dict[tuple[object, ...], int] = {}
        self.records: list[CallRecord | None] = [None]
        self._parameters = Parameters()
        self.folds = 0

    def step(self, number: int, event: Event) -> FoldResult:
        """Apply an event to a record. An InvariantError is returned as a violation."""
        before = self.records[number]
        self.folds += 1
        partition = Partition(self._parameters)
        if before is not None:
            # Expiry is not explored: stream time never advances.
            partition.load([before])
        row = match_row(before, event, self._parameters.max_body_bytes)
        try:
            decision = decide(partition, event)
        except InvariantError as error:
            # Strip the log position, which is meaningless here.
            why = str(error).rpartition(" (")[0]
            return FoldResult(number, None, False, row.number, f"an invariant of the fold: {why}", "")
        after = partition.calls.get(self.call.call_id)
        # Rows 6 and 7 handle unknown calls, so their decisions have no call_seq.
        admitted = decision.call_seq > 0 or row.number in (6, 7)
        return FoldResult(
            self.number_of(after),
            decision.dispatch,
            decision.verdict is Verdict.COMMIT and decision.committed_outcome is not Outcome.OK,
            row.number if admitted else 0,
            self._broken(before, after, decision),
            snapshot(decision),
        )

    def number_of(self, record: CallRecord | None) -> int:
        if record is None:
            return NO_RECORD
        plain = _without_numbering(record)
        values = tuple(getattr(plain, name) for name in _FIELDS)
        number = self._numbers.get(values)
        if number is None:
            number = self._numbers[values] = len(self.records)
            self.records.append(plain)
        return number

    def _broken(self, before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
        for prop in LOG_PROPERTIES:
            broken = prop(before, after, decision)
            if broken is not None:
                return broken
        if self._double_is_wrong and decision.reason is Reason.DOUBLE_COMPENSATION:
            return "a double compensation was reported for an honest compensator"
        dispatch = decision.dispatch
        if dispatch is not None and (dispatch.tool, dispatch.arguments) != (self.call.tool, self.call.arguments):
            return "a dispatch has another tool or other arguments than the call"
        return None


def decide(partition: Partition, event: Event) -> Decision:
    # Each event has offset 0, so an opened call has incarnation 0, and every other incarnation is wrong.
    at = Input("epochfence." + TOPIC_OF_EVENT[type(event)], 0, 0, 0, event.event_id)
    decision = partition.decide(event, event.call_id.encode(), event.call_id, True, at)
    partition.end_transaction(None)
    partition.commit()
    return decision


def _without_numbering(record: CallRecord) -> CallRecord:
    plain = copy_record(record)
    plain.seq = plain.call_seq = plain.opened_at_ms = plain.live_since_ms = 0
    plain.commit_seq = None if record.commit_seq is None else 0
    plain.closed_at_ms = None if record.closed_at_ms is None else 0
    # These fields are only copied into dispatches.
    plain.evidence = None
    plain.calls_sent = plain.compensations_sent = 0
    # Their order only matters when a call has more than 32, which does not occur here.
    plain.remembered_orphans = tuple(sorted(record.remembered_orphans))
    return plain


LogProperty = Callable[[CallRecord | None, CallRecord | None, Decision], str | None]


def _one_commit(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
    if before is None or before.committed_epoch is None:
        return None
    if decision.verdict is Verdict.COMMIT or after is None or after.committed_epoch != before.committed_epoch:
        return "a second epoch committed"
    return None


def _epochs_never_fall(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
    if before is not None and (after is None or after.live_epoch < before.live_epoch):
        return "the live epoch fell"
    return None


def _a_fence_before_every_act(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
    dispatch = decision.dispatch
    if dispatch is None:
        return None
    was = 0 if before is None else before.live_epoch
    if not was < dispatch.epoch == decision.live_epoch:
        return f"a {dispatch.action} was dispatched in epoch {dispatch.epoch}, and no fence ended epoch {was} before"
    if dispatch.action is Action.CALL and before is not None and before.kind is Kind.COMPENSATION:
        return "a CALL was dispatched after a compensation"
    return None


def _only_the_live_epoch_commits(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
    if decision.verdict is not Verdict.COMMIT or before is None:
        return None
    if decision.epoch != before.live_epoch:
        return f"epoch {decision.epoch} committed while {before.live_epoch} was live"
    return None


def _every_epoch_has_a_dispatch(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
    raised = after is not None and before is not None and after.live_epoch > before.live_epoch
    if raised and decision.dispatch is None and decision.status is not Status.CANCELLED:
        return "an epoch was raised without a dispatch"
    return None


LOG_PROPERTIES: tuple[LogProperty, ...] = (
    _one_commit,
    _epochs_never_fall,
    _a_fence_before_every_act,
    _only_the_live_epoch_commits,
    _every_epoch_has_a_dispatch,
)
"""Each returns a violation message or None. They are independent of the fold's own invariant checks."""
