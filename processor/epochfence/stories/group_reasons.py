"""Sums up what went wrong with a tool call in a short phrase, by which reports group similar calls.

A phrase has up to three parts: why the call was aborted, what hinders its undo, and whether an operator closed it. For
example: "timed out, then succeeded; the undo fails: no booking #".

A successful call has a phrase only if it needed forward recovery: the agent ("the fence" in the texts) obtained its
result after a timeout or an error, instead of undoing it.
"""

import re

from epochfence.protocol.conventions.relations import ROLLBACK, get_block_kind
from epochfence.protocol.conventions.resolutions import Closer
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories.call_data import AbortCause
from epochfence.stories.call_view import CallView
from epochfence.stories.narrative import (
    LATE_VERB_BY_OUTCOME,
    describe_missing_result,
    describe_result_source,
    is_rolled_back_success,
    saw_call_open,
)
from epochfence.stories.states import State

_LONG_NUMBERS = re.compile(r"\b(?=\w*[0-9])\w{4,}(?:-\w+)*")
_CALL_ID_IN_REFUSAL = re.compile(r" \(\S*/\S*\)(?= was not undone)")  # as in "book (shop/17) was not undone"
_LATE_NOUN_BY_OUTCOME: dict[Outcome | None, str] = {Outcome.SUCCESS: "a late effect", Outcome.UNKNOWN: "a late error"}
_TEXT_BY_ABORT_CAUSE: dict[str | None, str] = {
    AbortCause.TIMEOUT: "timed out",
    AbortCause.WATCHDOG: "ended by the watchdog",
    AbortCause.CANCELLED: "cancelled",
    AbortCause.OPERATOR: "ended by an operator",
    AbortCause.ROLLBACK: "taken back",
}


def format_group_reason(view: CallView) -> str:
    """Return a short phrase for what went wrong. Long numbers and ids become `#`, so that similar calls match."""
    if view.state is State.RUNNING:
        return ""
    if view.is_success:
        return _summarize_forward_recovery(view)
    if view.state is State.FAILED and not view.is_answered:
        return "cancelled before it began"
    if view.state is State.FAILED:
        return _LONG_NUMBERS.sub("#", view.tool_error or "no effect")
    resolution = "closed by an operator" if view.closed_by is Closer.PERSON and not view.state.is_open else ""
    parts = filter(None, (_summarize_abort(view), _summarize_undo_problem(view), resolution))
    return _LONG_NUMBERS.sub("#", "; ".join(parts))


def _summarize_forward_recovery(view: CallView) -> str:
    if view.finished_by is None:
        return ""
    verb = "finished" if view.state is State.DONE else "kept"
    return f"{verb} by the fence, with {describe_result_source(view)}"


def _summarize_abort(view: CallView) -> str:
    if is_rolled_back_success(view) or get_block_kind(view.call_id, view.tool) == ROLLBACK:
        return _TEXT_BY_ABORT_CAUSE[AbortCause.ROLLBACK]
    if view.given_up_by == AbortCause.ERROR:
        return view.tool_error or "error"
    if view.given_up_by not in _TEXT_BY_ABORT_CAUSE:  # no abort is in the part of the log that was read
        return _LATE_NOUN_BY_OUTCOME.get(view.tool_outcome, "given up earlier")
    if view.state in (State.NEEDS_A_PERSON, State.KEPT) and view.tool_outcome in LATE_VERB_BY_OUTCOME:
        return f"{_TEXT_BY_ABORT_CAUSE[view.given_up_by]}, then {LATE_VERB_BY_OUTCOME[view.tool_outcome]}"
    return _TEXT_BY_ABORT_CAUSE[view.given_up_by]


def _summarize_undo_problem(view: CallView) -> str:
    if not view.has_undo and view.state is not State.UNDONE:
        return "the tool has no undo"
    if view.refusal and view.state.is_open:
        return f"the undo was refused: {_CALL_ID_IN_REFUSAL.sub('', view.refusal)}"
    if view.undo_failures and view.state.is_open:
        return f"the undo fails: {view.undo_error}" if view.undo_error else "the undo fails"
    if view.state is State.NEEDS_A_PERSON:
        if view.is_reported and view.tool_outcome is Outcome.SUCCESS:
            return "an effect came after the undo"
        if view.is_reported:
            return "an error came after the undo"
        return "no undo has succeeded"
    if view.state is State.UNDONE and not view.is_answered and saw_call_open(view):
        return describe_missing_result(view)
    return ""
