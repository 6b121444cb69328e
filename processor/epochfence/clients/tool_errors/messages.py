"""Formats a tool's exception for the event log and for the model, without leaking secrets.

Unlogged arguments must never reach the log. They cannot be reliably redacted from a message, where they may be
truncated, escaped or encoded, so the whole message is withheld. Exceptions are marked with attributes instead of being
wrapped, so the caller still gets the original object.
"""

import traceback
from contextlib import suppress
from pathlib import Path
from types import FrameType

from epochfence.clients.tool_errors.authorship import find_authors_frame
from epochfence.clients.tool_errors.classification import classify
from epochfence.protocol.conventions.remarks import bounded
from epochfence.text.secret_masking import without_credentials

_WITHHELD = "__withheld_from_the_log__"
_BESIDE_A_VALUE = "__raised_beside_an_unlogged_value__"
_ADVICE = "__advice_for_the_log__"


def withhold_message(error: BaseException, *, only_clients: bool = False) -> None:
    """Keep this error's message out of the log, along with those of errors chained to it.

    `only_clients` means that the only unlogged arguments are client objects, so the fields of a declared error may
    still be stored.
    """
    vars(error)[_WITHHELD] = True
    if not only_clients:
        vars(error)[_BESIDE_A_VALUE] = True


def is_withheld(error: BaseException) -> bool:
    """Return whether the error, or any error in its chain, was passed to `withhold_message`."""
    return _has_mark(error, _WITHHELD)


def may_repeat_unlogged_value(error: BaseException) -> bool:
    """Like `is_withheld`, but ignore errors that were withheld only because of client objects."""
    return _has_mark(error, _BESIDE_A_VALUE)


def _has_mark(error: BaseException, mark: str) -> bool:
    seen = set[int]()
    pending = [error]
    while pending:
        each = pending.pop()
        if mark in vars(each):
            return True
        seen.add(id(each))
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        behind = (each.__cause__, each.__context__, *members)
        pending += [other for other in behind if other is not None and id(other) not in seen]
    return False


def add_advice(error: BaseException, advice: str) -> None:
    """Attach a hint that is shown with the error in the log and in alerts."""
    vars(error)[_ADVICE] = advice


def logged_detail(error: BaseException, *, has_messages: bool) -> str:
    """Return the text stored next to the error's class name. `include_message` is the `error_messages` setting."""
    message = ""
    if has_messages and not is_withheld(error):
        message = without_credentials(message_of(error))
    return " ".join(filter(None, (vars(error).get(_ADVICE), message)))


def message_of(error: BaseException) -> str:
    """Return `str(error)` without lone surrogates, or "" if `__str__` raises."""
    with suppress(Exception):
        return str(error).encode(errors="replace").decode()
    return ""


def reason_of(error: BaseException) -> str:
    """Return a one-line reason for a refusal. Prefer the response body, which HTTP clients omit from messages."""
    response = classify(error).response
    reason = message_of(error)
    if response is not None:
        with suppress(Exception):  # a streamed body that was not read
            if body := response.read_body():
                reason = f"{response.label}: {body}"
    return bounded(without_credentials(reason))


def locate_error(error: BaseException) -> dict[str, str]:
    """Return logging fields: `at` is the line in user code, and `raised_at` the library line that raised, if any."""
    innermost = list(traceback.walk_tb(error.__traceback__))[-1]
    authors = find_authors_frame(error)
    if authors is None or authors == innermost:
        return {"at": _format_frame(*innermost)}
    return {"at": _format_frame(*authors), "raised_at": _format_frame(*innermost)}


def _format_frame(frame: FrameType, line: int) -> str:
    return f"{Path(frame.f_code.co_filename).name}:{line} in {frame.f_code.co_name}"
