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

`Committed` is a success, `Failed` a failure without effect, and `Permit` a call in flight. An aborted run is
`Compensating`, then `Compensated` or `Escalated` to an operator. It is `UnderWay` if its result may still be kept.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto

from epochfence.calls.call_log import CallState, OpenedState, has_no_effect, is_settled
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
from epochfence.protocol.conventions.no_effect import NoEffectKind, parse_no_effect_reason

TAKEN_BACK = "taken back"
"""The reason in the outcome of a call whose success was undone."""

RunOutcome = Committed | Failed | Compensating | Compensated | Escalated | Cancelled


@dataclass(frozen=True, slots=True)
class CompletedRun:
    """The inputs to the rules, for a run whose tool this request did not start."""

    outcome: RunOutcome
    undo: OpenedState | None = None
    """For a success: the state of the call that rolls it back."""
    is_expired: bool = False
    """Whether the run has expired from the log since its outcome was read."""
    may_rerun: bool = False
    """Whether the call may run again after an undo (rule 6)."""
    has_waited_for_undo: bool = False
    has_step_advanced: bool | None = None
    """Whether the step has had a later effect (rule 7). None until checked."""

    @property
    def effective_state(self) -> CallState:
        """The state of the undo call if there is one, otherwise the run's own outcome."""
        return self.outcome if self.undo is None else self.undo


class RunAction(Enum):
    RETURN_OUTCOME = auto()
    NEXT_RUN = auto()
    REOPEN_RUN = auto()
    """The run has expired, so its call_id can be opened again."""
    FOLLOW_DUPLICATE = auto()
    WAIT_FOR_UNDO = auto()
    CHECK_STEP = auto()


def is_own_outcome(outcome: RunOutcome, *, has_started: bool) -> bool:
    """Rule 1: return whether the request that opened a run returns this outcome.

    That includes a run aborted before its tool started. Only a failure without a start falls to the other rules.
    """
    return has_started or not isinstance(outcome, Failed)


def choose_action(completed: CompletedRun) -> RunAction:
    """Apply rules 2 to 7. After WAIT_FOR_UNDO or CHECK_STEP, update `completed` and call this again."""
    if completed.is_expired:
        return RunAction.REOPEN_RUN
    if isinstance(completed.outcome, Committed) and completed.undo is None:  # rule 2
        return RunAction.RETURN_OUTCOME
    if isinstance(completed.outcome, Failed):
        kind = parse_no_effect_reason(completed.outcome.payload).kind
        if kind is NoEffectKind.DUPLICATE:  # rule 4
            return RunAction.FOLLOW_DUPLICATE
        if kind is not NoEffectKind.REFUSED:  # rule 3
            return RunAction.NEXT_RUN
    elif not completed.may_rerun or isinstance(completed.effective_state, Escalated | UnderWay):  # rule 6
        return RunAction.RETURN_OUTCOME
    elif not has_no_effect(completed.effective_state):
        return RunAction.RETURN_OUTCOME if completed.has_waited_for_undo else RunAction.WAIT_FOR_UNDO
    if completed.has_step_advanced is None:  # rule 7
        return RunAction.CHECK_STEP
    return RunAction.RETURN_OUTCOME if completed.has_step_advanced else RunAction.NEXT_RUN


def to_caller_outcome(completed: CompletedRun, *, is_undo_refused: bool) -> RunOutcome:
    """Return the caller's outcome. A rolled-back success shows its undo's state under the original call_id."""
    state = completed.effective_state
    if isinstance(state, Compensated) and is_undo_refused:
        state = Escalated(state.call_id, state.incarnation, state.epoch, state.reason)
    if isinstance(state, Permit):
        state = Compensating(state.call_id, state.incarnation, state.epoch)
    if completed.undo is not None and isinstance(state, Compensating | Compensated | Escalated):
        return replace(state, call_id=completed.outcome.call_id, reason=TAKEN_BACK)
    return state


def is_permanent_failure(completed: CompletedRun) -> bool:
    """Return whether the caller gets a failure that no repeated request can fix without an operator."""
    if isinstance(completed.effective_state, Committed | UnderWay):
        return False
    if completed.has_step_advanced or isinstance(completed.effective_state, Escalated):
        return True
    return not completed.may_rerun and not isinstance(completed.outcome, Failed)


def is_final(outcome: RunOutcome) -> bool:
    """Return whether the outcome is final for the caller. If not, its conversation is notified later."""
    return is_settled(outcome) or isinstance(outcome, Committed | Failed)
