"""Record and describe who resolved an aborted call.

Say a booking has timed out. Its undo function may undo it, an operator may undo or keep it, or the agent's `Fence` may
keep it. Each reports its resolution to the processor.

They can race. The processor accepts the first resolution and rejects the second, whose sender has still acted:

       first              second             the call is shown as
    1  anyone keeps       undo function      undone, because the effect is gone after all
    2  undo function      operator undoes    undone, with the operator's name and note
    3  operator undoes    any                unchanged, which preserves the first operator's name and note
    4  anyone keeps       operator undoes    unchanged
    5  any                operator keeps     unchanged
"""

from epochfence.conventions.endings import (
    Closer,
    is_sent_by_operator,
    leaves_effect_unknown,
    parse_kept_result_seq,
    parse_resolution,
)
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Verdict
from epochfence.stories import late_effects
from epochfence.stories.call_data import CallData
from epochfence.stories.states import State
from epochfence.wire.event_ids import ResultSource


def is_redundant_resolution(call: CallData, decision: Decision) -> bool:
    """Whether the decision rejects a second resolution that leaves the call unchanged (rows 3 to 5)."""
    if decision.outcome is not Outcome.OK or decision.verdict is not Verdict.REJECT:
        return False
    if not is_sent_by_operator(decision):
        return call.state is State.UNDONE and call.closed_by is Closer.PERSON  # row 3
    # `parse_resolution` ignores a keep that was rejected, so it names the operator only if they undid the effect.
    is_undone_by_operator = parse_resolution(decision).closed_by is Closer.PERSON
    confirms_undo = call.closed_by is Closer.UNDO and is_undone_by_operator  # row 2
    return not confirms_undo


def record_resolution(call: CallData, decision: Decision) -> None:
    """Record the sender of a resolution that is not redundant. The caller updates `call.state` afterwards."""
    resolution = parse_resolution(decision)
    # The name and note follow the last resolution to arrive, even one for an earlier attempt. An undo function has
    # neither, so it clears the reason for keeping an effect that it has removed.
    is_reported = resolution.closed_by is Closer.FENCE and call.answer_source is ResultSource.REPORT
    call.resolved_by = call.resolved_by if is_reported else resolution.operator_name or None
    call.note = resolution.note or None
    is_first = decision.verdict is not Verdict.REJECT
    is_for_latest_attempt = decision.epoch == decision.live_epoch
    overrides_first = call.state is State.KEPT or resolution.closed_by is Closer.PERSON  # rows 1 and 2
    if is_first or (is_for_latest_attempt and overrides_first):
        call.closed_by = resolution.closed_by
    has_succeeded = resolution.closed_by is Closer.FENCE and not leaves_effect_unknown(decision)
    _record_forward_recovery(call, decision, has_succeeded=has_succeeded)
    late_effects.clear_if_undone(call, decision)


def _record_forward_recovery(call: CallData, decision: Decision, *, has_succeeded: bool) -> None:
    """The fence keeps a call after recovering its result (`in_doubt="finish"`). Other resolutions end that effort."""
    call.is_finished = has_succeeded
    if not has_succeeded:
        call.is_finishing = False
    call.kept_answer_seq = parse_kept_result_seq(decision)


def describe_resolution(decision: Decision) -> str:
    """Describe the decision that resolved a call, such as `kept by operator ann: the customer has it`."""
    resolution = parse_resolution(decision)
    if resolution.closed_by is Closer.UNDO:
        return "undone by its undo"
    if leaves_effect_unknown(decision):
        return "closed with an unknown effect"
    if resolution.closed_by is Closer.FENCE:
        return "kept by the fence"
    action = "kept" if resolution.is_effect_kept else "recorded as undone"
    text = f"{action} by {resolution.operator_name or 'an operator'}"
    return f"{text}: {resolution.note}" if resolution.note else text
