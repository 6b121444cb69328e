"""Resolve one type annotation of a function, and convert values to that type with Pydantic."""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from inspect import Parameter, unwrap
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, get_type_hints

from epochfence.agents.values.serialization import JSON_PRIMITIVES, create_adapter
from epochfence.system.annotations import get_raw_annotations

if TYPE_CHECKING:
    from pydantic import TypeAdapter

INVALID: Any = object()
_NO_FALLBACK: Any = object()
_VALIDATION_OPTIONS: tuple[dict[str, Any], ...] = ({"by_name": True}, {})
"""Logged JSON uses field names, not aliases. The empty fallback is for Pydantic before 2.11, which lacks `by_name`."""


def resolve_annotation(function: Callable[..., Any], name: str) -> Any:
    """Return the annotation of a parameter or of "return", or Any if it is missing or unresolvable."""
    function = unwrap(function)
    declared = get_raw_annotations(function).get(name, Parameter.empty)
    if declared is Parameter.empty:
        return Any
    try:
        # Resolve it in isolation: other annotations may use names imported only under TYPE_CHECKING.
        stub = SimpleNamespace(__annotations__={name: declared})
        return get_type_hints(stub, getattr(function, "__globals__", {}), include_extras=True)[name]
    except Exception:  # noqa: BLE001 - an annotation is any expression
        return Any


class AnnotationValidator:
    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation

    @cached_property
    def _adapter(self) -> "TypeAdapter[Any] | None":
        with suppress(Exception):  # Pydantic has no schema for it
            return None if self.annotation in (Any, object) else create_adapter(self.annotation)
        return None

    def validate(self, value: Any, fallback_json: Any = _NO_FALLBACK) -> Any:
        """Convert `value` to the annotated type, or return INVALID.

        A strict model rejects a Python string for a date, but accepts it in JSON. So `fallback_json` is tried next.
        """
        if (type(value) is self.annotation and type(value) in JSON_PRIMITIVES) or self._adapter is None:
            return value
        attempts = [partial(self._adapter.validate_python, value)]
        if fallback_json is not _NO_FALLBACK:
            attempts.append(partial(self._adapter.validate_json, json.dumps(fallback_json)))
        for validate in attempts:
            for options in _VALIDATION_OPTIONS:
                with suppress(Exception):
                    return validate(**options)
        return INVALID
