"""Serialize a tool's return value into the payload of its result event, and restore it.

A successful call is never undone just because its result cannot be serialized:

| return value | payload fields |
|---|---|
| serializable as JSON | `returned`, plus the type metadata `shape` and `kind` if needed to restore it |
| has a method such as `to_dict` | `returned` holds that method's output, and `converted` is set |
| JSON from which the annotation would rebuild another value | the same as for JSON, and `lossy` is set |
| has a key that is named like a secret | `returned` lacks that key, `withheld` lists its path, and `converted` is set |
| has no JSON form, or is too large | `not_stored` gives the reason |

`awaited` is set if a sync function returned an awaitable, and the payload holds the awaited value.
`@after` is added last, for an overwrite: see `recheck.py`.
"""

import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sized
from contextlib import suppress
from typing import Any, get_args

from epochfence.agents.values.codec import StoredValue, ValueCodec
from epochfence.agents.values.serialization import pack_value
from epochfence.agents.values.shapes import decode_bytes, get_snapshot, has_omitted_fields, needs_annotation
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.errors import PortableError
from epochfence.text.formatting import ordered_json

RETURN_VALUE = "returned"
NEEDS_USER_INPUT = "asks"  # the tool has stopped before it had any effect
RETURNED_FAILURE = "refused"  # the tool has reported a failure through its return value
AWAITED = "awaited"
CONVERTED = "converted"
LOSSY = "lossy"
WITHHELD = "withheld"
NOT_STORED = "not_stored"
TOO_LARGE_PAYLOAD = as_bytes({NOT_STORED: "it is larger than max_body_bytes"})

_RECORD_METHODS = ("to_dict", "as_dict", "_asdict", "model_dump")
_RESPONSE_METHODS = ("json",)


class AnswerNotStoredError(PortableError):
    """The call already succeeded and is still in effect, but its result was not logged and cannot be replayed."""


def serialize_result(codec: ValueCodec, returned: Any) -> tuple[dict[str, Any], bytes]:
    """Return (payload, encoded payload) for any return value."""
    would_be_consumed = codec.is_annotated and isinstance(returned, Iterator)
    if not would_be_consumed:
        with suppress(Exception):  # the user's serializers run here
            payload, encoded = _serialize(codec, returned, (*_RECORD_METHODS, *_RESPONSE_METHODS))
            return with_bytes(payload | {LOSSY: True}) if _is_lossy(codec, returned, payload) else (payload, encoded)
    return with_bytes({NOT_STORED: f"this {type(returned).__name__} has no JSON form"})


def _is_lossy(codec: ValueCodec, returned: Any, payload: dict[str, Any]) -> bool:
    """Omitted secrets do not count, because their placeholders raise when they are used."""
    shape = payload.get("shape")
    if not codec.is_annotated or CONVERTED in payload or has_omitted_fields(shape):
        return False
    return not codec.is_lossless(returned, payload[RETURN_VALUE], shape)


def deserialize_result(
    codec: ValueCodec, payload: dict[str, Any], *, for_framework: bool, to_framework_type: Callable[[Any], Any] | None
) -> Any:
    """Restore a return value. Raises ValueChangedError if the current return annotation would alter it.

    Without an annotation, application code gets plain JSON, and an agent framework gets the logged types.
    """
    json_value = payload.get(RETURN_VALUE)
    shape = payload.get("shape")
    type_tag = payload.get("kind")
    if CONVERTED in payload:
        return decode_bytes(json_value, shape)
    if for_framework and (snapshot := get_snapshot(shape)) and has_omitted_fields(shape):
        # Restoring the exact classes would drop the secret fields. The model should see them masked, as it first did.
        shape = snapshot.regular_shape
        type_tag = None
    if codec.is_annotated:
        return codec.deserialize_checked(StoredValue(json_value, shape, type_tag))
    if not for_framework:
        return decode_bytes(json_value, shape)
    value = codec.deserialize(json_value, shape)
    return value if to_framework_type is None else to_framework_type(value)


def has_lost_objects(payload: dict[str, Any], restored: Any) -> bool:
    """Whether a result had objects, such as a dataclass, and was restored without any for lack of an annotation."""
    return needs_annotation(payload.get("shape")) and isinstance(restored, dict | list | tuple)


def extract_result_json(payload: dict[str, Any]) -> Any:
    """Return the result as JSON values with bytes decoded, or None if it was not stored."""
    return decode_bytes(payload.get(RETURN_VALUE), payload.get("shape"))


def is_too_large(payload: bytes | None) -> bool:
    """Whether this is TOO_LARGE_PAYLOAD, to which `@after` may have been added."""
    return payload is not None and payload.startswith(TOO_LARGE_PAYLOAD.removesuffix(b"}"))


def mark_awaited(payload: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
    return with_bytes(payload | {AWAITED: True})


def serialize_lookup_result(codec: ValueCodec, value: Any) -> tuple[dict[str, Any], bytes]:
    """Serialize what a lookup (the user's check for a call's effect) found. Raises NoBodyError if that fails.

    There is no fallback, because an opaque query or response object may be empty and is no proof of an effect.
    """
    return _serialize(codec, value, _RECORD_METHODS)


def is_convertible(annotation: Any) -> bool:
    """Return whether an annotation names a class with a conversion method such as `to_dict`."""
    classes = (annotation, *get_args(annotation))
    return any(hasattr(cls, method) for cls in classes for method in (*_RECORD_METHODS, *_RESPONSE_METHODS))


def may_mean_absent(value: object) -> bool:
    """Return whether a lookup's result is empty or an unconsumed iterator, which leaves the effect unknown."""
    if isinstance(value, Iterator | AsyncIterator):
        return True
    if isinstance(value, Sized):
        return len(value) == 0
    return not value


def _serialize(codec: ValueCodec, value: Any, methods: tuple[str, ...]) -> tuple[dict[str, Any], bytes]:
    with suppress(NoBodyError):
        json_form, shape, type_tag = codec.serialize(value, preserve_classes=codec.is_annotated)
        payload = {RETURN_VALUE: json_form}
        if shape is not None:
            payload["shape"] = shape
        if type_tag and codec.is_annotated:
            payload["kind"] = type_tag
        return with_bytes(payload)
    json_form, shape = pack_value(_convert_objects(value, methods), keep_order=True)
    return with_bytes({RETURN_VALUE: json_form, "shape": shape, CONVERTED: True})


def with_bytes(payload: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
    return payload, as_bytes(ordered_json(dict(sorted(payload.items()))))


def _convert_objects(value: Any, methods: tuple[str, ...]) -> Any:
    """Recursively replace each object with the output of the first of `methods` that it has."""
    if isinstance(value, Mapping):
        return {key: _convert_objects(item, methods) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_convert_objects(item, methods) for item in value]
    for name in methods:
        method = getattr(type(value), name, None)
        if callable(method) and not inspect.iscoroutinefunction(method):
            return _convert_objects(method(value), methods)
    return value
