"""Convert an exception's class, `args` and attributes to JSON, from which another process can rebuild it.

The caller supplies the `Mask` that redacts secrets. An attribute that is too large or not serializable is dropped.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any

from epochfence.agents.tool_errors.masking import Mask, TextPolicy, get_attributes
from epochfence.agents.tool_errors.model_messages import format_error_for_model, is_backend_error
from epochfence.agents.tool_errors.stored_responses import serialize_response, serialize_status
from epochfence.agents.values.serialization import pack_value
from epochfence.agents.values.shapes import Shape, needs_annotation
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.clients.tool_errors.table import get_mro_names, get_top_package

OS_ERROR_FIELDS = ("errno", "strerror", "filename")
_MAX_FIELD_BYTES = 16_384
"""If the log rejected the whole error as oversized, the tool call's outcome would be unknown."""

_Packed = tuple[Any, Shape]
"""A value's JSON, and its *shape*: the types that JSON loses, such as tuple or bytes, or None if it loses none."""


def serialize_class(error: BaseException) -> dict[str, Any]:
    """Record the class and its bases. botocore creates classes lazily, so another process may have only the bases."""
    cls = type(error)
    names: dict[str, Any] = {"class": cls.__qualname__, "module": cls.__module__}
    package = get_top_package(cls)
    bases = [[base.__module__, base.__qualname__] for base in cls.__mro__[1:] if get_top_package(base) == package]
    if bases and is_backend_error(error):
        names["bases"] = bases
    return names


def serialize_status_only(error: BaseException) -> dict[str, Any]:
    """Serialize the response's status, and the attributes that repeat it, such as `error.status_code`."""
    response = serialize_status(error)
    if response is None:
        return {}
    status = response["status"]
    names = [name for name, value in _get_fields(error).items() if isinstance(value, int) and value == status]
    packed_status: _Packed = (status, None)
    return {"response": response, "fields": dict.fromkeys(names, packed_status)}


def serialize_simple_fields(error: BaseException, mask: Mask | None) -> dict[str, Any]:
    """Serialize `args`, and the attributes that contain no custom classes."""
    packed_args = _try_pack(list(error.args), mask)
    if packed_args is None:  # store the message in their place
        packed_args = _try_pack([format_error_for_model(error)], mask)
    args, shape = packed_args or ([], None)
    parts = {name: _try_pack(value, mask, name) for name, value in _get_fields(error).items()}
    fields = {name: part for name, part in parts.items() if part is not None and not _has_unnamed_class(part)}
    return {"args": args, "shape": shape, "fields": fields}


def serialize_object_fields(
    error: BaseException, mask: Mask, *, include_nested_errors: bool, nested_error_text: TextPolicy
) -> dict[str, Any]:
    """Serialize the attributes that hold another exception, a Stripe object, or a custom class such as an enum."""
    objects: dict[str, Any] = {}
    for name, value in _get_fields(error).items():
        if isinstance(value, BaseException):
            if include_nested_errors:
                objects[name] = {"error": _serialize_nested_error(value, replace(mask, text_policy=nested_error_text))}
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
    return serialize_class(error) | serialize_simple_fields(error, mask) | {"response": serialize_response(error, mask)}


def _get_fields(error: BaseException) -> dict[str, Any]:
    os_fields = {name: getattr(error, name) for name in OS_ERROR_FIELDS if isinstance(error, OSError)}
    return {name: value for name, value in (get_attributes(error) | os_fields).items() if not name.startswith("__")}


def _try_pack(value: Any, mask: Mask | None, name: str = "", *, with_classes: bool = False) -> _Packed | None:
    """Mask and pack a value, or return None if it cannot be stored. `with_classes` adds class names to the shape."""
    # Do not consume a stream that the caller may still read, such as the body of a urllib error.
    if isinstance(value, Iterator):
        return None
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
