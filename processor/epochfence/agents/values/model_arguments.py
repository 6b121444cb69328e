"""Validate and convert a model's arguments against a tool's annotations with Pydantic, as agent frameworks do.

Invalid values are rejected. By default, parameters with a plain JSON type, such as `int` or `list[str]`, are lenient:
an invalid value is passed through, because the tool may handle it.
"""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from inspect import Parameter, Signature
from typing import TYPE_CHECKING, Annotated, Any, Literal, get_args, get_origin

from epochfence.agents.values.codec import resolve_annotation

if TYPE_CHECKING:
    from pydantic import TypeAdapter

_JSON_TYPES = (str, int, float, bool, list, dict, type(None), Any, ...)
_MAX_ERRORS = 5


class InvalidArgumentsError(Exception):
    """The model sent invalid arguments. The message is meant for the model, and contains no argument values."""


def validate_arguments(
    function: Callable[..., Any], signature: Signature, raw_arguments: Mapping[str, Any], *, validate: bool | None
) -> dict[str, Any]:
    """Return the converted arguments. `validate=True` rejects every invalid value; False skips conversion."""
    try:
        signature.bind(**raw_arguments)
    except TypeError as error:
        raise InvalidArgumentsError(str(error)) from None
    arguments = dict(raw_arguments)
    if validate is False:
        return arguments
    while isinstance(function, partial):
        function = function.func
    var_keywords = [param for param in signature.parameters.values() if param.kind is Parameter.VAR_KEYWORD]
    for name, value in raw_arguments.items():
        parameter = signature.parameters.get(name) or var_keywords[0]
        annotation = resolve_annotation(function, parameter.name)
        if annotation is Any or type(value) is annotation or value is parameter.default:
            continue
        if validate or not _is_json_type(annotation):
            arguments[name] = _convert(name, annotation, value)
            continue
        with suppress(InvalidArgumentsError):
            converted = _convert(name, annotation, value)
            arguments[name] = value if converted == value else converted  # 5 stays 5 for a float
    return arguments


def _is_json_type(annotation: Any) -> bool:
    """Return whether an annotation consists only of unconstrained JSON types."""
    origin = get_origin(annotation)
    type_args = get_args(annotation)
    if origin is None:
        return annotation in _JSON_TYPES
    if origin is Annotated:
        return _is_json_type(type_args[0]) and all(isinstance(description, str) for description in type_args[1:])
    is_standard = origin.__module__ in ("builtins", "collections.abc", "types", "typing")
    return is_standard and origin is not Literal and all(map(_is_json_type, type_args))


def _convert(name: str, annotation: Any, value: Any) -> Any:
    from pydantic import PydanticUserError, ValidationError  # slow to import

    try:
        validator = _cached_validator(annotation)
    except TypeError:  # unhashable annotation
        validator = _build_validator(annotation)
    if validator is None:
        return value
    try:
        converted = validator.validate_python(value)
        return list(converted) if isinstance(converted, Iterator) else converted  # an Iterable is validated lazily
    except PydanticUserError:  # a field's class is not defined at run time
        return value
    except ValidationError as error:
        problems = [f"{'.'.join(map(str, (name, *detail['loc'])))}: {detail['msg']}" for detail in error.errors()]
    with suppress(ValidationError, TypeError):
        return validator.validate_json(json.dumps(value))  # a strict model takes a date only from JSON
    raise InvalidArgumentsError("; ".join(problems[:_MAX_ERRORS]))


def _build_validator(annotation: Any) -> "TypeAdapter[Any] | None":
    from pydantic import PydanticUserError, TypeAdapter

    try:
        return TypeAdapter(annotation)
    except PydanticUserError:  # no schema for the annotation
        return None


_cached_validator = lru_cache(maxsize=1024)(_build_validator)
