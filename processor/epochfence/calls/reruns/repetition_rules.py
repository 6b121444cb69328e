"""Pure rules for whether a repeated request gets an earlier outcome or runs the tool again.

After a crash, an agent repeats its last *step* (one model message), and requests `book` again. The log has each earlier
*run* of that call under its own call_id. `outcome_reuse.py` asks `choose_action` for each in turn whether to return its
outcome or go on to the next. The tool runs again only if the request gets past all of them.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto

from epochfence.calls.call_states import CallState, OpenedState, has_no_effect, is_settled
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
from epochfence.conventions.endings import NoEffectKind, parse_no_effect_reason

TAKEN_BACK = "taken back"
"""The reason in the outcome of a call whose success was rolled back."""

RunOutcome = Committed | Failed | Compensating | Compensated | Escalated | Cancelled
"""Succeeded, failed without effect, being undone, undone, left to an operator, or cancelled before it was logged."""


@dataclass(frozen=True, slots=True)
class EarlierRun:
    """The inputs to the rules, for a run whose tool this request did not start."""

    outcome: RunOutcome
    undo: OpenedState | None = None
    """For a success: the state of the call that rolls it back."""
    is_expired: bool = False
    may_rerun: bool = False
    """Whether an undone run may be followed by another. True if an order with the same key is placed again. False for
    a plain replay of a step, which must get the outcome that it got before."""
    has_waited_for_undo: bool = False
    has_later_effect: bool | None = None
    """Whether a later call of the same step had an effect. None until checked."""

    @property
    def effective_state(self) -> CallState:
        return self.outcome if self.undo is None else self.undo

    @property
    def needs_operator(self) -> bool:
        return isinstance(self.effective_state, Escalated)

    @property
    def may_still_succeed(self) -> bool:
        """Whether the run was aborted, but a late result would be kept rather than undone."""
        return isinstance(self.effective_state, UnderWay)  # a subclass of Compensating


class RunAction(Enum):
    RETURN_OUTCOME = auto()
    NEXT_RUN = auto()
    REOPEN_RUN = auto()
    """The run has expired from the log, so its call_id can be opened again."""
    FOLLOW_DUPLICATE = auto()
    """Switch to the earlier, equal call that this run's failure names."""
    WAIT_FOR_UNDO = auto()
    CHECK_STEP = auto()
    """Look at the step's later calls, to fill in `has_later_effect`."""


def can_starter_return_outcome(outcome: RunOutcome, *, has_started: bool) -> bool:
    """Return whether the request that was elected to start the tool returns this outcome without `choose_action`.

    It may never have started it, say because another call took a lock first. That failure is not the tool's, so it is
    judged like an earlier run's.
    """
    return has_started or not isinstance(outcome, Failed)


def choose_action(earlier: EarlierRun) -> RunAction:
    """After WAIT_FOR_UNDO or CHECK_STEP, the caller updates `earlier` and calls this again."""
    if earlier.is_expired:
        return RunAction.REOPEN_RUN
    if isinstance(earlier.outcome, Committed) and earlier.undo is None:
        return RunAction.RETURN_OUTCOME
    if isinstance(earlier.outcome, Failed):
        return _choose_after_no_effect(earlier, parse_no_effect_reason(earlier.outcome.payload).kind)
    return _choose_after_abort_or_rollback(earlier)


def _choose_after_no_effect(earlier: EarlierRun, kind: NoEffectKind) -> RunAction:
    if kind is NoEffectKind.DUPLICATE:
        return RunAction.FOLLOW_DUPLICATE
    if kind is NoEffectKind.REFUSED:  # the backend rejected it
        return _rerun_unless_later_effect(earlier)
    return RunAction.NEXT_RUN  # the tool never started, or stopped to ask for input


def _choose_after_abort_or_rollback(earlier: EarlierRun) -> RunAction:
    """Run again only once the effect is gone, or it could exist twice."""
    if not earlier.may_rerun:
        return RunAction.RETURN_OUTCOME
    if earlier.needs_operator or earlier.may_still_succeed:  # no undo is coming
        return RunAction.RETURN_OUTCOME
    if has_no_effect(earlier.effective_state):
        return _rerun_unless_later_effect(earlier)
    return RunAction.RETURN_OUTCOME if earlier.has_waited_for_undo else RunAction.WAIT_FOR_UNDO


def _rerun_unless_later_effect(earlier: EarlierRun) -> RunAction:
    """If booking hotel A failed and the step booked hotel B instead, repeating the step must not book A too."""
    if earlier.has_later_effect is None:
        return RunAction.CHECK_STEP
    return RunAction.RETURN_OUTCOME if earlier.has_later_effect else RunAction.NEXT_RUN


def to_caller_outcome(earlier: EarlierRun, *, is_undo_refused: bool) -> RunOutcome:
    """Return the caller's outcome. A rolled-back success shows its undo's state under the original call_id."""
    state = earlier.effective_state
    if isinstance(state, Compensated) and is_undo_refused:  # undone, but a late effect could not be removed
        state = Escalated(state.call_id, state.incarnation, state.epoch, state.reason)
    if isinstance(state, Permit):  # the undo call is still open
        state = Compensating(state.call_id, state.incarnation, state.epoch)
    if earlier.undo is not None and isinstance(state, Compensating | Compensated | Escalated):
        return replace(state, call_id=earlier.outcome.call_id, reason=TAKEN_BACK)
    return state


def is_permanent_failure(earlier: EarlierRun) -> bool:
    """Return whether the caller gets a failure that no repeated request can fix without an operator."""
    if isinstance(earlier.effective_state, Committed) or earlier.may_still_succeed:
        return False
    if earlier.has_later_effect or earlier.needs_operator:
        return True
    return not earlier.may_rerun and not isinstance(earlier.outcome, Failed)


def is_final(outcome: RunOutcome) -> bool:
    """Return whether the outcome is final for the caller. If not, its conversation is notified later."""
    return is_settled(outcome) or isinstance(outcome, Committed | Failed)
