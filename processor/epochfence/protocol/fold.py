"""The call state machine: `fold` maps a call's record and an event to a new record and a decision.

It is pure, does not modify its input, and returns a decision for every event instead of raising. `match_row` picks a
row of the transition table `ROWS`, and the row's action updates a copy of the record. The table in docs/protocol.md is
generated from `ROWS`.

- The *live epoch* only increases. Incrementing it *fences* the call: responses for older epochs become stale.
- An epoch's *kind* says who may respond: the tool (CALL) or the compensator (COMPENSATION). CALL never follows
  COMPENSATION.
- At most one epoch commits. Epochs started after the commit are *clean-ups*, which *settle* instead.
- An *orphan* is a rejected Result that may have had an effect.

Example: a booking opens (row 1), times out (17), and its undo finds nothing and commits (25). Then the booking succeeds
late. That Result is stale (11) and an orphan, so with `orphans = COMPENSATE` a clean-up undoes it and settles (26).
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Final

from epochfence.protocol.decisions import Decision, Dispatch, about_no_record, about_record
from epochfence.protocol.events import Compensation, Event, Input, Result, Timeout, ToolCall
from epochfence.protocol.records import (
    REMEMBERED_ORPHANS,
    CallRecord,
    RememberedOrphan,
    body_digest,
    call_digest,
    cancelled,
    copy_record,
    digest,
    lost_arguments,
    opened,
)
from epochfence.protocol.vocabulary import (
    RULES_VERSION,
    Action,
    Cause,
    CommittedBy,
    Kind,
    Orphans,
    Outcome,
    Policy,
    Reason,
    Status,
    Verdict,
)

Ruling = tuple[Verdict, Reason, Dispatch | None]
# Legacy alias (releases up to 0.2.0).
Answer = Ruling
Act = Callable[[CallRecord, Event, Input, int], Ruling]
"""Called with `(record, event, origin, max_body_bytes)`. Modifies the record in place."""


class Orphan(Enum):
    """What a row does with an orphan: nothing, flag the decision only, or run `_handle_orphan`.

    The values appear in the generated documentation.
    """

    NO = ""
    FLAG = "*flag*"
    ORPHAN = "*orphan?*"


@dataclass(frozen=True, slots=True, eq=False)
class Row:
    """One transition. `event`, `record` and `effect` are text for the generated documentation.

    A row without an `action` rejects the event, except rows 1 and 5, for which `fold` creates the record.
    """

    number: int
    event: str
    record: str
    verdict: Verdict
    reason: Reason
    effect: str = ""
    orphan: Orphan = Orphan.NO
    act: Act | None = None


# ---- Row actions -----------------------------------------------------------------------------------------------------


def _raise(after: CallRecord, kind: Kind, at: Input) -> Dispatch:
    """Start the next epoch and return its dispatch. The table calls this *Raise(kind)*."""
    after.live_epoch += 1
    after.live_since_ms = at.timestamp_ms
    after.kind = kind
    after.closed_at_ms = None
    if kind is Kind.CALL:
        return _dispatch_call(after)
    if after.status is not Status.COMMITTED:
        after.status = Status.COMPENSATING
    if after.key_first_epoch is None or (
        after.orphan_epoch is not None and after.orphan_epoch >= after.key_first_epoch
    ):
        # This is the first compensation, or an orphan arrived after the current idempotency key was sent. Its effect
        # may be newer than that undo, so use a new key that the compensator will not deduplicate.
        after.key_number += 1
        after.key_first_epoch = after.live_epoch
        after.first_ok_execution = None
    after.compensations_sent += 1
    return Dispatch(
        Action.COMPENSATE,
        after.tool,
        after.arguments,
        after.live_epoch,
        _incarnation(after),
        None,
        after.compensation_key,
        after.effective_key,
        after.evidence,
        after.timeout_ms,
        after.compensations_sent,
    )


def _dispatch_call(after: CallRecord) -> Dispatch:
    after.calls_sent += 1
    return Dispatch(
        Action.CALL,
        after.tool,
        after.arguments,
        after.live_epoch,
        _incarnation(after),
        after.runner,
        after.effective_key,
        None,
        None,
        after.timeout_ms,
        after.calls_sent,
    )


def _incarnation(record: CallRecord) -> int:
    assert record.incarnation is not None, "only a call that was opened is dispatched"
    return record.incarnation


def _commit(after: CallRecord, by: CommittedBy, outcome: Outcome) -> None:
    after.status = Status.COMMITTED
    after.committed_epoch = after.live_epoch
    after.committed_by = by
    after.committed_outcome = outcome
    after.commit_seq = after.seq


def _settle_orphans(after: CallRecord) -> None:
    """Clear `unsettled` if the accepted compensation started after the newest orphan arrived."""
    if after.orphan_epoch is None or after.live_epoch > after.orphan_epoch:
        after.unsettled = False


def _reject_ill_formed(after: CallRecord, event: Event, at: Input, max_body_bytes: int) -> Ruling:
    return Verdict.REJECT, ill_formed(event, max_body_bytes) or Reason.MALFORMED, None


def _raise_compensation(after: CallRecord, event: Event, at: Input, max_body_bytes: int) -> Ruling:
    return Verdict.FENCE, Reason.NONE, _raise(after, Kind.COMPENSATION, at)


def _raise_call(after: CallRecord, event: Event, at: Input, max_body_bytes: int) -> Ruling:
    return Verdict.FENCE, Reason.NONE, _raise(after, Kind.CALL, at)


def _escalate(after: CallRecord, event: Event, at: Input, max_body_bytes: int) -> Ruling:
    if after.status is not Status.COMMITTED:
        after.status = Status.ESCALATED
    return Verdict.ESCALATE, Reason.EPOCHS_EXHAUSTED, None


def _raise_for_possible_effect(after: CallRecord, event: Event, at: Input, max_body_bytes: int) -> Ruling:
    assert type(event) is Result
    if event.outcome is Outcome.UNKNOWN:
        _note_evidence(after, event, max_body_bytes)
    kind = Kind.CALL if _may_replay(after, Cause.DEADLINE) else Kind.COMPENSATION
    return Verdict.FENCE, Reason.OUTCOME_UNKNOWN, _raise(after, kind, at)


def _commit_result(after: CallRecord, event: Event, at: Input, max_body_bytes: int) -> Ruling:
    assert type(event) is Result
    _commit(after, CommittedBy.RESULT, event.outcome)
    after.content_digest = body_digest(event.payload)
    return Verdict.COMMIT, Reason.NONE, None


def _commit_compensation(after: CallRecord, event: Event, at: Input, max_body_bytes: int) -> Ruling:
    _commit(after, CommittedBy.COMPENSATION, Outcome.OK)
    _settle_orphans(after)
    return Verdict.COMMIT, Reason.NONE, None


def _settle(after: CallRecord, event: Event, at: Input, max_body_bytes: int) -> Ruling:
    after.settled_epoch = after.live_epoch
    _settle_orphans(after)
    return Verdict.SETTLE, Reason.NONE, None


def _retry_compensation(after: CallRecord, event: Event, at: Input, max_body_bytes: int) -> Ruling:
    if after.live_epoch >= after.max_epochs:
        return _escalate(after, event, at, max_body_bytes)
    return Verdict.FENCE, Reason.COMPENSATION_FAILED, _raise(after, Kind.COMPENSATION, at)


# ---- Transition table ------------------------------------------------------------------------------------------------

_V, _R = Verdict, Reason
_NONE: Final = "none"

# fmt: off
R1: Final = Row(1, "ToolCall", _NONE, _V.OPEN, _R.NONE, "live 1 (CALL), INFLIGHT; dispatch CALL")
R2: Final = Row(2, "ToolCall", "CANCELLED", _V.REJECT, _R.FENCED_BEFORE_OPEN)
R3: Final = Row(3, "ToolCall", "any, same tool, arguments and idempotency_key", _V.REJECT, _R.DUPLICATE,
                "the decision states how the call stands")
R4: Final = Row(4, "ToolCall", "any", _V.REJECT, _R.CONFLICT)
R5: Final = Row(5, "Timeout, epoch 1, no incarnation", _NONE, _V.FENCE, _R.FENCED_BEFORE_OPEN,
                "live 2 (COMPENSATION), CANCELLED; no dispatch, because nothing was sent")
R6: Final = Row(6, "ill-formed", _NONE, _V.REJECT, _R.MALFORMED, "", Orphan.FLAG, _reject_ill_formed)
R7: Final = Row(7, "any", _NONE, _V.REJECT, _R.UNKNOWN_CALL, "", Orphan.FLAG)
R8: Final = Row(8, "any, with an incarnation that is not the record's (a CANCELLED record has none)", "any", _V.REJECT,
                _R.WRONG_INCARNATION, "", Orphan.FLAG)
R9: Final = Row(9, "ill-formed", "any", _V.REJECT, _R.MALFORMED, "", Orphan.ORPHAN, _reject_ill_formed)
R10: Final = Row(10, "any", "epoch > live", _V.REJECT, _R.FUTURE_EPOCH, "", Orphan.ORPHAN)
R11: Final = Row(11, "any", "epoch < live", _V.REJECT, _R.STALE_EPOCH, "", Orphan.ORPHAN)
R12: Final = Row(12, "Timeout", "CANCELLED", _V.REJECT, _R.CLOSED)
R13: Final = Row(13, "Timeout, cause OPERATOR", "ESCALATED, unsettled, or with a reported effect", _V.FENCE, _R.NONE,
                 "Raise(COMPENSATION), even beyond max_epochs", Orphan.NO, _raise_compensation)
R14: Final = Row(14, "Timeout", "COMMITTED, no clean-up in flight", _V.REJECT, _R.ALREADY_COMMITTED,
                 "the epoch is **not** raised")
R15: Final = Row(15, "Timeout", "live = max_epochs or more", _V.ESCALATE, _R.EPOCHS_EXHAUSTED,
                 "ESCALATED; a COMMITTED call stays COMMITTED", Orphan.NO, _escalate)
R16: Final = Row(16, "Timeout, cause DEADLINE or WATCHDOG", "INFLIGHT, REPLAY, live + 2 ≤ max_epochs", _V.FENCE,
                 _R.NONE, "Raise(CALL)", Orphan.NO, _raise_call)
R17: Final = Row(17, "Timeout", "any", _V.FENCE, _R.NONE, "Raise(COMPENSATION)", Orphan.NO, _raise_compensation)
R18: Final = Row(18, "Result", "live epoch is a COMPENSATION", _V.REJECT, _R.WRONG_SPEAKER, "", Orphan.ORPHAN)
R19: Final = Row(19, "Compensation", "live epoch is a CALL", _V.REJECT, _R.WRONG_SPEAKER)
R20: Final = Row(20, "Result", "COMMITTED, same outcome and payload", _V.REJECT, _R.DUPLICATE)
R21: Final = Row(21, "Result", "COMMITTED", _V.REJECT, _R.CONFLICT, "", Orphan.ORPHAN)
R22: Final = Row(22, "Result UNKNOWN; or FAILURE with epoch > 1 or on a suspected record", "INFLIGHT", _V.FENCE,
                 _R.OUTCOME_UNKNOWN, "as row 16 or 17 with cause DEADLINE, because an effect is possible", Orphan.NO,
                 _raise_for_possible_effect)
R23: Final = Row(23, "Result SUCCESS or FAILURE", "INFLIGHT", _V.COMMIT, _R.NONE, "committed = live, COMMITTED",
                 Orphan.NO, _commit_result)
R24: Final = Row(24, "Compensation", "the live epoch is done", _V.REJECT, _R.DUPLICATE)
R25: Final = Row(25, "Compensation OK", "COMPENSATING or ESCALATED", _V.COMMIT, _R.NONE, "committed = live, COMMITTED",
                 Orphan.NO, _commit_compensation)
R26: Final = Row(26, "Compensation OK", "a clean-up in flight", _V.SETTLE, _R.NONE, "the commit stands", Orphan.NO,
                 _settle)
R27: Final = Row(27, "Compensation", "any", _V.FENCE, _R.COMPENSATION_FAILED,
                 "as row 17; at max_epochs ESCALATE EPOCHS_EXHAUSTED", Orphan.NO, _retry_compensation)
# fmt: on

# fmt: off
ROWS: Final = (
    R1, R2, R3, R4, R5, R6, R7, R8, R9, R10, R11, R12, R13, R14,
    R15, R16, R17, R18, R19, R20, R21, R22, R23, R24, R25, R26, R27,
)
# fmt: on
"""In order of precedence: the first matching row applies."""


def first_row(record: CallRecord | None, event: Event, max_body_bytes: int) -> Row:
    """Return the first matching row. The conditions follow the table's order."""
    if type(event) is ToolCall:
        if record is None:
            return R1
        if record.status is Status.CANCELLED:
            return R2
        same = record.call_digest == call_digest(event.tool, event.arguments, event.idempotency_key)
        return R3 if same else R4
    if record is None:
        if type(event) is Timeout and event.epoch == 1 and event.incarnation is None:
            return R5
        return R7 if ill_formed(event, max_body_bytes) is None else R6
    # Only a Timeout may omit the incarnation, and it then applies to the current one.
    if event.incarnation != record.incarnation and not (type(event) is Timeout and event.incarnation is None):
        return R8
    if ill_formed(event, max_body_bytes) is not None:
        return R9
    epoch = event.epoch
    assert epoch is not None, "an event without an epoch is ill-formed"
    # This is the fence: from here on, the event belongs to the live epoch.
    if epoch > record.live_epoch:
        return R10
    if epoch < record.live_epoch:
        return R11
    if type(event) is Timeout:
        return _timeout_row(record, event)
    if type(event) is Result:
        return _result_row(record, event)
    return _compensation_row(record, event)


def _timeout_row(record: CallRecord, event: Timeout) -> Row:
    if record.status is Status.CANCELLED:
        return R12
    if event.cause is Cause.OPERATOR and record.may_stand:
        return R13
    if record.status is Status.COMMITTED and record.live_epoch_is_done:
        return R14
    if record.live_epoch >= record.max_epochs:
        return R15
    return R16 if _may_replay(record, event.cause) else R17


def _result_row(record: CallRecord, event: Result) -> Row:
    if record.kind is Kind.COMPENSATION:
        return R18
    if record.status is Status.COMMITTED:
        same = event.outcome is record.committed_outcome and body_digest(event.payload) == record.content_digest
        return R20 if same else R21
    if event.outcome is Outcome.UNKNOWN:
        return R22
    # A FAILURE does not rule out an effect from an earlier epoch or from an orphan.
    if event.outcome is Outcome.FAILURE and (event.epoch != 1 or record.suspected):
        return R22
    return R23


def _compensation_row(record: CallRecord, event: Compensation) -> Row:
    if record.kind is Kind.CALL:
        return R19
    if record.live_epoch_is_done:
        return R24
    if event.outcome is Outcome.OK:
        return R26 if record.status is Status.COMMITTED else R25
    return R27


def ill_formed(event: Event, max_body_bytes: int) -> Reason | None:
    """Return MALFORMED or OVERSIZED for an invalid event, otherwise None. ToolCalls were checked at admission."""
    if type(event) is ToolCall:
        return None
    if event.epoch is None or event.epoch < 1:
        return Reason.MALFORMED
    if type(event) is Timeout:
        return None
    if not event.execution_id:
        return Reason.MALFORMED
    if event.payload is None:
        return Reason.MALFORMED if event.outcome is Outcome.SUCCESS else None
    return Reason.OVERSIZED if len(event.payload) > max_body_bytes else None


def _may_replay(record: CallRecord, cause: Cause) -> bool:
    """Return whether the tool may run again. One further epoch must remain for its compensation."""
    return (
        record.policy is Policy.REPLAY
        and record.status is Status.INFLIGHT
        and (cause is Cause.DEADLINE or cause is Cause.WATCHDOG)
        and record.live_epoch + 2 <= record.max_epochs
    )


# ---- Orphans and double compensation ---------------------------------------------------------------------------------


def _tells_of_effect(event: Event) -> bool:
    return type(event) is Result and (event.outcome is Outcome.SUCCESS or event.outcome is Outcome.UNKNOWN)


def _note_evidence(after: CallRecord, event: Result, max_body_bytes: int) -> None:
    """Save the payload for the compensator, unless it is oversized."""
    if event.payload is not None and len(event.payload) <= max_body_bytes:
        after.evidence = event.payload


def _orphan(
    after: CallRecord, event: Result, at: Input, max_body_bytes: int, rules_version: int
) -> tuple[bool, Dispatch | None]:
    """Apply the call's orphan policy. Return `(whether to flag the decision, compensation to dispatch)`."""
    if after.status is Status.COMMITTED and after.committed_outcome is Outcome.SUCCESS:
        return False, None  # the call succeeded, so its effect is wanted
    _note_evidence(after, event, max_body_bytes)
    if after.status is Status.INFLIGHT:
        after.suspected = True
        return False, None
    orphan = RememberedOrphan(digest(event.execution_id), event.outcome)
    if orphan in after.remembered_orphans:
        return False, None
    after.remembered_orphans = (*after.remembered_orphans, orphan)[-REMEMBERED_ORPHANS:]
    if after.orphans is not Orphans.COMPENSATE:
        if rules_version >= 2 and after.status is Status.COMMITTED and not lost_arguments(after):
            # Restart the retention period, to give an operator time to request a compensation.
            after.orphan_epoch = after.live_epoch
            after.closed_at_ms = None
        return True, None
    after.unsettled = True
    after.orphan_epoch = after.live_epoch
    after.closed_at_ms = None
    if after.live_epoch < after.max_epochs:
        return True, _raise(after, Kind.COMPENSATION, at)
    if after.status is not Status.COMMITTED:
        after.status = Status.ESCALATED
    return True, None


def _is_double_compensation(after: CallRecord, event: Compensation) -> bool:
    """Record the first OK under the current compensation key, and return True for an OK from another execution."""
    epoch, first = event.epoch, after.key_first_epoch
    if event.outcome is not Outcome.OK or epoch is None or first is None or not first <= epoch <= after.live_epoch:
        return False
    execution = digest(event.execution_id)
    if after.first_ok_execution is None:
        after.first_ok_execution = execution
        return False
    return after.first_ok_execution != execution


def _is_over(after: CallRecord, rules_version: int) -> bool:
    """Return whether the call can have no further dispatch. Under rules version 1, that holds for any closed call."""
    return after.closed if rules_version < 2 else after.committed_outcome is Outcome.SUCCESS


# ---- Entry point -----------------------------------------------------------------------------------------------------


def fold(
    record: CallRecord | None,
    event: Event,
    at: Input,
    seq: int,
    max_body_bytes: int,
    rules_version: int = RULES_VERSION,
) -> tuple[CallRecord | None, Decision]:
    """Decide an event that passed admission. Return the new record (None for an unknown call) and the decision.

    `origin` is the event's log position and broker timestamp. `seq` is the decision's sequence number in its partition.
    """
    row = first_row(record, event, max_body_bytes)
    if row is R1:
        assert type(event) is ToolCall
        after = opened(event, at, seq)
        return after, about_record(after, event, at, _V.OPEN, _R.NONE, _dispatch_call(after), False, rules_version)
    if row is R5:
        after = cancelled(event, at, seq)
        return after, about_record(after, event, at, _V.FENCE, _R.FENCED_BEFORE_OPEN, None, False, rules_version)
    if record is None:
        reason = ill_formed(event, max_body_bytes) or row.reason
        return None, about_no_record(event, event.call_id, at, seq, reason, _tells_of_effect(event), rules_version)
    after = copy_record(record)
    after.seq = seq
    after.call_seq += 1
    orphaned = False
    if row.act is None:
        verdict, reason, dispatch = _V.REJECT, row.reason, None
    else:
        verdict, reason, dispatch = row.act(after, event, at, max_body_bytes)
    if row.orphan is not Orphan.NO and _tells_of_effect(event):
        assert type(event) is Result
        if row.orphan is Orphan.FLAG:
            orphaned = True
        else:
            orphaned, dispatch = _orphan(after, event, at, max_body_bytes, rules_version)
    elif type(event) is Compensation and row is not R8 and row is not R9 and _is_double_compensation(after, event):
        reason = Reason.DOUBLE_COMPENSATION
    if after.arguments is not None and after.orphans is not Orphans.COMPENSATE and _is_over(after, rules_version):
        after.arguments = None  # no later dispatch needs them
    return after, about_record(after, event, at, verdict, reason, dispatch, orphaned, rules_version)
