"""Pure rules for whether a request returns an existing outcome or runs the tool again. `lifecycle.py` does the I/O.

After a crash, an agent repeats its last *step* (one model message), and requests `book` again. The log has each earlier
*run* of that call under its own call_id. The request visits them in order:

1. If this request started the run's tool, return the outcome, whatever it is.
2. If the run succeeded (`Committed`) and was not rolled back, return its result.
3. If the tool never started, or stopped to ask for input, go to the next run.
4. If the run was redirected to an earlier duplicate call, follow that call.
5. If the tool refused, go to the next run. Cases 3 to 5 have no effect, and are all logged as `Failed`.
6. If the run was aborted or rolled back, return that outcome. But with `may_rerun`, wait for the undo, and go to the
   next run if the effect is gone.
7. Rules 5 and 6 start no run if the step has since had another effect. If booking hotel A failed and the step booked
   hotel B instead, repeating the step must not book A too.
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
    may_rerun: bool = False
    """True if the call has a deduplication key, or has `in_doubt="finish"` and its work is still wanted."""
    has_waited_for_undo: bool = False
    has_step_advanced: bool | None = None
    """Whether the step has had a later effect (rule 7). None until checked."""

    @property
    def effective_state(self) -> CallState:
        return self.outcome if self.undo is None else self.undo


class RunAction(Enum):
    RETURN_OUTCOME = auto()
    NEXT_RUN = auto()
    REOPEN_RUN = auto()
    """The run has expired from the log, so its call_id can be opened again."""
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
        if kind is NoEffectKind.REFUSED:  # rule 5
            return _rerun_unless_step_advanced(completed)
        return RunAction.NEXT_RUN  # rule 3
    # Rule 6. Await no undo if an operator has the call (Escalated) or its result may still be kept (UnderWay).
    if not completed.may_rerun or isinstance(completed.effective_state, Escalated | UnderWay):
        return RunAction.RETURN_OUTCOME
    if has_no_effect(completed.effective_state):
        return _rerun_unless_step_advanced(completed)
    return RunAction.RETURN_OUTCOME if completed.has_waited_for_undo else RunAction.WAIT_FOR_UNDO


def _rerun_unless_step_advanced(completed: CompletedRun) -> RunAction:
    if completed.has_step_advanced is None:
        return RunAction.CHECK_STEP
    return RunAction.RETURN_OUTCOME if completed.has_step_advanced else RunAction.NEXT_RUN


def to_caller_outcome(completed: CompletedRun, *, is_undo_refused: bool) -> RunOutcome:
    """Return the caller's outcome. A rolled-back success shows its undo's state under the original call_id."""
    state = completed.effective_state
    if isinstance(state, Compensated) and is_undo_refused:  # undone, but a late effect could not be removed
        state = Escalated(state.call_id, state.incarnation, state.epoch, state.reason)
    if isinstance(state, Permit):  # the undo call is still open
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
