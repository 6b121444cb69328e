"""Record and describe who closed an aborted call.

Say a booking has timed out. Its undo function may cancel it, a person may cancel it by hand or keep it, or the fence
(the agent's `Fence` object) may keep it. Each closes the call by sending an event with the outcome OK.

They can race. The processor accepts the first OK and rejects the second, but the second sender has still acted:

       first OK         second OK         the call is shown as
    1  keep             undo function     undone, because the effect is gone after all
    2  undo function    undone by hand    undone, with the person's name and note
    3  undone by hand   any               unchanged, which preserves the first person's name and note
    4  keep             undone by hand    unchanged
    5  any              a person's keep   unchanged
"""

from epochfence.protocol.conventions.finishing import parse_kept_result_seq
from epochfence.protocol.conventions.resolutions import Closer, is_sent_by_operator, parse_resolution
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Outcome, Verdict
from epochfence.stories import late_effects
from epochfence.stories.call_data import CallData
from epochfence.stories.states import State


def is_redundant_resolution(call: CallData, decision: Decision) -> bool:
    """Whether the decision rejects a second OK that leaves the call unchanged (rows 3 to 5)."""
    if decision.outcome is not Outcome.OK or decision.verdict is not Verdict.REJECT:
        return False
    if not is_sent_by_operator(decision):
        return call.state is State.UNDONE and call.closed_by is Closer.PERSON  # row 3
    is_undone_by_hand = parse_resolution(decision).closed_by is Closer.PERSON  # never true of a rejected keep
    confirms_undo = call.closed_by is Closer.UNDO and is_undone_by_hand  # row 2
    return not confirms_undo


def record_resolution(call: CallData, decision: Decision) -> None:
    """Record the sender of an OK that is not redundant. The caller updates `call.state` afterwards."""
    resolution = parse_resolution(decision)
    call.resolved_by = resolution.operator_name or None
    call.note = resolution.note or None
    is_first_ok = decision.verdict is not Verdict.REJECT
    is_for_latest_attempt = decision.epoch == decision.live_epoch
    overrides_first_ok = call.state is State.KEPT or resolution.closed_by is Closer.PERSON  # rows 1 and 2
    if is_first_ok or (is_for_latest_attempt and overrides_first_ok):
        call.closed_by = resolution.closed_by
    _record_forward_recovery(call, decision, has_succeeded=resolution.closed_by is Closer.FENCE)
    late_effects.clear_if_undone(call, decision)


def _record_forward_recovery(call: CallData, decision: Decision, *, has_succeeded: bool) -> None:
    """The fence keeps a call once it has recovered its result (`in_doubt="finish"`). Any other OK ends that effort."""
    call.is_finished = has_succeeded
    if not has_succeeded:
        call.is_finishing = False
    call.kept_answer_seq = parse_kept_result_seq(decision)


def describe_resolution(decision: Decision) -> str:
    """Describe the decision that closed a call, such as `kept by operator ann: the customer has it`."""
    resolution = parse_resolution(decision)
    if resolution.closed_by is Closer.UNDO:
        return "undone by its undo"
    if resolution.closed_by is Closer.FENCE:
        return "kept by the fence"
    action = "kept" if resolution.is_effect_kept else "recorded as undone"
    text = f"{action} by {resolution.operator_name or 'an operator'}"
    return f"{text}: {resolution.note}" if resolution.note else text
