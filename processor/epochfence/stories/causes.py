"""Groups calls by what went wrong, so that an outage shows as a few causes however many calls it affects.

Say a booking is given up after a timeout, and succeeds late. Its undo raises `RuntimeError("no booking 4711")` until
the call needs a person, who can undo it by hand or keep the booking (KEPT). Its cause has three forms, all without ids:

    cause_key             undo-failed-RuntimeError
    narrow_cause_key      undo-failed-RuntimeError.<digest of the message>
    format_group_reason   timed out, then succeeded; the undo fails: RuntimeError: no booking #

The keys select calls in the console and in `resolve --cause`. The digest is of `describe_escalation`, after
`mask_ids`. The phrase is for reports, so it masks less: short numbers such as an HTTP status stay readable.
"""

import re
from hashlib import sha256

from epochfence.conventions.endings import Closer, UndoFailure
from epochfence.protocol.vocabulary import Outcome
from epochfence.stories import forward_recovery
from epochfence.stories.call_data import GiveUpCause
from epochfence.stories.call_view import CallView
from epochfence.stories.late_effects import get_outcome_after_undo
from epochfence.stories.narrative import (
    LATE_VERB_BY_OUTCOME,
    describe_missing_answer,
    is_rolled_back_success,
    was_read_from_start,
)
from epochfence.stories.states import State
from epochfence.wire.call_names import ROLLBACK, get_group_kind

_LONG_NUMBERS = re.compile(r"\b(?=\w*[0-9])\w{4,}(?:-\w+)*")  # any word of four or more characters with a digit
_CALL_ID_IN_REFUSAL = re.compile(r" \(\S*/\S*\)(?= was not undone)")  # as in "book (shop/17) was not undone"
_LATE_NOUN_BY_OUTCOME: dict[Outcome | None, str] = {Outcome.SUCCESS: "a late effect", Outcome.UNKNOWN: "a late error"}
_TEXT_BY_GIVE_UP_CAUSE: dict[str | None, str] = {
    GiveUpCause.TIMEOUT: "timed out",
    GiveUpCause.WATCHDOG: "ended by the watchdog",
    GiveUpCause.CANCELLED: "cancelled",
    GiveUpCause.OPERATOR: "ended by an operator",
    GiveUpCause.RESTORE: "open at the recovery point",
    GiveUpCause.ROLLBACK: "taken back",
}
_TEXT_BY_OUTCOME_AFTER_UNDO = {
    Outcome.SUCCESS: "an effect came after the undo",
    Outcome.UNKNOWN: "an error came after the undo",
    None: "no undo has succeeded",
}
_ERROR_CLASS = re.compile(r"([A-Z][A-Za-z]{0,50}[a-z]|[A-Za-z_]\w{0,50}(?:Error|Exception))(?:$|[:, ])", re.ASCII)
"""Matches an exception name, or any capitalized word, at the start of an undo's error, but no id such as "Ab12x"."""
_QUOTED = re.compile(r"""(?<!\w)(['"`]).*?\1(?!\w)""")
_VARIABLE_WORD = re.compile(r"\S*[\d#@/_=]\S*|\b[A-Fa-f]{6,}\b")
"""A number, id, address or path."""
_DIGEST_LENGTH = 6


def cause_key(view: CallView) -> str:
    """Return a shell-safe key for why the call needs a person, such as `undo-failed-RuntimeError`."""
    if view.is_outcome_lost:
        return GiveUpCause.RESTORE.value
    if view.is_only_flagged:  # an old processor has dropped the arguments that the undo needs
        return "undo-by-hand"
    if not view.has_undo:
        return "no-undo"
    if get_outcome_after_undo(view):  # the effect is certain, or only possible
        return "effect-after-undo"
    if view.undo_failure is UndoFailure.INNER_NO_UNDO:
        return "inner-call-no-undo"
    if view.refusal is not None:
        return "undo-refused"
    if not view.undo_failures:
        return "undo-unanswered"
    error_class = _ERROR_CLASS.match(view.undo_error or "")
    return f"undo-failed-{error_class[1]}" if error_class else "undo-failed"


def strip_message(error: str | None) -> str | None:
    """Reduce `RuntimeError: no route to ann@example.com` to its class. Return None for a text that names none."""
    error_class = _ERROR_CLASS.match(error or "")
    return error_class[1] if error_class and f"{error}:".startswith(f"{error_class[1]}:") else None


def describe_escalation(view: CallView) -> str:
    """Describe the cause. If that is a failing undo, quote its error unmasked, and omit why the call was given up."""
    is_undo_failing = view.has_undo and view.undo_error and not get_outcome_after_undo(view)
    if view.is_outcome_lost or not is_undo_failing:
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
    if view.is_success:  # DONE, or KEPT because the agent recovered the result after its caller had left
        if (recovered_from := view.finished_by) is None:  # the tool answered in time
            return ""
        return forward_recovery.format_phrase(
            recovered_from, was_resent=view.is_resent, was_caller_waiting=view.state is State.DONE
        )
    if view.state is State.FAILED:
        if not view.is_answered:
            return "cancelled before it began"
        return _LONG_NUMBERS.sub("#", view.tool_error or "no effect")
    if view.state is State.ERROR:
        return _LONG_NUMBERS.sub("#", view.tool_error or "error")
    resolution = "closed by an operator" if view.closed_by is Closer.PERSON and not view.state.is_open else ""
    parts = filter(None, (_summarize_why_given_up(view), _summarize_undo_problem(view), resolution))
    return _LONG_NUMBERS.sub("#", "; ".join(parts))


def _summarize_why_given_up(view: CallView) -> str:
    is_rollback_request = get_group_kind(view.call_id, view.tool) == ROLLBACK  # these are logged as calls too
    if is_rolled_back_success(view) or is_rollback_request:
        return _TEXT_BY_GIVE_UP_CAUSE[GiveUpCause.ROLLBACK]
    if view.given_up_by == GiveUpCause.ERROR:
        return view.tool_error or "error"
    if view.given_up_by not in _TEXT_BY_GIVE_UP_CAUSE:  # not in the part of the log that was read
        return _LATE_NOUN_BY_OUTCOME.get(view.tool_outcome, "given up earlier")
    text = _TEXT_BY_GIVE_UP_CAUSE[view.given_up_by]
    if view.state in (State.NEEDS_A_PERSON, State.KEPT) and view.tool_outcome in LATE_VERB_BY_OUTCOME:
        return f"{text}, then {LATE_VERB_BY_OUTCOME[view.tool_outcome]}"
    return text


def _summarize_undo_problem(view: CallView) -> str:
    if view.is_outcome_lost:
        return ""
    if not view.has_undo and view.state is not State.UNDONE:
        return "the tool has no undo"
    if view.refusal and view.state.is_open:
        return f"the undo was refused: {_CALL_ID_IN_REFUSAL.sub('', view.refusal)}"
    if view.undo_failures and view.state.is_open:
        return f"the undo fails: {view.undo_error}" if view.undo_error else "the undo fails"
    if view.state is State.NEEDS_A_PERSON:
        return _TEXT_BY_OUTCOME_AFTER_UNDO[get_outcome_after_undo(view)]
    if view.state is State.UNDONE and not view.is_answered and was_read_from_start(view):
        return describe_missing_answer(view)
    return ""
