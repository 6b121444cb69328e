"""Groups calls by what went wrong: with a phrase for reports, or a key for the console and `resolve --cause`.

A phrase has up to three parts: why the call was aborted, what hinders its undo, and whether an operator closed it. For
example: "timed out, then succeeded; the undo fails: no booking #". A successful call has one only if the agent ("the
fence" in the texts) recovered its result after a timeout or an error.

A key contains no ids or messages, so an outage produces only a few keys however many calls it affects. A narrow key,
such as `undo-failed-RuntimeError.5d41c0`, appends a digest of the message to separate errors of the same class.
"""

import re
from hashlib import sha256

from epochfence.protocol.conventions.relations import ROLLBACK, get_group_kind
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
_ERROR_CLASS = re.compile(r"([A-Z][A-Za-z]{0,50}[a-z]|[A-Za-z_]\w{0,50}(?:Error|Exception))(?:$|[:, ])", re.ASCII)
"""Matches an exception name at the start of an undo's error. Strict, because the text could start with an id."""
_QUOTED = re.compile(r"""(?<!\w)(['"`]).*?\1(?!\w)""")
_VARIABLE_WORD = re.compile(r"\S*[\d#@/_=]\S*|\b[A-Fa-f]{6,}\b")
"""A number, id, address or path."""
_DIGEST_LENGTH = 6


def cause_key(view: CallView) -> str:
    """Return a shell-safe key for why the call was escalated, such as `undo-failed-RuntimeError`."""
    if view.is_only_flagged:  # a late effect that rules version 1 cannot undo
        return "undo-by-hand"
    if not view.has_undo:
        return "no-undo"
    if view.is_reported:  # the tool reported an effect after the call had committed
        return "effect-after-undo"
    if not view.can_be_undone:
        return "inner-call-no-undo"
    if view.refusal is not None:
        return "undo-refused"
    if not view.undo_failures:
        return "undo-unanswered"
    error_class = _ERROR_CLASS.match(view.undo_error or "")
    return f"undo-failed-{error_class[1]}" if error_class else "undo-failed"


def describe_escalation(view: CallView) -> str:
    """Describe the cause. A failing undo takes precedence over the reason why the call was aborted."""
    if not view.has_undo or not view.undo_error or view.is_reported:
        return format_group_reason(view)
    if view.refusal is not None:
        return f"the undo was refused: {view.refusal}"
    return f"the undo fails: {view.undo_error}"


def mask_ids(text: str) -> str:
    """Replace quoted strings, numbers, ids and paths with `#`."""
    return _VARIABLE_WORD.sub("#", _QUOTED.sub("#", text))


def narrow_cause_key(view: CallView) -> str:
    """Return `cause_key` plus a digest of the description with its ids masked."""
    digest = sha256(mask_ids(describe_escalation(view)).encode(errors="replace")).hexdigest()
    return f"{cause_key(view)}.{digest[:_DIGEST_LENGTH]}"


def has_cause(view: CallView, key: str) -> bool:
    """Whether `key` is the call's key or its narrow key. `resolve --cause` takes both."""
    return key in (cause_key(view), narrow_cause_key(view))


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
    if is_rolled_back_success(view) or get_group_kind(view.call_id, view.tool) == ROLLBACK:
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
