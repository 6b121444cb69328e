"""Runtime assertions on each transition of the call and ledger state machines.

`Partition` runs them after every event. A violation means a bug in the state machine, and stops the partition before
the decision is written. Each `_find_*` function returns a description of the first violated invariant, or None.

Each attempt to run a tool or its undo (compensation) has a number, its *epoch*, and starts with a *dispatch*, the order
to run it. A timeout *fences* the attempt: it starts the next epoch, so that a late result is rejected. Only the newest
(live) epoch may *commit* (have its result accepted), only one ever does, and no tool is dispatched after its undo.

`before` and `after` are the stored record around one event. Its *incarnation*, the offset of the event that created it,
tells apart two uses of one id. Epoch and incarnation together are the *fence token*.

A *ledger* is an append-only list. It has no epochs, but reuses the fields of `CallRecord`: `live_epoch` counts its
entries, `commit_seq` is the decision that added the newest, and `settled_epoch` is set once it is closed.
"""

from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import Action, Kind, Reason, Status, Verdict


class InvariantError(Exception):
    """The state machine violated the protocol. This is always a bug, never the result of bad input."""


def check_step(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> None:
    _raise_if_violated(_find_step_violation(before, after, decision), decision)


def check_ledger_step(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> None:
    _raise_if_violated(_find_ledger_violation(before, after, decision), decision)


def _raise_if_violated(violation: str | None, decision: Decision) -> None:
    if violation:
        origin = decision.input
        position = f"{origin.topic}[{origin.partition}]@{origin.offset}"
        raise InvariantError(f"{violation} (call {decision.call_id!r}, seq {decision.seq}, {position})")


def _find_step_violation(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
    if after is None:  # the call has no record
        if before is not None:
            return "a step removed a record"
        if decision.dispatch is not None or decision.verdict is not Verdict.REJECT or decision.call_seq:
            return "a decision without a record did more than reject"
        return None
    if before is None:
        # A new record. `call_seq` counts the call's decisions. The first is a FENCE if the timeout overtook the call.
        if decision.call_seq != 1 or decision.verdict not in (Verdict.OPEN, Verdict.FENCE):
            return "a record began with neither OPEN nor FENCE"
    elif after is not before:  # the record has changed, which always makes a new object
        violation = _find_transition_violation(before, after, decision)
        if violation:
            return violation
    return _find_decision_violation(after, decision)


def _find_transition_violation(before: CallRecord, after: CallRecord, decision: Decision) -> str | None:
    if after.live_epoch < before.live_epoch:
        return "the live epoch fell"
    if after.live_epoch > before.live_epoch + 1:
        return "the live epoch was raised by more than one"
    if before.kind is Kind.COMPENSATION and after.kind is Kind.CALL:
        return "a CALL epoch followed a COMPENSATION epoch"
    if before.committed_epoch is not None and after.committed_epoch != before.committed_epoch:
        return "a second epoch committed"
    if after.incarnation != before.incarnation:
        return "the incarnation changed"
    if after.call_seq != before.call_seq + 1:
        return "call_seq has a gap"
    committed_now = before.committed_epoch is None and after.committed_epoch is not None
    if committed_now != (decision.verdict is Verdict.COMMIT):
        return "a COMMIT and the record's commit do not go together"
    if committed_now and after.committed_epoch != before.live_epoch:
        return "an epoch committed that was not live"
    has_new_epoch = after.live_epoch > before.live_epoch
    if has_new_epoch != (decision.dispatch is not None or decision.starts_epoch_by_hand):
        return "an epoch was raised without a dispatch, or a dispatch without a fence"
    return None


def _find_record_violation(record: CallRecord) -> str | None:
    if (record.committed_epoch is not None) != (record.status is Status.COMMITTED):
        return "COMMITTED and a committed epoch do not go together"
    if record.status is Status.INFLIGHT and (record.kind is not Kind.CALL or record.live_epoch >= record.max_epochs):
        return "an INFLIGHT call has no epoch left for its compensation"
    is_compensating = record.status is Status.COMPENSATING or record.status is Status.ESCALATED
    if is_compensating and record.kind is not Kind.COMPENSATION:
        return "a call is compensated in a CALL epoch"
    return None


def _find_decision_violation(record: CallRecord, decision: Decision) -> str | None:
    dispatch = decision.dispatch
    if decision.live_epoch != record.live_epoch or decision.status is not record.status:
        return "the decision has another state than the record"
    if violation := _find_record_violation(record):
        return violation
    if dispatch is None:
        return None
    if dispatch.epoch != record.live_epoch or dispatch.incarnation != record.incarnation:
        return "a dispatch has another fence token than the live one"
    if (dispatch.action is Action.CALL) != (record.kind is Kind.CALL):
        return "the action of a dispatch does not fit the kind of its epoch"
    if decision.kept:
        return "a kept call has a dispatch"
    # A rejected result that may have left an effect (an orphan) can start another undo.
    if decision.verdict is Verdict.REJECT and not decision.orphaned_effect:
        return "a rejection without an orphan has a dispatch"
    if decision.reason is Reason.DUPLICATE:
        return "a duplicate has a dispatch"
    return None


def _find_ledger_violation(before: CallRecord | None, after: CallRecord | None, decision: Decision) -> str | None:
    if decision.dispatch is not None or decision.status is not None or decision.call_seq:
        return "a ledger decision has call-only fields set"
    if after is None:
        return None
    old_entry_count = 0 if before is None else before.live_epoch
    old_newest_seq = 0 if before is None else before.commit_seq or 0
    was_closed = before is not None and before.settled_epoch is not None
    if after.incarnation is None or (before is not None and after.incarnation != before.incarnation):
        return "the incarnation of a ledger changed"
    if was_closed and (after.live_epoch != old_entry_count or after.settled_epoch is None):
        return "a closed ledger changed"
    has_same_entries = after.live_epoch == old_entry_count and (after.commit_seq or 0) == old_newest_seq
    has_new_entry = after.live_epoch == old_entry_count + 1 and after.commit_seq == decision.seq
    if not has_same_entries and not has_new_entry:
        return "the entries of a ledger changed, other than by a new entry in this decision"
    return None
