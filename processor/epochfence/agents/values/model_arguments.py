"""Validate and convert a model's arguments against a tool's annotations with Pydantic, as agent frameworks do.

Invalid values are rejected. By default, parameters with a plain JSON type, such as `int` or `list[str]`, are lenient:
an invalid value is passed through, because the tool may handle it.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from inspect import Parameter
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args, get_origin

from epochfence.agents.values.serialization import annotation_of
from epochfence.system.annotations import signature_of

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_JSON_TYPES = (str, int, float, bool, list, dict, type(None), Any, ...)
_MOST_ERRORS = 5


class InvalidArgumentsError(Exception):
    """The model sent invalid arguments. The message is meant for the model, and contains no argument values."""


def validated(function: Callable[..., Any], given: Mapping[str, Any], *, validate: bool | None) -> dict[str, Any]:
    """Return the converted arguments. `validate=True` rejects every invalid value; False skips conversion."""
    signature = signature_of(function)
    try:
        signature.bind(**given)
    except TypeError as error:
        raise InvalidArgumentsError(str(error)) from None
    arguments = dict(given)
    if validate is False:
        return arguments
    while isinstance(function, partial):
        function = function.func
    keywords = [each for each in signature.parameters.values() if each.kind is Parameter.VAR_KEYWORD]
    for name, value in given.items():
        parameter = signature.parameters.get(name) or keywords[0]
        annotation = annotation_of(function, parameter.name)
        if annotation is Any or type(value) is annotation or value is parameter.default:
            continue
        if validate or not _is_plain(annotation):
            arguments[name] = _converted(name, annotation, value)
            continue
        with suppress(InvalidArgumentsError):
            converted = _converted(name, annotation, value)
            arguments[name] = value if converted == value else converted  # 5 stays 5 for a float
    return arguments


def _is_plain(annotation: Any) -> bool:
    """Return whether an annotation consists only of unconstrained JSON types."""
    origin = get_origin(annotation)
    parts = get_args(annotation)
    if origin is None:
        return annotation in _JSON_TYPES
    if origin is Annotated:
        return _is_plain(parts[0]) and all(isinstance(description, str) for description in parts[1:])
    is_standard = origin.__module__ in ("builtins", "collections.abc", "types", "typing")
    return is_standard and origin is not Literal and all(map(_is_plain, parts))


def _converted(name: str, annotation: Any, value: Any) -> Any:
    from pydantic import PydanticUserError, ValidationError  # slow to import

    try:
        validator = _cached_validator(annotation)
    except TypeError:  # unhashable annotation
        validator = _validator(annotation)
    if validator is None:
        return value
    try:
        converted = validator.validate_python(value)
        return list(converted) if isinstance(converted, Iterator) else converted  # an Iterable is validated lazily
    except PydanticUserError:  # a field's class is not defined at run time
        return value
    except ValidationError as error:
        mistakes = [f"{'.'.join(map(str, (name, *each['loc'])))}: {each['msg']}" for each in error.errors()]
    with suppress(ValidationError, TypeError):
        return validator.validate_json(json.dumps(value))  # a strict model takes a date only from JSON
    raise InvalidArgumentsError("; ".join(mistakes[:_MOST_ERRORS]))


def _validator(annotation: Any) -> "TypeAdapter[Any] | None":
    """Return None if Pydantic has no schema for the annotation."""
    from pydantic import PydanticUserError, TypeAdapter

    try:
        return TypeAdapter(annotation)
    except PydanticUserError:
        return None


_cached_validator = lru_cache(maxsize=1024)(_validator)
