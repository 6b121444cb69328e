"""Store a tool's exception in the log as JSON, so that a repeat of the call can raise it again.

A tool declares `no_effect=CardError`, meaning that this exception proves it did nothing. When it raises one,
`serialize_error` stores it. From the class, attributes and HTTP response, restored_errors.py can rebuild it later.

Some arguments, such as a card number or an API client, are kept out of the log (*unlogged*). An exception may quote
them, so they limit what is stored:

| unlogged arguments | exception from the tool's author | exception from a backend library |
|---|---|---|
| none | everything | everything but credentials |
| a client object | everything but credentials and the client's strings | numbers and error codes |
| a data value | the class | the class and the status |
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from typing import Any

from epochfence.agents.tool_errors.masking import Mask, TextPolicy, collect_secret_fragments, get_attributes
from epochfence.agents.tool_errors.stored_responses import serialize_response
from epochfence.agents.values.serialization import pack_value
from epochfence.agents.values.shapes import Shape, needs_annotation
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.clients.tool_errors.classification import classify
from epochfence.clients.tool_errors.declaration import ErrorMatcher
from epochfence.clients.tool_errors.messages import (
    format_refusal_reason,
    is_withheld,
    may_leak_unlogged_value,
    safe_str,
)
from epochfence.clients.tool_errors.responses import extract_http_response
from epochfence.clients.tool_errors.user_code import is_raised_by_user, is_user_class
from epochfence.system.introspection import get_mro_names, get_top_package
from epochfence.text.secret_masking import mask_credentials

_MAX_MESSAGE_LENGTH = 16_384
OS_ERROR_FIELDS = ("errno", "strerror", "filename")
_MAX_FIELD_BYTES = 16_384
"""If the log rejected the whole error as oversized, the tool call's outcome would be unknown."""

_Packed = tuple[Any, Shape]
"""A value's JSON, and its *shape*: the types that JSON loses, such as tuple or bytes, or None if it loses none."""


class _Unlogged(Enum):
    """The unlogged arguments that an exception might quote."""

    NONE = auto()
    CLIENTS = auto()  # only objects such as API clients
    DATA = auto()  # values such as a card number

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
    stored = {"error": declared_class.__name__, **_serialize_class(error), "message": "", "args": []}
    is_from_backend = _is_backend_error(error)
    unlogged = _Unlogged.from_error(error)
    if unlogged is _Unlogged.DATA or (is_from_backend and not logs_messages):
        return stored | _serialize_status_only(error)

    response = extract_http_response(error)
    mask = Mask(headers=None if response is None else response.headers)
    if unlogged is _Unlogged.CLIENTS:
        fragments = collect_secret_fragments(unlogged_values)
        mask = replace(mask, fragments=fragments, text_policy=_choose_text_policy(error))
        nested_error_mask = replace(mask, text_policy="codes")
        stored |= _serialize_simple_fields(error, mask)
    else:
        nested_error_mask = mask
        stored["message"] = format_error_for_model(error)
        stored |= _serialize_simple_fields(error, mask if is_from_backend else None)

    # These parts have their own keys, which older releases ignore.
    optional_parts = {
        "objects": _serialize_object_fields(error, mask, nested_error_mask if logs_messages else None),
        "response": serialize_response(error, mask if logs_messages else None),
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


def is_written_by_author(error: BaseException) -> bool:
    """Whether the application has defined the error's class, or has raised it itself without a backend's response."""
    return is_user_class(type(error)) or (is_raised_by_user(error) and not _is_backend_error(error))


def format_error_for_model(error: BaseException) -> str:
    """Return the tool author's own message, or the reason extracted from a library's exception."""
    message = safe_str(error)[:_MAX_MESSAGE_LENGTH]
    if not _is_backend_error(error):
        return message
    if error.__cause__ is None or not is_raised_by_user(error):
        return format_refusal_reason(error)
    # The author wrote `raise LibraryError("…") from cause`, so the message is their own.
    if classify(error).is_last_request_refused:
        return f"{mask_credentials(message)} ({format_refusal_reason(error.__cause__)})"
    return mask_credentials(message)


def format_refusal(error: BaseException | None) -> str:
    """Return the backend's reason for refusing a request, or "" if the error is not a refusal."""
    return format_error_for_model(error) if error is not None and classify(error).is_last_request_refused else ""


def _is_backend_error(error: BaseException) -> bool:
    """Return whether this is a library's exception class that describes a failed request."""
    return classify(error).is_about_request and not is_user_class(type(error))


def _serialize_class(error: BaseException) -> dict[str, Any]:
    """Record the class and its bases. botocore creates classes lazily, so another process may have only the bases."""
    cls = type(error)
    names: dict[str, Any] = {"class": cls.__qualname__, "module": cls.__module__}
    package = get_top_package(cls)
    bases = [[base.__module__, base.__qualname__] for base in cls.__mro__[1:] if get_top_package(base) == package]
    if bases and _is_backend_error(error):
        names["bases"] = bases
    return names


def _serialize_status_only(error: BaseException) -> dict[str, Any]:
    """Serialize the response's status, and the attributes that repeat it, such as `error.status_code`."""
    response = serialize_response(error, mask=None)
    if response is None:
        return {}
    status = response["status"]
    names = [name for name, value in _get_fields(error).items() if isinstance(value, int) and value == status]
    packed_status: _Packed = (status, None)
    return {"response": response, "fields": dict.fromkeys(names, packed_status)}


def _serialize_simple_fields(error: BaseException, mask: Mask | None) -> dict[str, Any]:
    """Serialize `args`, and the attributes that contain no custom classes."""
    packed_args = _try_pack(list(error.args), mask)
    if packed_args is None:  # store the message in their place
        packed_args = _try_pack([format_error_for_model(error)], mask)
    args, shape = packed_args or ([], None)
    parts = {name: _try_pack(value, mask, name) for name, value in _get_fields(error).items()}
    fields = {name: part for name, part in parts.items() if part is not None and not _has_unnamed_class(part)}
    return {"args": args, "shape": shape, "fields": fields}


def _serialize_object_fields(error: BaseException, mask: Mask, nested_error_mask: Mask | None) -> dict[str, Any]:
    """Serialize the attributes that hold a Stripe object, a custom class or, given a mask for it, an exception."""
    objects: dict[str, Any] = {}
    for name, value in _get_fields(error).items():
        if isinstance(value, BaseException):
            if nested_error_mask is not None:
                objects[name] = {"error": _serialize_nested_error(value, nested_error_mask)}
        elif "stripe.StripeObject" in get_mro_names(value):
            if packed := _try_pack(value.to_dict(), mask):
                json_value, _ = packed
                objects[name] = {"record": json_value}
        elif _contains_custom_class(value):
            packed = _try_pack(value, mask, name, with_classes=True)
            if packed is not None and not _has_unnamed_class(packed):
                objects[name] = {"value": packed}
    return objects


def _serialize_nested_error(error: BaseException, mask: Mask) -> dict[str, Any]:
    stored = _serialize_class(error) | _serialize_simple_fields(error, mask)
    return stored | {"response": serialize_response(error, mask)}


def _get_fields(error: BaseException) -> dict[str, Any]:
    os_fields = {name: getattr(error, name) for name in OS_ERROR_FIELDS if isinstance(error, OSError)}
    return {name: value for name, value in (get_attributes(error) | os_fields).items() if not name.startswith("__")}


def _try_pack(value: Any, mask: Mask | None, name: str = "", *, with_classes: bool = False) -> _Packed | None:
    """Mask and pack a value, or return None if it cannot be stored. `with_classes` adds class names to the shape."""
    if isinstance(value, Iterator):
        return None  # do not consume a stream that the caller may still read, such as the body of a urllib error
    with suppress(NoBodyError, RecursionError):
        json_value, shape = pack_value(value if mask is None else mask.apply(value, name), with_classes=with_classes)
        if mask is not None and (with_classes or needs_annotation(shape)):
            # Strings inside custom objects can be masked only after packing.
            json_value = mask.apply(json_value, name)
        if len(as_bytes([json_value, shape])) <= _MAX_FIELD_BYTES:
            return json_value, shape
    return None


def _contains_custom_class(value: Any) -> bool:
    packed = _try_pack(value, mask=None)
    return packed is not None and _has_unnamed_class(packed)


def _has_unnamed_class(packed: _Packed) -> bool:
    """Whether restoring the value needs a custom class that its shape does not name."""
    _, shape = packed
    return needs_annotation(shape)
