"""The rules for the end of a request, as pure functions. `lifecycle.py` reads the facts and waits.

A call has one *run* after another, each with a call_id of its own. A request goes through them from the first, and
decides at the end of each:

1. A request that has started the tool of the run gets that run's end, whatever it is.
2. A success is the answer, unless it is rolled back.
3. A run that has not started, or has asked a question, is followed by the next run.
4. A run that only stands for an earlier, equal call leads to that call.
5. A run that the tool has refused is followed by the next run.
6. A run that was given up or rolled back is the end. But a key, and a finishing call whose work is still wanted, wait
   for the undo, and the next run follows if the effect is gone.
7. Rules 5 and 6 begin no run if the step has had an effect since. Its program has then relied on the failure.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto

from epochfence.calls.call_log import Opened, Standing, is_absent, is_over
from epochfence.clients.outcomes import (
    Cancelled,
    Committed,
    Compensated,
    Compensating,
    Escalated,
    Failed,
    Permit,
    UnderWay,
)
from epochfence.protocol.conventions.no_effect import NoEffectKind, no_effect_reason

TAKEN_BACK = "taken back"
"""The reason in the outcome of a call whose success was undone."""

Outcome = Committed | Failed | Compensating | Compensated | Escalated | Cancelled


@dataclass(frozen=True, slots=True)
class RunEnd:
    """The facts about a run that this request has not started."""

    outcome: Outcome
    undo: Opened | None = None
    """For a success: the state of the call that rolls it back."""
    is_forgotten: bool = False
    """The log has forgotten the run since it gave the outcome."""
    is_wanted: bool = False
    """Whether the call may run anew after an undo (rule 6)."""
    has_waited: bool = False
    """Whether the request has waited for the undo."""
    has_step_gone_on: bool | None = None
    """None until the log was asked."""

    @property
    def given_up(self) -> Standing:
        """The state of the call whose compensation removes the effect."""
        return self.outcome if self.undo is None else self.undo


class NextStep(Enum):
    """The next step of a request at the end of a run."""

    ANSWER = auto()
    NEXT_RUN = auto()
    SAME_RUN = auto()
    """Open the run again, because its call_id is free."""
    FOLLOW_EQUAL_CALL = auto()
    WAIT_FOR_UNDO = auto()
    ASK_ABOUT_STEP = auto()


def is_own_end(outcome: Outcome, *, has_started: bool) -> bool:
    """Rule 1: whether a request that has opened a run gets this outcome as its answer.

    It does if it has started the tool, or if the run was fenced before that. Only a failure without a start leads on.
    """
    return has_started or not isinstance(outcome, Failed)


def next_step(end: RunEnd) -> NextStep:
    """The step that rules 2 to 7 give for these facts. Two steps only ask for more facts: a wait, and a question."""
    if end.is_forgotten:
        return NextStep.SAME_RUN
    if isinstance(end.outcome, Committed) and end.undo is None:
        return NextStep.ANSWER
    if isinstance(end.outcome, Failed):
        kind = no_effect_reason(end.outcome.payload).kind
        if kind is NoEffectKind.SAME_AS:
            return NextStep.FOLLOW_EQUAL_CALL
        if kind is not NoEffectKind.REFUSED:
            return NextStep.NEXT_RUN
    elif not end.is_wanted or isinstance(end.given_up, Escalated | UnderWay):
        return NextStep.ANSWER
    elif not is_absent(end.given_up):
        return NextStep.ANSWER if end.has_waited else NextStep.WAIT_FOR_UNDO
    if end.has_step_gone_on is None:
        return NextStep.ASK_ABOUT_STEP
    return NextStep.ANSWER if end.has_step_gone_on else NextStep.NEXT_RUN


def answer_of(end: RunEnd, *, is_undo_refused: bool) -> Outcome:
    """The outcome for the caller. A success that is rolled back has the state of its undo, under its own call_id."""
    state = end.given_up
    if isinstance(state, Compensated) and is_undo_refused:
        state = Escalated(state.call_id, state.incarnation, state.epoch, state.reason)
    if isinstance(state, Permit):
        state = Compensating(state.call_id, state.incarnation, state.epoch)
    if end.undo is not None and isinstance(state, Compensating | Compensated | Escalated):
        return replace(state, call_id=end.outcome.call_id, reason=TAKEN_BACK)
    return state


def is_dead_end(end: RunEnd) -> bool:
    """Whether the caller gets a failure, and no repetition can succeed without an operator."""
    if isinstance(end.given_up, Committed | UnderWay):
        return False
    if end.has_step_gone_on or isinstance(end.given_up, Escalated):
        return True
    return not end.is_wanted and not isinstance(end.outcome, Failed)


def is_final(outcome: Outcome) -> bool:
    """Whether the caller knows how the call has ended. Otherwise its conversation is told of the end later."""
    return is_over(outcome) or isinstance(outcome, Committed | Failed)
