"""Tells a person what happened to a tool call, claiming only what the log proves.

The text follows the tool's name and has five parts, each "" if it does not apply:

    _describe_tool            timed out after 5 s and has not answered.
    _describe_undo            The undo has failed 3 times.
    _describe_effect          An effect may stand.
    _describe_related_calls   Earlier calls that are taken back with it wait for this undo.
    _describe_successor       A later equal call succeeded, so the effect may be duplicated.

Some tools use *forward recovery* instead of an undo: the agent keeps trying to get their answer. Transactions and
rollbacks are logged as calls too. They run no tool, and only group other calls.
"""

from epochfence.conventions.endings import Closer
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import forward_recovery
from epochfence.stories.call_data import GiveUpCause
from epochfence.stories.call_view import CallView
from epochfence.stories.late_effects import get_outcome_after_undo
from epochfence.stories.states import State
from epochfence.text.formatting import printable
from epochfence.wire.call_names import ROLLBACK, get_group_kind, is_undo
from epochfence.wire.event_ids import ResultSource

LATE_VERB_BY_OUTCOME = {Outcome.SUCCESS: "succeeded", Outcome.FAILURE: "failed without an effect"}
_TEXT_BY_GIVE_UP_CAUSE: dict[str | None, str] = {
    GiveUpCause.TIMEOUT: "timed out",
    GiveUpCause.WATCHDOG: "was ended by the watchdog",
    GiveUpCause.CANCELLED: "was cancelled",
}
_TEXT_BY_OUTER_CALL_STATE = {
    State.BEING_UNDONE: "The call around it is being undone, and its own undo has not begun.",
    State.NEEDS_A_PERSON: "The call around it needs a person.",
}
_TEXT_BY_GROUP_STATE = {
    State.BEING_UNDONE: "Its calls are being undone.",
    State.UNDONE: "It has ended. Each of its calls has an outcome of its own.",
    State.NEEDS_A_PERSON: "The effect of one of its calls may stand.",
}


def describe_history(view: CallView) -> str:
    parts = (_describe_tool(view), _describe_undo(view), _describe_effect(view), _describe_related_calls(view))
    return " ".join(filter(None, (*parts, _describe_successor(view))))


def _describe_tool(view: CallView) -> str:
    if is_rolled_back_success(view):
        return "succeeded, and its undo was asked for later."
    if get_group_kind(view.call_id, view.tool) == ROLLBACK:
        return "was asked for."
    if view.is_outcome_lost:
        return "was open at the recovery point of a restore. The old log may have given its caller any outcome."
    if view.state is State.RUNNING and not _is_recovering_or_recovered(view):
        return "is running."
    if view.state is State.KEPT and _is_recovering_or_recovered(view):
        return f"{_describe_error(view) if view.given_up_by == GiveUpCause.ERROR else _describe_giving_up(view)}."
    if view.state is State.DONE:
        return f"succeeded{_format_elapsed(view, view.answered_at_ms)}."
    if view.state is State.FAILED:
        if not view.is_answered:  # FAILED, yet the tool reported no failure
            return "was cancelled before it began."
        return _end_sentence("failed without an effect", view.tool_error)
    return _describe_given_up_tool(view)


def _is_recovering_or_recovered(view: CallView) -> bool:
    """Whether the agent, instead of undoing the call, still tries to get its result, or got it and kept the effect."""
    return view.kept_by is Closer.FENCE or view.is_under_way


def _describe_given_up_tool(view: CallView) -> str:
    if view.given_up_by == GiveUpCause.ERROR and view.tool_outcome is not Outcome.SUCCESS:
        return _end_sentence(_describe_error(view), view.tool_error)
    if view.did_not_start:
        return f"{_describe_giving_up(view)} and did not start."
    return _end_sentence(_describe_giving_up(view) + _describe_late_answer(view), view.tool_error)


def _describe_error(view: CallView) -> str:
    return f"ended with an error{_format_elapsed(view, view.given_up_at_ms)}"


def _describe_giving_up(view: CallView) -> str:
    return _TEXT_BY_GIVE_UP_CAUSE.get(view.given_up_by, "was given up") + _format_elapsed(view, view.given_up_at_ms)


def _describe_late_answer(view: CallView) -> str:
    """Return a clause on what the tool did after it was given up, such as ` and succeeded 2 s later`."""
    if view.answered_at_ms is None:
        return " and has not answered" if was_read_from_start(view) and view.has_tool else ""
    delay = ""
    if view.given_up_at_ms is not None:
        delay = f"{format_rounded_duration(view.answered_at_ms - view.given_up_at_ms)} "
    return f" and {LATE_VERB_BY_OUTCOME.get(view.tool_outcome or Outcome.UNKNOWN, 'ended with an error')} {delay}later"


def _describe_undo(view: CallView) -> str:
    if _is_recovering_or_recovered(view) or (view.is_outcome_lost and view.has_undo):
        return ""
    if not view.has_undo:
        involves_person = view.state in (State.NEEDS_A_PERSON, State.KEPT) or view.resolved_by is not None
        return "The tool has no undo." if involves_person else ""  # `_describe_effect` covers the other cases
    was_given_up = view.given_up_by is not None
    if was_given_up and (outcome := get_outcome_after_undo(view)):
        return "The success came after the undo." if outcome is Outcome.SUCCESS else "The error came after the undo."
    if view.undo_failures:
        return _describe_undo_failures(view)
    return "No undo has succeeded since." if was_given_up and view.state is State.NEEDS_A_PERSON else ""


def _describe_undo_failures(view: CallView) -> str:
    if view.refusal is not None:
        return _end_sentence("The undo was refused", view.refusal)
    times = "once" if view.undo_failures == 1 else f"{view.undo_failures:,} times"
    verb = "has failed" if view.state.is_open else "failed"
    return _end_sentence(f"The undo {verb} {times}", view.undo_error)


def _describe_effect(view: CallView) -> str:
    if view.state is State.ERROR:
        return "Its effect is unknown."
    if view.is_under_way:
        return "The fence waits for its outcome."
    if view.finished_by is ResultSource.REPORT and view.is_success:
        return f"{printable(view.resolved_by or 'Somebody')} reported that it happened."
    if (recovered_from := view.finished_by) is not None and view.is_success:
        elapsed = _format_elapsed(view, view.changed_at_ms)
        return forward_recovery.format_sentence(
            recovered_from, elapsed, was_resent=view.is_resent, was_caller_waiting=view.state is State.DONE
        )
    return _describe_manual_resolution(view) or _describe_inferred_effect(view)


def _describe_manual_resolution(view: CallView) -> str:
    name = printable(view.resolved_by or "A person")
    if name.startswith("operator "):  # capitalize this word, but never a user name
        name = f"O{name[1:]}"
    if view.state is State.KEPT:
        return _end_sentence(f"{name} decided that the effect stays", view.note)
    if view.state is not State.UNDONE or view.resolved_by is None:
        return ""
    if view.tool_outcome is Outcome.SUCCESS or not view.has_tool:
        return _end_sentence(f"{name} recorded that the effect is gone", view.note)
    return _end_sentence(f"{name} recorded that no effect stands", view.note)


def _describe_inferred_effect(view: CallView) -> str:
    if view.state is not State.DONE and get_group_kind(view.call_id, view.tool) is not None:
        return _TEXT_BY_GROUP_STATE.get(view.state, "")
    if view.tool_outcome is Outcome.FAILURE and view.state not in (State.FAILED, State.RUNNING):
        return "By this answer, there is nothing to undo."
    if view.state is State.UNDONE and not view.has_undo:
        return "No effect was found."
    if view.state is State.UNDONE:
        may_land_after_undo = not view.is_answered and was_read_from_start(view)  # an exception is no definite answer
        return f"It is undone, but {describe_missing_answer(view)}." if may_land_after_undo else "It is undone."
    if view.state is State.BEING_UNDONE:
        return "It is being undone." if view.has_undo else "An effect may stand, and the tool has no undo."
    return _describe_remaining_effect(view) if view.state is State.NEEDS_A_PERSON else ""


def _describe_remaining_effect(view: CallView) -> str:
    has_succeeded = view.tool_outcome is Outcome.SUCCESS or is_undo(view.call_id)  # only successes get undo calls
    if not has_succeeded or get_outcome_after_undo(view):
        return "An effect may stand."
    # An undo may have done its work before it failed, or without reporting back.
    return "The effect stands, as far as the log knows." if view.has_undo else "The effect stands."


def describe_missing_answer(view: CallView) -> str:
    if view.tool_outcome is Outcome.UNKNOWN:
        return "the tool never said whether it had an effect"
    return "the tool never answered"


def _describe_related_calls(view: CallView) -> str:
    if view.is_success and view.outer_state is not None:
        return _TEXT_BY_OUTER_CALL_STATE[view.outer_state]
    is_stuck = view.state.is_open and view.undo_failures and view.refusal is None and view.has_undo
    if is_stuck and view.holds_up_others:
        return "Earlier calls that are taken back with it wait for this undo."
    return ""


def _describe_successor(view: CallView) -> str:
    if view.successor is None:
        return ""
    if view.tool_outcome is Outcome.FAILURE:
        return "A later equal call succeeded."
    return "A later equal call succeeded, so the effect may be duplicated."


def is_rolled_back_success(view: CallView) -> bool:
    """A success is rolled back by a separate undo call. The view may be of either of the two."""
    return view.given_up_by == GiveUpCause.ROLLBACK or is_undo(view.call_id)


def was_read_from_start(view: CallView) -> bool:
    """If reading began after the call opened, a missing answer does not prove that the tool never answered."""
    return view.opened_at_ms is not None


def format_rounded_duration(ms: int) -> str:
    for unit, unit_ms in (("days", 86_400_000), ("h", 3_600_000), ("min", 60_000)):
        if ms >= 2 * unit_ms:
            return f"{ms / unit_ms:.0f} {unit}"
    if ms < 950:  # anything longer rounds to about a second or more
        return f"{max(ms, 0)} ms"
    return f"{round(ms / 1000, 1):g} s"


def _end_sentence(text: str, detail: str | None = None) -> str:
    sentence = f"{text}: {detail}" if detail else text
    return sentence if sentence.endswith((".", "!", "?", "…")) else f"{sentence}."


def _format_elapsed(view: CallView, at_ms: int | None) -> str:
    """Format the time from the call's opening to `at_ms`, such as ` after 1.5 s`, if both are known."""
    if at_ms is None or view.opened_at_ms is None:
        return ""
    return f" after {format_rounded_duration(at_ms - view.opened_at_ms)}"
