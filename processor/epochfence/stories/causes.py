"""Keys that group escalated calls by cause, for the console and `resolve --cause`.

A key contains no ids or messages, so an outage produces only a few keys however many calls it affects. A narrow key,
such as `undo-failed-RuntimeError.5d41c0`, appends a digest of the message to separate errors of the same class.
"""

import re
from hashlib import sha256

from epochfence.stories.call_view import CallView
from epochfence.stories.group_reasons import format_group_reason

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
