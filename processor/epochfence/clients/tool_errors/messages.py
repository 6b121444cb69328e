"""The text of a tool's error, for the event log and for a model.

No search finds a value in a message with certainty, because it may be cut, escaped or encoded. So the log gets no
message of an error that may contain an unlogged value. The marks here are attributes, so the caller's error stays the
same object.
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
    """Keep the message of this error out of the log, and that of each error which is raised because of it.

    `only_clients`: all that is unlogged are client objects, so a declared error may keep its fields.
    """
    vars(error)[_WITHHELD] = True
    if not only_clients:
        vars(error)[_BESIDE_A_VALUE] = True


def is_withheld(error: BaseException) -> bool:
    """Whether the error, or one behind it, may contain a part of something unlogged."""
    return _has_mark(error, _WITHHELD)


def may_repeat_unlogged_value(error: BaseException) -> bool:
    """Whether the error is withheld for more than a client object."""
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
    """Let the log, and so each alert, show this sentence with the error."""
    vars(error)[_ADVICE] = advice


def logged_detail(error: BaseException, *, has_messages: bool) -> str:
    """What the log stores beside the error's class. `has_messages` is the setting `error_messages`."""
    message = ""
    if has_messages and not is_withheld(error):
        message = without_credentials(message_of(error))
    return " ".join(filter(None, (vars(error).get(_ADVICE), message)))


def message_of(error: BaseException) -> str:
    """The message, or an empty text if the error's `__str__` fails."""
    with suppress(Exception):
        return str(error).encode(errors="replace").decode()
    return ""


def reason_of(error: BaseException) -> str:
    """Why a request was refused, on one line. HTTP clients leave the body out of their messages, so it is read here."""
    response = classify(error).response
    reason = message_of(error)
    if response is not None:
        with suppress(Exception):  # a streamed body that was not read
            if body := response.read_body():
                reason = f"{response.label}: {body}"
    return bounded(without_credentials(reason))


def locate_error(error: BaseException) -> dict[str, str]:
    """Fields for the program's log: `at` is the author's line, and `raised_at` the library's if one has raised."""
    innermost = list(traceback.walk_tb(error.__traceback__))[-1]
    authors = find_authors_frame(error)
    if authors is None or authors == innermost:
        return {"at": _format_frame(*innermost)}
    return {"at": _format_frame(*authors), "raised_at": _format_frame(*innermost)}


def _format_frame(frame: FrameType, line: int) -> str:
    return f"{Path(frame.f_code.co_filename).name}:{line} in {frame.f_code.co_name}"
