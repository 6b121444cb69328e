"""Short keys for the causes of escalations. The console groups calls by them, and `resolve --cause` selects by them.

A key has no id, number or message in it, so an outage has a few keys however many calls it hits. A *narrow key* adds a
digest of the cause's wording: `undo-failed-RuntimeError.5d41c0` tells two messages of one error class apart.
"""

import re
from hashlib import sha256

from epochfence.call_view import CallView
from epochfence.stories.sentences import reason_of

_ERROR_CLASS = re.compile(r"([A-Z][A-Za-z]{0,50}[a-z]|[A-Za-z_]\w{0,50}(?:Error|Exception))(?:$|[:, ])", re.ASCII)
"""The start of an undo's error. A compensator may put any text there, so an id must not pass for a class."""
_QUOTED = re.compile(r"""(?<!\w)(['"`]).*?\1(?!\w)""")
_VARIABLE_WORD = re.compile(r"\S*[\d#@/_=]\S*|\b[A-Fa-f]{6,}\b")
"""A number, id, address or path."""
_DIGEST_CHARACTERS = 6


def cause_key(story: CallView) -> str:
    """Why an escalated call needs an operator, as one word for a shell, such as `undo-failed-RuntimeError`."""
    if story.is_only_flagged:
        return "undo-by-hand"
    if not story.has_undo:
        return "no-undo"
    if story.is_reported:
        return "effect-after-undo"
    if not story.can_be_undone:
        return "inner-call-no-undo"
    if story.refusal is not None:
        return "undo-refused"
    if not story.undo_failures:
        return "undo-unanswered"
    error_class = _ERROR_CLASS.match(story.undo_error or "")
    return f"undo-failed-{error_class[1]}" if error_class else "undo-failed"


def cause_wording(story: CallView) -> str:
    """The cause in words, with `#` for whatever varies from call to call.

    If the undo fails, that is the cause, however the call came to be given up.
    """
    if story.has_undo and story.undo_error and not story.is_reported:
        text = story.refusal or story.undo_error
    else:
        text = reason_of(story)
    return _VARIABLE_WORD.sub("#", _QUOTED.sub("#", text))


def narrow_cause_key(story: CallView) -> str:
    """The key that only calls with the same `cause_key` and the same `cause_wording` share."""
    digest = sha256(cause_wording(story).encode(errors="replace")).hexdigest()
    return f"{cause_key(story)}.{digest[:_DIGEST_CHARACTERS]}"


def has_cause(story: CallView, key: str) -> bool:
    """Whether `key` is the call's key or its narrow key. `resolve --cause` takes both."""
    return key in (cause_key(story), narrow_cause_key(story))
