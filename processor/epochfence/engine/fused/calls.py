"""Fast-path versions of the most common call transitions. `FusedPath` calls `open_call` and `apply_event`.

Each attempt to run or undo a tool has a number, its *epoch*, and only the live epoch's response is accepted. Usually
the result arrives in time (`_commit_result`). A booking that is too slow goes through the other functions:

1. `open_call`: epoch 1 runs the tool.
2. `_fence`: it times out, and epoch 2 runs the undo (compensation).
3. `_accept_compensation`: the undo succeeds, which commits the call's outcome.
4. `_reject_late_success`: epoch 1 succeeds after all. That effect is an *orphan*, and epoch 3 undoes it.
5. `_accept_compensation`: the call has already committed, so this undo only *settles* it.

`NeedsSlowPathError` hands any other case to the full state machine in protocol/fold.py, whose rows are cited below.
"""

from typing import Final

from epochfence.engine.fused.digests import hash_call, sha256_digest
from epochfence.engine.fused.events import ANY_INCARNATION, EventFields
from epochfence.engine.fused.reading import NeedsSlowPathError, starts_with
from epochfence.log.doubt_resolutions import FINISHED_MARKER, KEPT_MARKER
from epochfence.protocol.events import MAX_MAX_EPOCHS, MAX_TIMEOUT_MS, MIN_MAX_EPOCHS
from epochfence.protocol.records import CallRecord, RememberedOrphan, body_digest
from epochfence.protocol.vocabulary import (
    CommittedBy,
    EventType,
    Kind,
    Orphans,
    Outcome,
    Policy,
    Reason,
    Status,
    Verdict,
)

# These mark a call whose unknown outcome was resolved without an undo: its result was recovered (FINISHED), or its
# effect was accepted (KEPT). They are left to the full state machine, whose decisions feed the metric for such calls.
_FINISHED_EVENT_ID_PREFIX: Final = FINISHED_MARKER
_KEPT_EXECUTION_ID: Final = KEPT_MARKER


class DecisionTemplate:
    """The decision fields that do not come from the call's state. `index` is the position in TEMPLATES."""

    def __init__(self, index: int, verdict: Verdict, reason: Reason, has_dispatch: bool, is_orphan: bool) -> None:
        self.index = index
        self.verdict = verdict
        self.reason = reason
        self.has_dispatch = has_dispatch
        self.is_orphan = is_orphan


OPENED: Final = DecisionTemplate(0, Verdict.OPEN, Reason.NONE, has_dispatch=True, is_orphan=False)
FENCED: Final = DecisionTemplate(1, Verdict.FENCE, Reason.NONE, has_dispatch=True, is_orphan=False)
COMMITTED: Final = DecisionTemplate(2, Verdict.COMMIT, Reason.NONE, has_dispatch=False, is_orphan=False)
SETTLED: Final = DecisionTemplate(3, Verdict.SETTLE, Reason.NONE, has_dispatch=False, is_orphan=False)
DUPLICATE: Final = DecisionTemplate(4, Verdict.REJECT, Reason.DUPLICATE, has_dispatch=False, is_orphan=False)
LATE_AND_REPORTED: Final = DecisionTemplate(5, Verdict.REJECT, Reason.STALE_EPOCH, has_dispatch=False, is_orphan=True)
LATE_AND_COMPENSATED: Final = DecisionTemplate(6, Verdict.REJECT, Reason.STALE_EPOCH, has_dispatch=True, is_orphan=True)
TEMPLATES: Final = [OPENED, FENCED, COMMITTED, SETTLED, DUPLICATE, LATE_AND_REPORTED, LATE_AND_COMPENSATED]


def open_call(call_id: str, event: EventFields, seq: int, offset: int, timestamp_ms: int) -> CallRecord:
    """Row 1: build the record of a newly dispatched call. Raises NeedsSlowPathError for an invalid ToolCall."""
    if not (1 <= event.timeout_ms <= MAX_TIMEOUT_MS and MIN_MAX_EPOCHS <= event.max_epochs <= MAX_MAX_EPOCHS):
        raise NeedsSlowPathError
    if not event.tool or not event.runner or (event.policy is Policy.REPLAY and not event.idempotency_key):
        raise NeedsSlowPathError
    return CallRecord(
        call_id=call_id,
        incarnation=offset,  # distinguishes calls that reuse a call_id
        seq=seq,
        call_seq=1,
        opened_at_ms=timestamp_ms,
        live_epoch=1,
        live_since_ms=timestamp_ms,
        kind=Kind.CALL,  # what the live epoch runs: the tool or its undo
        status=Status.INFLIGHT,
        committed_epoch=None,
        committed_by=None,
        committed_outcome=None,
        commit_seq=None,
        content_digest=None,
        call_digest=hash_call(event.tool, event.body, event.idempotency_key),
        tool=event.tool.decode(),
        arguments=event.body,
        idempotency_key=event.idempotency_key.decode(),
        policy=event.policy,
        orphans=event.orphans,  # a policy: whether to undo an orphan or only report it
        timeout_ms=event.timeout_ms,
        max_epochs=event.max_epochs,
        runner=event.runner.decode(),
        suspected=False,
        evidence=None,
        unsettled=False,
        orphan_epoch=None,
        remembered_orphans=(),
        key_number=0,
        key_first_epoch=None,
        first_ok_execution=None,
        settled_epoch=None,
        calls_sent=1,
        compensations_sent=0,
        closed_at_ms=None,
    )


def apply_event(after: CallRecord, event: EventFields, timestamp_ms: int) -> DecisionTemplate:
    """Apply a Timeout, Result or Compensation in place.

    `after` is a copy of the call's record, with its seq advanced, and becomes the new one. Discard it on
    NeedsSlowPathError.
    """
    incarnation = after.incarnation
    # A call that was cancelled before it opened has no incarnation.
    if incarnation is None or (event.incarnation != incarnation and event.incarnation != ANY_INCARNATION):
        raise NeedsSlowPathError
    if event.epoch < after.live_epoch and event.kind is EventType.RESULT:
        return _reject_late_success(after, event, timestamp_ms)
    if event.epoch != after.live_epoch:
        raise NeedsSlowPathError
    if event.kind is EventType.RESULT:
        return _commit_result(after, event)
    if event.kind is EventType.TIMEOUT:
        return _fence(after, timestamp_ms)
    return _accept_compensation(after, event)  # the decoder (events.py) sends failed undos to the slow path


def _fence(after: CallRecord, timestamp_ms: int) -> DecisionTemplate:
    """Row 17: a Timeout ends the in-flight epoch and dispatches the compensation."""
    if after.status is not Status.INFLIGHT or after.policy is not Policy.COMPENSATE:
        raise NeedsSlowPathError
    _start_compensation_epoch(after, timestamp_ms)
    return FENCED


def _start_compensation_epoch(after: CallRecord, timestamp_ms: int) -> None:
    """Start an undo under a new idempotency key, so that it is not deduplicated against an earlier undo."""
    if after.live_epoch >= after.max_epochs:
        raise NeedsSlowPathError
    after.live_epoch += 1
    after.live_since_ms = timestamp_ms
    after.kind = Kind.COMPENSATION
    after.closed_at_ms = None
    if after.status is not Status.COMMITTED:
        after.status = Status.COMPENSATING
    after.key_number += 1  # the suffix of the undo's idempotency key
    after.key_first_epoch = after.live_epoch  # the first epoch to use that key
    after.first_ok_execution = None
    after.compensations_sent += 1


def _commit_result(after: CallRecord, event: EventFields) -> DecisionTemplate:
    """Row 23: commit the result of an in-flight call."""
    if after.status is not Status.INFLIGHT:
        raise NeedsSlowPathError
    if starts_with(event.event_id, _FINISHED_EVENT_ID_PREFIX):
        raise NeedsSlowPathError
    # A failure is not definite if an earlier epoch or a rejected result (`suspected`) may have had an effect.
    if event.outcome is Outcome.FAILURE and (event.epoch != 1 or after.suspected):
        raise NeedsSlowPathError
    _commit(after, CommittedBy.RESULT, event.outcome)
    after.content_digest = body_digest(event.body)
    if event.outcome is Outcome.SUCCESS and after.orphans is Orphans.REPORT:
        after.arguments = None  # no later dispatch needs them
    return COMMITTED


def _commit(after: CallRecord, committed_by: CommittedBy, outcome: Outcome) -> None:
    after.status = Status.COMMITTED
    after.committed_epoch = after.live_epoch
    after.committed_by = committed_by
    after.committed_outcome = outcome
    after.commit_seq = after.seq


def _reject_late_success(after: CallRecord, event: EventFields, timestamp_ms: int) -> DecisionTemplate:
    """Row 11: record the first orphan of an aborted call, and either undo or report it."""
    is_compensated = after.committed_outcome is Outcome.OK  # undos report OK, and tools SUCCESS
    if after.status is not Status.COMPENSATING and not is_compensated:
        raise NeedsSlowPathError
    if event.outcome is not Outcome.SUCCESS or after.remembered_orphans:
        raise NeedsSlowPathError
    after.evidence = event.body  # passed to the compensator
    after.remembered_orphans = (RememberedOrphan(sha256_digest(event.execution_id), event.outcome),)
    if after.orphans is Orphans.COMPENSATE:
        after.unsettled = True  # until the orphan is undone
        after.orphan_epoch = after.live_epoch  # when the orphan arrived, not the epoch that produced it
        _start_compensation_epoch(after, timestamp_ms)
        return LATE_AND_COMPENSATED
    if is_compensated:
        # Restart the retention period, so an operator can request an undo. That needs the arguments, which rules
        # version 1 may have dropped.
        if after.arguments is None:
            raise NeedsSlowPathError
        after.orphan_epoch = after.live_epoch
        after.closed_at_ms = None
    return LATE_AND_REPORTED


def _accept_compensation(after: CallRecord, event: EventFields) -> DecisionTemplate:
    """Rows 24 to 26: a successful undo is a duplicate, commits the call, or settles an already committed one."""
    if after.kind is not Kind.COMPENSATION or after.key_first_epoch is None:
        raise NeedsSlowPathError
    if event.execution_id == _KEPT_EXECUTION_ID:
        raise NeedsSlowPathError
    execution_digest = sha256_digest(event.execution_id)
    first_ok_digest = after.first_ok_execution
    if first_ok_digest is not None and first_ok_digest != execution_digest:  # the undo ran twice
        raise NeedsSlowPathError
    after.first_ok_execution = execution_digest
    if after.live_epoch_is_done:  # it has already committed or settled
        return DUPLICATE
    orphan_epoch = after.orphan_epoch
    # The undo only covers an orphan if it was dispatched after the orphan arrived.
    if orphan_epoch is None or after.live_epoch > orphan_epoch:
        after.unsettled = False
    if after.status is Status.COMMITTED:
        after.settled_epoch = after.live_epoch
        return SETTLED
    _commit(after, CommittedBy.COMPENSATION, Outcome.OK)
    return COMMITTED
