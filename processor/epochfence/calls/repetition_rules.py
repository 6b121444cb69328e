"""Pure rules for whether a request returns an existing outcome or runs the tool again. `lifecycle.py` does the I/O.

A call has one or more *runs*, each with its own call_id. A request visits them in order:

1. If this request started the run's tool, return the outcome, whatever it is.
2. If the run succeeded and was not rolled back, return its result.
3. If the tool never started, or stopped to ask for input, go to the next run.
4. If the run was redirected to an earlier duplicate call, follow that call.
5. If the tool refused (failed without effect), go to the next run.
6. If the run was aborted or rolled back, return that outcome. However, a keyed call, or an `in_doubt="finish"` call
   that is still needed, waits for the undo and goes to the next run if the effect is gone.
7. Rules 5 and 6 start no run if the same agent step has since had another effect. For example, if booking hotel A
   failed and the step booked hotel B instead, replaying the step must not book A too.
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
    """The inputs to the rules, for a run whose tool this request did not start."""

    outcome: Outcome
    undo: Opened | None = None
    """For a success: the state of the call that rolls it back."""
    is_forgotten: bool = False
    """Whether the run has expired from the log since its outcome was read."""
    is_wanted: bool = False
    """Whether the call may run again after an undo (rule 6)."""
    has_waited: bool = False
    has_step_gone_on: bool | None = None
    """Whether the step has had a later effect (rule 7). None until checked."""

    @property
    def given_up(self) -> Standing:
        """The state of the undo call if there is one, otherwise the run's own outcome."""
        return self.outcome if self.undo is None else self.undo


class NextStep(Enum):
    ANSWER = auto()
    NEXT_RUN = auto()
    SAME_RUN = auto()
    """The run has expired, so its call_id can be opened again."""
    FOLLOW_EQUAL_CALL = auto()
    WAIT_FOR_UNDO = auto()
    ASK_ABOUT_STEP = auto()


def is_own_end(outcome: Outcome, *, has_started: bool) -> bool:
    """Rule 1: return whether the request that opened a run returns this outcome.

    That includes a run aborted before its tool started. Only a failure without a start falls to the other rules.
    """
    return has_started or not isinstance(outcome, Failed)


def next_step(end: RunEnd) -> NextStep:
    """Apply rules 2 to 7. After WAIT_FOR_UNDO or CHECK_STEP, update `completed` and call this again."""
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
    """Return the caller's outcome. A rolled-back success shows its undo's state under the original call_id."""
    state = end.given_up
    if isinstance(state, Compensated) and is_undo_refused:
        state = Escalated(state.call_id, state.incarnation, state.epoch, state.reason)
    if isinstance(state, Permit):
        state = Compensating(state.call_id, state.incarnation, state.epoch)
    if end.undo is not None and isinstance(state, Compensating | Compensated | Escalated):
        return replace(state, call_id=end.outcome.call_id, reason=TAKEN_BACK)
    return state


def is_dead_end(end: RunEnd) -> bool:
    """Return whether the caller gets a failure that no repeated request can fix without an operator."""
    if isinstance(end.given_up, Committed | UnderWay):
        return False
    if end.has_step_gone_on or isinstance(end.given_up, Escalated):
        return True
    return not end.is_wanted and not isinstance(end.outcome, Failed)


def is_final(outcome: Outcome) -> bool:
    """Return whether the outcome is final for the caller. If not, its conversation is notified later."""
    return is_over(outcome) or isinstance(outcome, Committed | Failed)
