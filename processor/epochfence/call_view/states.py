"""The seven words for the state of a call. Each call is in exactly one state."""

from enum import StrEnum

from epochfence.errors import UsageError
from epochfence.protocol.conventions.closings import keeps_effect, prepares_keeping, was_kept
from epochfence.protocol.decisions import Decision
from epochfence.protocol.records import CallRecord
from epochfence.protocol.vocabulary import CommittedBy, EventType, Outcome, Reason, Status, Verdict


class State(StrEnum):
    """The state of a call in plain words."""

    RUNNING = "running"
    """The tool has not answered yet, or a fence that finishes the call still waits for its answer."""
    DONE = "done"
    """The tool succeeded, and its effect stands."""
    FAILED = "failed"
    """The tool had no effect, or did not start."""
    BEING_UNDONE = "being undone"
    """The call was given up or rolled back, and its undo has not succeeded yet."""
    UNDONE = "undone"
    """The undo has succeeded, or an operator has undone the effect."""
    KEPT = "kept"
    """The call was given up, and its effect stays: an operator has decided so, or a fence has kept its late success."""
    NEEDS_A_PERSON = "needs a person"
    """An effect may stand, and the processor sends no further undo."""

    @property
    def is_open(self) -> bool:
        """Whether a program or an operator still has to act."""
        return self in (State.RUNNING, State.BEING_UNDONE, State.NEEDS_A_PERSON)


_OF_STATUS = {
    Status.INFLIGHT: State.RUNNING,
    Status.COMPENSATING: State.BEING_UNDONE,
    Status.CANCELLED: State.FAILED,
    Status.ESCALATED: State.NEEDS_A_PERSON,
}


def state_named(word: str) -> State:
    """The state with this name. `-` and `_` may stand for a space. Raises UsageError if there is none."""
    try:
        return State(word.strip().lower().replace("-", " ").replace("_", " "))
    except ValueError:
        names = ", ".join(state.replace(" ", "-") for state in State)
        raise UsageError(f"{word!r:.60} is no outcome: choose one of {names}") from None


def state_after(decision: Decision) -> State | None:
    """The state of the call after this decision. None if the decision is about no call, or changes nothing.

    One decision does not show that a fence finishes the call, or that another call undoes it. A `CallView` does.
    """
    if decision.status is None or decision.reason is Reason.WRONG_INCARNATION:
        return None
    if decision.verdict is Verdict.REJECT and not decision.orphaned_effect:
        return None
    if decision.event is EventType.TIMEOUT and prepares_keeping(decision):
        return None
    if decision.status is not Status.COMMITTED:
        return _OF_STATUS.get(decision.status, State.NEEDS_A_PERSON)
    if decision.dispatch is not None:
        return State.BEING_UNDONE
    if decision.verdict is Verdict.ESCALATE or decision.unsettled or decision.orphaned_effect:
        return State.NEEDS_A_PERSON
    if decision.event is EventType.COMPENSATION:
        if keeps_effect(decision):
            return State.KEPT
        return State.UNDONE
    if decision.committed_outcome is Outcome.SUCCESS:
        return State.DONE
    return State.FAILED


def state_of_record(record: CallRecord) -> State:
    """The state of a call by its record in the table.

    A record does not show whether the last try of a clean-up has failed. So that try already needs an operator.
    """
    if record.status is not Status.COMMITTED:
        return _OF_STATUS.get(record.status, State.NEEDS_A_PERSON)
    if record.committed_outcome is Outcome.SUCCESS:
        return State.DONE
    if is_cleaning_up(record) and record.live_epoch < record.max_epochs:
        return State.BEING_UNDONE
    if record.cleanup_in_flight or record.may_stand or record.has_flagged_effect:
        return State.NEEDS_A_PERSON
    if record.committed_by is CommittedBy.RESULT and record.settled_epoch is None:
        return State.FAILED
    if was_kept(record):
        return State.KEPT
    return State.UNDONE


def is_cleaning_up(record: CallRecord) -> bool:
    """Whether the committed call has an unanswered compensation that covers every late effect."""
    return record.cleanup_in_flight and record.orphan_epoch != record.live_epoch


def taken_back(of_undo: State) -> State:
    """The state of a succeeded call, given the state of the call that undoes it."""
    if of_undo is State.RUNNING:
        return State.BEING_UNDONE
    if of_undo is State.FAILED:
        return State.DONE
    return of_undo
