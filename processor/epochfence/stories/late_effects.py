"""Track an effect that lands after its call has committed, and that the processor reports instead of undoing.

Each attempt at a tool or its undo has a number, its epoch. For example:

    epoch 1   a booking times out
    epoch 2   its undo finds nothing to cancel, and the call commits as undone
              the booking goes through after all: `is_reported` is set, and `reported_in_epoch` is 2
    epoch 3   an operator asks for another undo. Its dispatch clears the first field, and its success the second

The processor only reports the effect if the call was configured that way, or has no attempts left.
"""

from epochfence.protocol.decisions import Decision
from epochfence.protocol.vocabulary import CommittedBy, Outcome, Status, Verdict
from epochfence.stories.call_data import CallData


def mark_reported_if_no_undo_follows(call: CallData, late_result: Decision) -> None:
    """Handle a result that was rejected, although the tool may have had an effect."""
    if late_result.status is not Status.COMMITTED or late_result.dispatch is not None:
        return
    call.is_reported = True
    if late_result.unsettled:  # the processor itself remembers that an undo is due, but has no attempts left
        return
    call.reported_in_epoch = late_result.live_epoch
    call.is_only_flagged = call.lost_arguments or drops_arguments_on_commit(late_result)  # no undo is possible
    if late_result.outcome is Outcome.SUCCESS and late_result.committed_by is CommittedBy.COMPENSATION:
        call.was_not_final = True  # the undo should have prevented this later success


def clear_if_undone(call: CallData, undo_success: Decision) -> None:
    """Only an undo that was dispatched after the report counts. An earlier one may have missed the effect."""
    is_accepted_after_commit = undo_success.verdict is Verdict.SETTLE
    is_later_attempt = call.reported_in_epoch is not None and undo_success.live_epoch > call.reported_in_epoch
    if is_accepted_after_commit and is_later_attempt:
        call.reported_in_epoch = None


def get_outcome_after_undo(call: CallData) -> Outcome | None:
    """Return SUCCESS if the reported effect is certain, UNKNOWN if it is only possible, and None if there is none."""
    if not call.is_reported:
        return None
    return Outcome.SUCCESS if call.tool_outcome is Outcome.SUCCESS else Outcome.UNKNOWN


def drops_arguments_on_commit(decision: Decision) -> bool:
    """Whether an old processor made the decision. Without the arguments, it cannot dispatch another undo."""
    return decision.rules_version == 1
