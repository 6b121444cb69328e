"""Formats a tool's exception for the event log and for the model, without leaking secrets.

Unlogged arguments must never reach the log. They cannot be reliably redacted from a message, where they may be
truncated, escaped or encoded, so the whole message is withheld. Exceptions are marked with attributes instead of being
wrapped, so the caller still gets the original object.
"""

import traceback
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from types import FrameType

from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.user_code import find_user_frame
from epochfence.errors import UsageError
from epochfence.text.secret_masking import mask_credentials
from epochfence.wire.event_ids import sanitize_detail

_WITHHELD_ATTR = "__withheld_from_the_log__"
_UNLOGGED_VALUE_ATTR = "__raised_beside_an_unlogged_value__"
_VALUE_FREE_FUNCTIONS = ("this_call", "carry", "_find_fence", "reject_finding")  # their errors quote no values
_ADVICE_ATTR = "__advice_for_the_log__"


def withhold_message(error: BaseException, *, only_clients: bool = False) -> None:
    """Keep this error's message out of the log, along with those of errors chained to it.

    `only_clients` means that the only unlogged arguments are objects such as SDK clients, so the fields of an error
    listed in the tool's `no_effect` may still be stored.
    """
    vars(error)[_WITHHELD_ATTR] = True
    if not only_clients:
        vars(error)[_UNLOGGED_VALUE_ATTR] = True


def is_withheld(error: BaseException) -> bool:
    """Return whether the error, or any error in its chain, was passed to `withhold_message`."""
    return _has_mark(error, _WITHHELD_ATTR)


def may_leak_unlogged_value(error: BaseException) -> bool:
    """Like `is_withheld`, but ignore errors that were withheld only because of client objects."""
    return _has_mark(error, _UNLOGGED_VALUE_ATTR)


def _has_mark(error: BaseException, mark: str) -> bool:
    return any(mark in vars(linked) for linked in iter_linked_errors(error))


def iter_linked_errors(error: BaseException, ignored: Sequence[BaseException] = ()) -> Iterator[BaseException]:
    """Yield the error and, recursively, its cause, its context and its members, except through those `ignored`."""
    seen = set(map(id, ignored))
    pending: list[BaseException | None] = [error]
    while pending:
        current = pending.pop()
        if current is None or id(current) in seen:
            continue
        seen.add(id(current))
        yield current
        members = current.exceptions if isinstance(current, BaseExceptionGroup) else ()
        pending += [current.__cause__, current.__context__, *members]


def add_advice(error: BaseException, advice: str) -> None:
    """Attach a hint that is shown with the error in the log and in alerts."""
    vars(error)[_ADVICE_ATTR] = advice


def format_log_detail(error: BaseException, *, include_message: bool) -> str:
    """Return the text stored next to the error's class name. `include_message` is the `error_messages` setting."""
    message = ""
    if include_message and not is_withheld(error):
        message = mask_credentials(safe_str(error))
    return " ".join(filter(None, (vars(error).get(_ADVICE_ATTR), message)))


def safe_str(error: BaseException) -> str:
    """Return `str(error)` without lone surrogates, or "" if `__str__` raises."""
    with suppress(Exception):
        return str(error).encode(errors="replace").decode()
    return ""


def format_refusal_reason(error: BaseException) -> str:
    """Return a one-line reason for a refusal. Prefer the response body, which HTTP clients omit from messages."""
    response = classify(error).response
    reason = safe_str(error)
    if response is not None:
        with suppress(Exception):  # a streamed body that was not read
            if body := response.read_body():
                reason = f"{response.label}: {body}"
    return sanitize_detail(mask_credentials(reason))


def locate_error(error: BaseException) -> dict[str, str]:
    """Return logging fields: `at` is the line in user code, and `raised_at` the library line that raised, if any.

    `what_to_do` has the message of one of our own errors, if it cannot quote a tool's arguments.
    """
    if error.__traceback__ is None:
        return {}
    innermost = list(traceback.walk_tb(error.__traceback__))[-1]
    advice = {"what_to_do": str(error)} if _is_safe_to_log(error, origin=innermost[0]) else {}
    user_frame = find_user_frame(error)
    if user_frame is None or user_frame == innermost:
        return {"at": _format_frame(*innermost)} | advice
    return {"at": _format_frame(*user_frame), "raised_at": _format_frame(*innermost)} | advice


def _is_safe_to_log(error: BaseException, origin: FrameType) -> bool:
    is_ours = type(error) is UsageError and str(origin.f_globals.get("__name__")).startswith("epochfence.agents.")
    return is_ours and origin.f_code.co_name in _VALUE_FREE_FUNCTIONS


def _format_frame(frame: FrameType, line: int) -> str:
    return f"{Path(frame.f_code.co_filename).name}:{line} in {frame.f_code.co_name}"
