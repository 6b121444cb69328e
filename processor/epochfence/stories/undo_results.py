"""Records the result of an undo (a Compensation event) in the `CallData` that is shown to operators.

An aborted call is closed by a Compensation with the outcome OK. It comes from the undo function, from an operator
(`Closer.PERSON`) who removed the effect by hand or keeps it, or from the agent, which keeps a late success.

These senders can race. The processor accepts the first OK and rejects the second, but the second sender has still
acted, so its OK may count here:

    first OK         second OK        the call is shown as
    keep             undo function    undone, because the effect is gone after all
    undo function    undone by hand   undone, with the operator's name and note
    undone by hand   any              unchanged, which preserves the first operator's name and note
    keep             undone by hand   unchanged
    any              operator's keep  unchanged

Each undo attempt has a number, its *epoch*. In these functions, `call.state` is still the state before the decision.
"""

from epochfence.protocol.conventions import failed_undos, finishing, reason_codes, resolutions
from epochfence.protocol.conventions.failed_undos import UndoFailure
from epochfence.protocol.conventions.resolutions import Closer, parse_resolution
from epochfence.protocol.decisions import Decision
from epochfence.protocol.events import Compensation, Event
from epochfence.protocol.vocabulary import Outcome, Reason, Verdict
from epochfence.stories.call_data import CallData
from epochfence.stories.error_texts import describe_definite_failure, describe_error
from epochfence.stories.states import State


def is_redundant_ok(call: CallData, decision: Decision) -> bool:
    """Return whether this is a rejected OK that leaves the call unchanged."""
    if decision.outcome is not Outcome.OK or decision.verdict is not Verdict.REJECT:
        return False
    if not resolutions.is_sent_by_operator(decision):
        return call.state is State.UNDONE and call.closed_by is Closer.PERSON
    is_undone_by_hand = parse_resolution(decision).closed_by is Closer.PERSON  # never true of a rejected keep
    confirms_undo = call.closed_by is Closer.UNDO and is_undone_by_hand
    return not confirms_undo


def apply_compensation(call: CallData, decision: Decision, event: Event | None) -> None:
    is_accepted = decision.verdict is not Verdict.REJECT
    if decision.outcome is Outcome.OK:
        if is_accepted or decision.reason is Reason.DOUBLE_COMPENSATION:  # the second OK of a race
            _apply_ok(call, decision)
    elif is_accepted or decision.reason is Reason.STALE_EPOCH:  # an earlier attempt that failed late
        _apply_undo_failure(call, decision, event.payload if isinstance(event, Compensation) else None)


def _apply_ok(call: CallData, decision: Decision) -> None:
    resolution = parse_resolution(decision)
    call.resolved_by = resolution.operator_name or None
    call.note = resolution.note or None
    if _should_credit_sender(call, decision, resolution.closed_by):
        call.closed_by = resolution.closed_by
    is_sent_by_agent = resolution.closed_by is Closer.FENCE
    call.is_finishing = call.is_finishing and is_sent_by_agent
    call.is_finished = is_sent_by_agent  # forward recovery obtained the result
    call.kept_answer_seq = finishing.parse_kept_result_seq(decision)
    if _covers_unhandled_effect(call, decision):
        call.reported_in_epoch = None


def _should_credit_sender(call: CallData, ok: Decision, sender: Closer) -> bool:
    """An OK that lost the race still counts if an operator confirms an undo, or an undo removes a kept effect."""
    if ok.verdict is not Verdict.REJECT:
        return True
    return ok.epoch == ok.live_epoch and (sender is Closer.PERSON or call.state is State.KEPT)


def _covers_unhandled_effect(call: CallData, ok: Decision) -> bool:
    """Return whether the undo was dispatched after a late effect became known. An earlier one may have missed it."""
    is_accepted_after_commit = ok.verdict is Verdict.SETTLE
    is_later_attempt = call.reported_in_epoch is not None and ok.live_epoch > call.reported_in_epoch
    return is_accepted_after_commit and is_later_attempt


def _apply_undo_failure(call: CallData, decision: Decision, payload: bytes | None) -> None:
    failure = failed_undos.classify_undo_failure(reason_codes.parse_event_reason(decision.input.event_id), payload)
    call.is_finishing = False
    call.has_undo = failure is not UndoFailure.NO_UNDO
    if call.has_undo:
        call.undo_failure = failure
        call.undo_failures += 1
        call.undo_failed_at_ms = decision.input.timestamp_ms
        call.undo_error = describe_error(decision) or describe_definite_failure(payload) or call.undo_error
