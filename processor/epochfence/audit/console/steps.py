"""A call's history in plain words, with repeated attempts folded into one step:

10:02:11   The call began
10:02:13   It timed out
10:02:13   The undo failed, 7 times until 10:03:16     RuntimeError: the bank answered 503
10:03:16   Escalated: it needs a person
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from epochfence.audit.timeline import Moment
from epochfence.conventions.endings import Closer, parse_resolution, prepares_manual_resolution
from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import Cause, EventType, Outcome, Reason, Verdict
from epochfence.stories import State
from epochfence.stories.causes import mask_ids
from epochfence.stories.story import Story
from epochfence.wire.call_names import is_undo

_GOOD, _LATE, _BAD, _PLAIN = State.DONE, State.BEING_UNDONE, State.NEEDS_A_PERSON, State.FAILED
"""A step has the colour of one of these states."""
_EVENT_NOUNS = {
    EventType.TOOL_CALL: "request",
    EventType.TIMEOUT: "timeout",
    EventType.RESULT: "answer of the tool",
    EventType.COMPENSATION: "report of an undo",
}
_TEXTS_BY_CAUSE: dict[Cause | None, tuple[str, str]] = {
    Cause.DEADLINE: ("It timed out", "The undo timed out"),
    Cause.WATCHDOG: ("No program answered, so the watchdog gave it up", "No program answered for the undo"),
    Cause.CANCELLED: ("It was cancelled", "The undo was requested again"),
    Cause.OPERATOR: ("An operator gave it up", "The undo was requested again"),
}
"""For a running call, and for one that was given up."""


class Step(NamedTuple):
    text: str
    colour: State
    detail: str = ""
    first_ms: int = 0
    last_ms: int = 0
    times: int = 1


def list_steps(*histories: Iterable[Moment]) -> list[Step]:
    """Each history is that of one call id: a call, and the undo call that rolls it back."""
    steps: list[Step] = []
    for step in (step for moments in histories for step in _iter_steps(moments)):
        if steps and (steps[-1].text, mask_ids(steps[-1].detail)) == (step.text, mask_ids(step.detail)):
            steps[-1] = step._replace(first_ms=steps[-1].first_ms, times=steps[-1].times + 1)
        else:
            steps.append(step)
    return steps


def _iter_steps(moments: Iterable[Moment]) -> Iterator[Step]:
    call = None
    for moment in moments:
        decision, at_ms = moment.decision, moment.decision.input.timestamp_ms
        if call is None or (decision.status is not None and not call.is_continued_by(decision)):
            call = Story(decision.call_id)
        was_running = call.state is State.RUNNING
        has_changed = call.take(decision, moment.event)
        if step := _describe(moment, call, was_running=was_running):
            yield step._replace(first_ms=at_ms, last_ms=at_ms)
        if has_changed and call.state is State.NEEDS_A_PERSON:
            yield Step("Escalated: it needs a person", _BAD, "", at_ms, at_ms)


def _describe(moment: Moment, call: Story, *, was_running: bool) -> Step | None:
    """`call` has taken the moment's decision."""
    decision = moment.decision
    is_rejected = decision.verdict is Verdict.REJECT
    is_late = decision.reason is Reason.STALE_EPOCH or decision.orphaned_effect
    if decision.opens_call:
        return Step("Its undo was requested" if is_undo(call.call_id) else "The call began", _PLAIN)
    if decision.event is EventType.COMPENSATION and decision.outcome is not Outcome.OK and decision.status is not None:
        if not call.has_undo:
            return Step("The tool has no undo", _BAD)
        if decision.reason is not Reason.WRONG_INCARNATION:
            return Step("The undo failed", _BAD, call.undo_error or moment.remark)
    if decision.event is EventType.RESULT and (is_late or not is_rejected):
        return _describe_result(decision, call, is_late=is_late)
    if decision.reason is Reason.DOUBLE_COMPENSATION:
        return Step("An undo succeeded a second time", _LATE)
    if is_rejected:
        noun = _EVENT_NOUNS.get(decision.event, "event")
        return Step(f"Another {noun} changed nothing", _PLAIN, decision.reason.lower().replace("_", " "))
    if decision.event is EventType.COMPENSATION:
        return _describe_resolution(decision, call)
    if prepares_manual_resolution(decision) or (is_undo(call.call_id) and was_running):
        return None  # it only starts the epoch in which the undo or the operator answers
    if call.is_finishing and decision.cause is Cause.CANCELLED:
        return None  # or in which the fence takes a late answer
    running_text, undo_text = _TEXTS_BY_CAUSE.get(decision.cause, ("It was given up", "The undo was given up"))
    return Step(running_text if was_running else undo_text, _LATE)


def _describe_result(decision: Decision, call: Story, *, is_late: bool) -> Step:
    if decision.outcome is Outcome.SUCCESS:
        if is_late:
            return Step("The tool succeeded, after the call was given up", _LATE)
        return Step("The tool succeeded", _GOOD, f"Found by: {call.finished_by}" if call.finished_by else "")
    if decision.outcome is Outcome.FAILURE:
        return Step("The tool failed, without an effect", _LATE, call.tool_error or "")
    return Step("The tool raised an error, and may have had an effect", _BAD, call.tool_error or "")


def _describe_resolution(decision: Decision, call: Story) -> Step:
    resolution = parse_resolution(decision)
    if resolution.closed_by is Closer.UNDO:
        return Step("The undo succeeded", _GOOD)
    if call.state is State.ERROR:
        return Step("It was closed without an undo, and its effect is unknown", _LATE)
    if resolution.closed_by is Closer.FENCE:
        return Step("The fence kept the late success as the answer", _GOOD)
    text = "An operator kept the effect" if resolution.is_effect_kept else "An operator recorded that no effect is left"
    return Step(text, _GOOD, ": ".join(filter(None, (resolution.operator_name, resolution.note))))
