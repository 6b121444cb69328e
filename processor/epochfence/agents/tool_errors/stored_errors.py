"""Decide how much of a tool's exception is safe to log, and serialize that part.

A tool declares `no_effect=CardError`, meaning that this exception proves it did nothing. The exception is logged, so
that a repeat of the call can raise it again without running the tool.

Some arguments, such as a card number or an API client, are kept out of the log (*unlogged*). An exception may quote
them, so the more sensitive they are, the less of it is stored.
"""

from collections.abc import Iterable
from dataclasses import replace
from enum import Enum, auto
from typing import Any

from epochfence.agents.tool_errors.masking import Mask, TextPolicy, collect_secret_fragments
from epochfence.agents.tool_errors.model_messages import format_error_for_model, is_backend_error
from epochfence.agents.tool_errors.stored_fields import (
    serialize_class,
    serialize_object_fields,
    serialize_simple_fields,
    serialize_status_only,
)
from epochfence.agents.tool_errors.stored_responses import serialize_response, serialize_status
from epochfence.clients.tool_errors.declaration import ErrorMatcher
from epochfence.clients.tool_errors.messages import (
    is_withheld,
    may_leak_unlogged_value,
)
from epochfence.clients.tool_errors.responses import extract_http_response
from epochfence.clients.tool_errors.table import get_top_package
from epochfence.clients.tool_errors.user_code import is_raised_by_user, is_user_class


class _Unlogged(Enum):
    """The unlogged arguments that an exception might quote."""

    NONE = auto()  # store everything, but mask credentials in a backend library's exception
    CLIENTS = auto()  # only objects such as API clients: drop the message, and mask their secrets in the attributes
    DATA = auto()  # values such as a card number: store only the class and the response status

    @classmethod
    def from_error(cls, error: BaseException) -> "_Unlogged":
        """Read the flags that a tool with unlogged arguments sets on its exceptions.

        They are on the exception because it may have been caused by another tool's, and quote that tool's arguments.
        """
        if may_leak_unlogged_value(error):
            return cls.DATA
        return cls.CLIENTS if is_withheld(error) else cls.NONE


def serialize_error(
    error: BaseException,
    no_effect: tuple[ErrorMatcher, ...],
    *,
    logs_messages: bool = True,
    unlogged_values: Iterable[Any] = (),
) -> dict[str, Any]:
    """Convert an exception to JSON. With `logs_messages=False`, the backend's text is left out.

    If there are `unlogged_values`, the caller must first flag `error` with `withhold_message`.
    """
    declared_class = next((cls for cls in no_effect if isinstance(cls, type) and isinstance(error, cls)), type(error))
    stored = {"error": declared_class.__name__, **serialize_class(error), "message": "", "args": []}
    is_from_backend = is_backend_error(error)
    unlogged = _Unlogged.from_error(error)
    if unlogged is _Unlogged.DATA or (is_from_backend and not logs_messages):
        return stored | serialize_status_only(error)

    response = extract_http_response(error)
    mask = Mask(headers=None if response is None else response.headers)
    nested_error_text: TextPolicy
    if unlogged is _Unlogged.CLIENTS:
        mask = replace(
            mask, fragments=collect_secret_fragments(unlogged_values), text_policy=_choose_text_policy(error)
        )
        stored |= serialize_simple_fields(error, mask)
        nested_error_text = "codes"
    else:
        stored["message"] = format_error_for_model(error)
        stored |= serialize_simple_fields(error, mask if is_from_backend else None)
        nested_error_text = "all"

    # These parts have their own keys, which older releases ignore.
    optional_parts = {
        "objects": serialize_object_fields(
            error, mask, include_nested_errors=logs_messages, nested_error_text=nested_error_text
        ),
        "response": serialize_response(error, mask) if logs_messages else serialize_status(error),
    }
    return stored | {key: part for key, part in optional_parts.items() if part}


def _choose_text_policy(error: BaseException) -> TextPolicy:
    """Choose which text in the attributes stays readable, by who wrote it.

    - "all": the tool's author set the attributes, and is trusted.
    - "codes": a backend may echo anything, so keep only error codes such as `card_declined`.
    - "words": a built-in exception has just a free-form message, so keep only its ordinary words.
    """
    if is_user_class(type(error)):
        return "all"
    if not is_raised_by_user(error) or extract_http_response(error) is not None:
        return "codes"
    return "words" if get_top_package(type(error)) == "builtins" else "all"
