"""Track and describe a call that is finished instead of undone after a timeout (forward recovery).

An email cannot be unsent, so its tool sets `in_doubt="finish"`. If sending times out, the fence (the agent's `Fence`
object) gets an answer by waiting longer, trying again or looking the email up. The call then ends in one of two states:

    DONE   the caller was still waiting, and got the answer
    KEPT   the caller had stopped waiting, and the fence kept the effect

`CallView` calls the `apply_*` functions as it reads the processor's decisions on the call's events.
"""

from epochfence.protocol.conventions import finishing
from epochfence.protocol.conventions.finishing import ResultSource
from epochfence.protocol.conventions.reason_codes import ReasonCode, parse_event_reason
from epochfence.protocol.conventions.resolutions import Closer, opens_operator_epoch
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Cause, Verdict
from epochfence.stories.call_data import CallData
from epochfence.stories.states import State

_TEXT_BY_SOURCE = {
    ResultSource.LATE_ANSWER: "its late answer",
    ResultSource.ANOTHER_TRY: "another try",
    ResultSource.LOOKUP: "the answer that its lookup found",
}


def apply_success(call: CallData, success: Decision) -> None:
    call.answer_source = finishing.parse_result_source(success)  # None if the tool answered in time
    call.is_resent = finishing.is_resent(success)
    call.is_finished |= call.answer_source is not None and success.verdict is Verdict.COMMIT


def apply_timeout(call: CallData, timeout: Decision) -> None:
    """Clients also send Timeout events on purpose: to resume finishing after a late answer, or to ask for the undo."""
    is_deliberate = timeout.cause in (Cause.CANCELLED, Cause.OPERATOR)
    # The one that `epochfence resolve` sends before it closes a call asks for neither.
    if is_deliberate and not opens_operator_epoch(timeout):
        call.is_finishing = parse_event_reason(timeout.input.event_id).code == ReasonCode.LATE_RESULT


def apply_closing(call: CallData, closing: Decision, closed_by: Closer) -> None:
    call.is_finished = closed_by is Closer.FENCE
    call.is_finishing = call.is_finishing and call.is_finished
    call.kept_answer_seq = finishing.parse_kept_result_seq(closing)


def replaces_undo(call: CallData) -> bool:
    """Whether no undo runs because the fence has kept the effect, or finishing is still under way."""
    return call.kept_by is Closer.FENCE or call.is_under_way


def describe(call: CallData, elapsed: str) -> str:
    """Return a sentence, or "" if there is nothing to say. `elapsed` is a phrase such as " after 5 s"."""
    if call.is_under_way:
        return "The fence waits for its outcome."
    if call.finished_by is None or not call.is_success:
        return ""
    if call.state is State.DONE:
        return f"It was in doubt, and the fence finished it with {_describe_source(call)}."
    return f"The fence kept it{elapsed}, with {_describe_source(call)}."


def summarize(call: CallData) -> str:
    """Return a short phrase for a successful call, or "" if its tool answered in time."""
    if call.finished_by is None:
        return ""
    verb = "finished" if call.state is State.DONE else "kept"
    return f"{verb} by the fence, with {_describe_source(call)}"


def _describe_source(call: CallData) -> str:
    assert call.finished_by is not None
    source = _TEXT_BY_SOURCE[call.finished_by]
    return f"{source}, resent after its lookup found nothing" if call.is_resent else source
