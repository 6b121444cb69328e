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
from typing import Any, Final

from epochfence.agents.tool_errors.masking import Mask, TextPolicy, collect_secret_fragments, get_attributes
from epochfence.agents.tool_errors.stored_responses import serialize_response
from epochfence.agents.values.serialization import Shape, needs_annotation, pack_value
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
from epochfence.clients.tool_errors.table import ErrorKind, get_mro_names, get_top_package
from epochfence.clients.tool_errors.user_code import is_raised_by_user, is_user_class
from epochfence.text.secret_masking import mask_credentials

_Packed = tuple[Any, Shape]
"""A value as JSON, and the types that JSON loses, such as tuple or bytes."""

_UNMASKED: Final = None  # the mask for `_try_pack` that keeps everything
_STATUS_ONLY: Final = None  # the mask for `serialize_response` that omits the reason, headers and body
OS_ERROR_FIELDS = ("errno", "strerror", "filename")
_MAX_FIELD_BYTES = 16_384
"""Larger fields are dropped. If the log rejected the error as oversized, the call's outcome would be unknown."""


def serialize_error(
    error: BaseException, declared: tuple[ErrorMatcher, ...], *, logs_messages: bool = True, clients: Iterable[Any] = ()
) -> dict[str, Any]:
    """Convert an exception to JSON.

    `declared` is the tool's `no_effect` option. `logs_messages` is the `error_messages` setting, which applies to
    library messages. `clients` are the unlogged arguments. If there are any, the caller must first pass `error` to
    `withhold_message`, which selects the row of the table above.
    """
    base = next((cls for cls in declared if isinstance(cls, type) and isinstance(error, cls)), type(error))
    stored = {"error": base.__name__, **_serialize_class(error), "message": "", "args": []}
    is_backend_error = _is_backend_error(error)
    has_unlogged_data = may_leak_unlogged_value(error)
    if has_unlogged_data or (is_backend_error and not logs_messages):
        return stored | _serialize_status_only(error)

    response = extract_http_response(error)
    mask = Mask(headers=None if response is None else response.headers)
    has_unlogged_client = is_withheld(error)
    if has_unlogged_client:
        mask = replace(mask, fragments=collect_secret_fragments(clients), text_policy=_choose_text_policy(error))
        stored |= _serialize_simple_fields(error, mask)
    else:
        stored["message"] = format_error_for_model(error)
        stored |= _serialize_simple_fields(error, mask if is_backend_error else _UNMASKED)
    return stored | _serialize_object_fields(error, mask, logs_messages=logs_messages)


def format_error_for_model(error: BaseException) -> str:
    """Return the tool author's own message, or the reason extracted from a library's exception."""
    message = safe_str(error)[:_MAX_FIELD_BYTES]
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
    kind, response = classify(error)
    is_request_error = response is not None or kind is not ErrorKind.UNKNOWN
    return is_request_error and not is_user_class(type(error))


def _choose_text_policy(error: BaseException) -> TextPolicy:
    """Choose how much text to log when the call has an unlogged client.

    Fields set by the tool's author are trusted. A backend may echo anything, so only its codes are logged. Built-in
    exceptions have just a free-form message, which is reduced to ordinary words.
    """
    if is_user_class(type(error)):
        return "all"
    if not is_raised_by_user(error) or extract_http_response(error) is not None:
        return "codes"
    return "words" if get_top_package(type(error)) == "builtins" else "all"


def _serialize_class(error: BaseException) -> dict[str, Any]:
    """Record the class and its bases. botocore creates classes lazily, so another process may have only the bases."""
    cls = type(error)
    names: dict[str, Any] = {"class": cls.__qualname__, "module": cls.__module__}
    package = get_top_package(cls)
    bases = [[base.__module__, base.__qualname__] for base in cls.__mro__[1:] if get_top_package(base) == package]
    if bases and _is_backend_error(error):
        names["bases"] = bases
    return names


def _get_fields(error: BaseException) -> dict[str, Any]:
    os_fields = {name: getattr(error, name) for name in OS_ERROR_FIELDS if isinstance(error, OSError)}
    return {name: value for name, value in (get_attributes(error) | os_fields).items() if not name.startswith("__")}


def _serialize_status_only(error: BaseException) -> dict[str, Any]:
    response = serialize_response(error, _STATUS_ONLY)
    if response is None:
        return {}
    status = response["status"]
    names = [name for name, value in _get_fields(error).items() if isinstance(value, int) and value == status]
    packed_status: _Packed = (status, None)
    return {"response": response, "fields": dict.fromkeys(names, packed_status)}


def _serialize_simple_fields(error: BaseException, mask: Mask | None) -> dict[str, Any]:
    packed_args = _try_pack(list(error.args), mask)
    if packed_args is None:  # store the message in their place
        packed_args = _try_pack([format_error_for_model(error)], mask)
    args, shape = packed_args or ([], None)
    parts = {name: _try_pack(value, mask, name) for name, value in _get_fields(error).items()}
    fields = {name: part for name, part in parts.items() if part is not None and not _lacks_class(part)}
    return {"args": args, "shape": shape, "fields": fields}


def _serialize_object_fields(error: BaseException, mask: Mask, *, logs_messages: bool) -> dict[str, Any]:
    """Serialize the response, and attributes that hold an enum, a model, a Stripe object or another exception.

    These get their own keys, which older releases ignore.
    """
    objects: dict[str, Any] = {}
    for name, value in _get_fields(error).items():
        if isinstance(value, BaseException):
            if logs_messages:
                nested_mask = replace(mask, text_policy="codes" if is_withheld(error) else "all")
                nested = _serialize_class(value) | _serialize_simple_fields(value, nested_mask)
                objects[name] = {"error": nested | {"response": serialize_response(value, nested_mask)}}
        elif "stripe.StripeObject" in get_mro_names(value):
            if packed := _try_pack(value.to_dict(), mask):
                json_value, _ = packed
                objects[name] = {"record": json_value}
        elif _contains_custom_class(value):
            exact = _try_pack(value, mask, name, exact=True)
            if exact is not None and not _lacks_class(exact):
                objects[name] = {"value": exact}
    parts = {"objects": objects, "response": serialize_response(error, mask if logs_messages else _STATUS_ONLY)}
    return {name: part for name, part in parts.items() if part}


def _try_pack(value: Any, mask: Mask | None, name: str = "", *, exact: bool = False) -> _Packed | None:
    """Mask and pack a value, or return None if it cannot be stored. With `exact`, the shape names custom classes."""
    # Do not consume a stream that the caller may still read, such as the body of a urllib error.
    if isinstance(value, Iterator):
        return None
    with suppress(NoBodyError, RecursionError):
        json_value, shape = pack_value(value if mask is None else mask.apply(value, name), exact=exact)
        if mask is not None and (exact or needs_annotation(shape)):
            # Strings inside custom objects can be masked only after packing.
            json_value = mask.apply(json_value, name)
        if len(as_bytes([json_value, shape])) <= _MAX_FIELD_BYTES:
            return json_value, shape
    return None


def _contains_custom_class(value: Any) -> bool:
    packed = _try_pack(value, _UNMASKED)
    return packed is not None and _lacks_class(packed)


def _lacks_class(packed: _Packed) -> bool:
    """Whether restoring the value needs a custom class that its shape does not name."""
    _, shape = packed
    return needs_annotation(shape)
