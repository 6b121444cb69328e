"""Serialize a tool's return value into the payload of its result event.

A successful call is never undone just because its result cannot be serialized:

| return value | payload fields |
|---|---|
| serializable as JSON | `returned`, plus the type metadata `shape` and `kind` if needed to restore it |
| has a method such as `to_dict` | `returned` holds that method's output, and `converted` is set |
| neither, or too large | `not_stored` gives the reason |

`awaited` is set if a sync function returned an awaitable, and the payload holds the awaited value.
"""

import inspect
from collections.abc import AsyncIterator, Iterator, Mapping, Sized
from contextlib import suppress
from typing import Any, get_args

from epochfence.agents.values.serialization import Form, packed
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.errors import PortableError
from epochfence.wire.jsonl import canonical_json

AWAITED = "awaited"
CONVERTED = "converted"
NOT_STORED = "not_stored"
TOO_LARGE = as_bytes({NOT_STORED: "it is larger than max_body_bytes"})

_OF_RECORDS = ("to_dict", "as_dict", "_asdict", "model_dump")
_OF_RESPONSES = ("json",)


class AnswerNotStoredError(PortableError):
    """The call already succeeded and is still in effect, but its result was not logged and cannot be replayed."""


def stored_answer(form: Form, returned: Any) -> tuple[dict[str, Any], bytes]:
    """Return (payload, encoded payload) for any return value."""
    would_be_used_up = form.is_annotated and isinstance(returned, Iterator)
    if not would_be_used_up:
        with suppress(Exception):  # the user's serializers run here
            return _stored(form, returned, (*_OF_RECORDS, *_OF_RESPONSES))
    return _with_bytes({NOT_STORED: f"this {type(returned).__name__} has no JSON form"})


def marked_as_awaited(payload: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
    return _with_bytes(payload | {AWAITED: True})


def stored_finding(form: Form, found: Any) -> tuple[dict[str, Any], bytes]:
    """Serialize what a lookup (the user's check for a call's effect) found. Raises NoBodyError if that fails.

    There is no fallback, because an opaque query or response object may be empty and is no proof of an effect.
    """
    return _stored(form, found, _OF_RECORDS)


def is_convertible(annotation: Any) -> bool:
    """Return whether an annotation names a class with a conversion method such as `to_dict`."""
    kinds = (annotation, *get_args(annotation))
    return any(hasattr(kind, method) for kind in kinds for method in (*_OF_RECORDS, *_OF_RESPONSES))


def may_mean_absent(found: object) -> bool:
    """Return whether a lookup's result is empty or an unconsumed iterator, which leaves the effect unknown."""
    if isinstance(found, Iterator | AsyncIterator):
        return True
    if isinstance(found, Sized):
        return len(found) == 0
    return not found


def _stored(form: Form, value: Any, methods: tuple[str, ...]) -> tuple[dict[str, Any], bytes]:
    with suppress(NoBodyError):
        json_form, shape, kind = form.stored(value, exact=form.is_annotated)
        payload = {"returned": json_form}
        if shape is not None:
            payload["shape"] = shape
        if kind and form.is_annotated:
            payload["kind"] = kind
        return _with_bytes(payload)
    json_form, shape = packed(_converted(value, methods))
    return _with_bytes({"returned": json_form, "shape": shape, CONVERTED: True})


def _with_bytes(payload: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
    return payload, as_bytes(canonical_json(payload))


def _converted(value: Any, methods: tuple[str, ...]) -> Any:
    """Recursively replace each object with the output of the first of `methods` that it has."""
    if isinstance(value, Mapping):
        return {key: _converted(item, methods) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_converted(item, methods) for item in value]
    for name in methods:
        method = getattr(type(value), name, None)
        if callable(method) and not inspect.iscoroutinefunction(method):
            return _converted(method(value), methods)
    return value
