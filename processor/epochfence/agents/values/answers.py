"""The answer of a tool in the log. A success is never undone because its answer is hard to store.

| the answer | its payload |
|---|---|
| has a JSON form | `returned`, with `shape` and `kind` if they are needed to rebuild it |
| has objects with a method such as `to_dict` | `returned` has what those methods give, and `converted` is set |
| has neither, or is too large | `not_stored` says why |

`awaited` is set if a plain function has returned an awaitable, and the answer is its result.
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
"""The payload in place of one that the log would not take."""

_OF_RECORDS = ("to_dict", "as_dict", "_asdict", "model_dump")
_OF_RESPONSES = ("json",)


class AnswerNotStoredError(PortableError):
    """The call has succeeded before, and its effect stands. Its answer is not in the log, so it cannot be repeated."""


def stored_answer(form: Form, returned: Any) -> tuple[dict[str, Any], bytes]:
    """The payload for any answer of a tool, and its bytes. `form` is that of the tool's `return`."""
    would_be_used_up = form.is_annotated and isinstance(returned, Iterator)
    if not would_be_used_up:
        with suppress(Exception):  # the user's serializers run here
            return _stored(form, returned, (*_OF_RECORDS, *_OF_RESPONSES))
    return _with_bytes({NOT_STORED: f"this {type(returned).__name__} has no JSON form"})


def marked_as_awaited(payload: dict[str, Any]) -> tuple[dict[str, Any], bytes]:
    """The payload with the mark `awaited`, and its bytes."""
    return _with_bytes(payload | {AWAITED: True})


def stored_finding(form: Form, found: Any) -> tuple[dict[str, Any], bytes]:
    """The same for the value of a lookup. Raises NoBodyError, because a query or a response may hold nothing."""
    return _stored(form, found, _OF_RECORDS)


def is_convertible(annotation: Any) -> bool:
    """Whether a return annotation names a class whose objects are stored by one of their methods."""
    kinds = (annotation, *get_args(annotation))
    return any(hasattr(kind, method) for kind in kinds for method in (*_OF_RECORDS, *_OF_RESPONSES))


def may_mean_absent(found: object) -> bool:
    """Whether a lookup's value is empty or unread. The effect is then unknown."""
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
    """The value with each object replaced by the result of the first of these methods that its class has."""
    if isinstance(value, Mapping):
        return {key: _converted(item, methods) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_converted(item, methods) for item in value]
    for name in methods:
        method = getattr(type(value), name, None)
        if callable(method) and not inspect.iscoroutinefunction(method):
            return _converted(method(value), methods)
    return value
