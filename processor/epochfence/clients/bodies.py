"""Serialize *bodies* (a call's arguments and results) to the bytes stored in the log.

Bytes pass through, text becomes UTF-8, and anything else becomes canonical JSON. The processor compares bytes, so equal
values must serialize identically in every process, even after a round trip through JSON.
"""

import inspect
import json
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from numbers import Number
from types import SimpleNamespace, UnionType
from typing import Any, NamedTuple, Union, cast, get_args, get_origin, get_type_hints
from uuid import UUID
from weakref import WeakSet

from epochfence.clients.misuse import require_attribute, require_run_parameter
from epochfence.errors import UsageError, require_callable
from epochfence.system.introspection import get_raw_annotations
from epochfence.text.formatting import canonical_json, ordered_json

_LEAF_TYPES = (str, int, float, Decimal, UUID, date, Enum)


def validate_tool_functions(functions_by_tool: Mapping[str, Callable[..., object]]) -> None:
    """Raise UsageError if a function is not callable or declares an unserializable return type."""
    require_attribute(functions_by_tool, "items", "tools", 'a dict of functions by name, such as {"ship": ship}')
    for tool, function in functions_by_tool.items():
        if not isinstance(cast(object, tool), str):  # only its type is named, because its repr may hold a secret
            raise UsageError(f"a key of type {type(tool).__name__} matches no tool: use the tool's name, a str")
        require_run_parameter(tool, function)
        require_callable(function, f"the function of {tool}")
        require_serializable_return(function, f"the function of {tool}")


Body = Any
"""bytes, str, None, or anything JSON-serializable, including dataclasses, Pydantic models, dates, UUIDs and enums."""


class NoBodyError(UsageError, TypeError):
    """A value cannot be serialized. The message contains only its type, so it is safe to log."""

    _is_exception = False  # older pickles lack it

    def __init__(self, given: object, why: str = "") -> None:
        self.given = type(given).__name__
        self._is_exception = issubclass(type(given), BaseException)
        if why:
            self.given += f": {why}"
        super().__init__(f"arguments and answers are bytes, str, None or a value with a JSON form, not {self.given}")


def suggest_result_fix(error: NoBodyError) -> dict[str, str]:
    """Return advice as log fields. It stays out of the error's message, which is stored, and which a model may read."""
    return {"what_to_do": "raise the exception instead of returning it"} if error._is_exception else {}


def as_bytes(body: Body) -> bytes:
    """Serialize a body, or raise NoBodyError."""
    if body is None:
        return b""
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    try:
        text = body if isinstance(body, str) else _to_canonical_json(body)
        return text.encode()
    except UnicodeEncodeError:
        raise NoBodyError(body, "it contains half of a surrogate pair") from None


def as_payload(body: Body) -> bytes | None:
    """Like `as_bytes`, but preserve None: the log distinguishes a missing payload from an empty one."""
    return None if body is None else as_bytes(body)


def to_ordered_bytes(value: Any) -> bytes:
    """Serialize a value as JSON with its keys in their own order, or raise NoBodyError."""
    return as_bytes(_to_json(value, ordered_json))


def _to_canonical_json(value: Any) -> str:
    return _to_json(value, canonical_json)


def _to_json(value: Any, encode: Callable[[Any], str]) -> str:
    try:
        # The round trip turns keys into strings and tuples into lists, as storing and reloading the value would.
        text = json.dumps(value, default=_json_default)
        return encode(json.loads(text, object_pairs_hook=_reject_duplicate_keys))
    except NoBodyError as error:
        raise NoBodyError(value, f"{error.given} in it has no JSON") from None
    except RecursionError:
        raise NoBodyError(value, "it is nested too deep") from None
    except (ValueError, TypeError):  # a model's own serializer raises it, and its text may contain values
        raise NoBodyError(value, "it contains itself, a number such as NaN, or a name twice") from None


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build a dict, raising ValueError if keys collide as strings, as in {1: …, "1": …}."""
    by_name = dict(pairs)
    if len(by_name) < len(pairs):
        raise ValueError("a name is there twice")
    return by_name


def _json_default(value: Any) -> Any:
    # Imported lazily, because Pydantic would double the import time of the clients.
    from pydantic import BaseModel

    if isinstance(value, BaseModel):
        return dump_with_pydantic(value)
    if is_dataclass(value) and not isinstance(value, type) and not hasattr(value, "__pydantic_serializer__"):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, Set):
        return _sort_by_json(value)
    if isinstance(value, Sequence) and not isinstance(value, bytes | bytearray | memoryview):
        return list(value)
    return dump_with_pydantic(value)


class DumpedPart(NamedTuple):
    """A part of a value, with its part in the JSON that Pydantic has dumped.

    A dump shows neither which lists were sets, nor which fields its keys stand for. An alias may even come from an
    enclosing model. So a model is dumped once more by field names: both dumps have their keys in the same order.
    """

    value: Any
    dumped: dict[str, Any] | list[Any]
    path: tuple[str | int, ...]
    """The keys and indexes that lead to `dumped`."""
    name_by_key: Mapping[str, Any]
    """The field or dict key behind each key of `dumped`."""


def iter_dumped_parts(
    value: Any, dumped: Any, by_name: Any = None, path: tuple[str | int, ...] = ()
) -> Iterator[DumpedPart]:
    """Yield each dict and list of a dump, inner ones first, so that the caller may change them in place.

    `dumped` must have its keys and items in their original order. A part that a serializer has reshaped is skipped.
    """
    from pydantic import BaseModel, RootModel  # slow to import

    if not isinstance(dumped, dict | list):
        return
    if isinstance(value, BaseModel) and by_name is None:
        with suppress(Exception):  # the user's serializers run here
            by_name = value.__pydantic_serializer__.to_python(value, mode="json", by_alias=False, warnings=False)
    if isinstance(value, RootModel):
        yield from iter_dumped_parts(value.root, dumped, by_name, path)
        return
    if type(by_name) is not type(dumped) or len(by_name) != len(dumped):
        by_name = None
    if isinstance(dumped, dict):
        name_by_key = _find_names(value, dumped, by_name)
        named_items = [None] * len(dumped) if by_name is None else by_name.values()
        for (key, item), named_item in zip(dumped.items(), named_items, strict=True):
            if isinstance(item, dict | list):
                name = name_by_key[key]
                child = value.get(name) if isinstance(value, Mapping) else getattr(value, name, None)
                yield from iter_dumped_parts(child, item, named_item, (*path, key))
        yield DumpedPart(value, dumped, path, name_by_key)
    elif isinstance(value, Sequence | Set):
        if len(value) == len(dumped):
            for index, child in enumerate(value):
                named_item = None if by_name is None else by_name[index]
                yield from iter_dumped_parts(child, dumped[index], named_item, (*path, index))
        yield DumpedPart(value, dumped, path, {})


def _find_names(value: Any, dumped: dict[str, Any], by_name: dict[str, Any] | None) -> dict[str, Any]:
    if isinstance(value, Mapping) and len(value) == len(dumped) and not all(isinstance(key, str) for key in value):
        return dict(zip(dumped, value, strict=True))  # the dump has the keys as text, in the same order
    if by_name is not None:
        return dict(zip(dumped, by_name, strict=True))
    fields = getattr(type(value), "__pydantic_fields__", {})
    name_by_alias = {field.serialization_alias: name for name, field in fields.items()}
    return {key: key if key in fields else name_by_alias.get(key, key) for key in dumped}


def dump_with_pydantic(value: Any, edit: Callable[[DumpedPart], None] | None = None) -> Any:
    """Return Pydantic's JSON form of a value, with its sets sorted. `edit` may first change each part in place."""
    from pydantic import BaseModel
    from pydantic_core import PydanticSerializationError, to_jsonable_python

    if isinstance(value, BaseModel):
        dumped = value.model_dump(mode="json", warnings=False)  # Pydantic's warnings would leak field values
    else:
        try:
            dumped = to_jsonable_python(value, by_alias=False)
        except (PydanticSerializationError, UnicodeDecodeError):
            raise NoBodyError(value) from None
    if edit is not None or _may_dump_set(value):
        for part in iter_dumped_parts(value, dumped):
            if edit is not None:
                edit(part)
            if isinstance(part.value, Set) and isinstance(part.dumped, list) and not _has_fixed_hash(part.value):
                part.dumped.sort(key=_to_canonical_json)
    return _sort_dumped_sets(value, dumped)


def _may_dump_set(value: Any) -> bool:
    """A quick check, which spares most values a second dump."""
    seen_ids = set()  # an excluded field may lead back to its owner
    pending = [value]
    for part in pending:  # it grows
        if part is None or isinstance(part, _LEAF_TYPES) or id(part) in seen_ids:
            continue
        seen_ids.add(id(part))
        if isinstance(part, dict | list | tuple):
            pending += part.values() if isinstance(part, dict) else part
            continue
        decorators = getattr(type(part), "__pydantic_decorators__", None)
        if decorators is None or decorators.computed_fields or not hasattr(part, "__dict__"):
            return True
        pending += [vars(part), getattr(part, "__pydantic_extra__", None)]
    return False


def _has_fixed_hash(value: Any) -> bool:
    """Whether a value consists of numbers. A set of those has the same order in every process."""
    from pydantic import BaseModel

    if isinstance(value, Set | tuple):
        return all(map(_has_fixed_hash, value))
    if isinstance(value, BaseModel):
        return all(map(_has_fixed_hash, vars(value).values()))
    if is_dataclass(value):
        return all(_has_fixed_hash(getattr(value, field.name, None)) for field in fields(value))
    return isinstance(value, Number | UUID | timedelta)


def _sort_by_json(items: Iterable[Any]) -> list[Any]:
    """Sort deterministically. A set's iteration order differs between processes."""
    return [json.loads(text) for text in sorted(map(_to_canonical_json, items))]


def _sort_dumped_sets(value: Any, dumped: Any) -> Any:
    """Return `dumped`, Pydantic's JSON form of `value`, after sorting each set that a field's own name leads to.

    Under an alias or within a set, a set of numbers keeps its own order, because logged calls have those bytes.
    """
    from pydantic import RootModel

    if isinstance(value, RootModel):
        return _sort_dumped_sets(value.root, dumped)
    if isinstance(value, Set) and isinstance(dumped, list):
        return _sort_by_json(dumped)
    if isinstance(dumped, dict) and not isinstance(value, Mapping):
        return {name: _sort_dumped_sets(getattr(value, name, None), item) for name, item in dumped.items()}
    if isinstance(dumped, dict):
        if len(value) == len(dumped) and not all(isinstance(key, str) for key in value):
            value = dict(zip(dumped, value.values(), strict=True))  # the dump has the keys as text, in the same order
        return {name: _sort_dumped_sets(value.get(name), item) for name, item in dumped.items()}
    if isinstance(value, Sequence) and isinstance(dumped, list) and len(value) == len(dumped):
        return [_sort_dumped_sets(*pair) for pair in zip(value, dumped, strict=True)]
    return dumped


_validated_functions: "WeakSet[Callable[..., Any]]" = WeakSet()
"""A cache: planners validate on every call, and resolving annotations is slow."""


def require_serializable_return(function: Callable[..., Any], name: str) -> None:
    """Raise UsageError if the function's result could never be serialized. Call this before running it."""
    unwrapped = _unwrap_callable(function)
    is_cacheable = inspect.isfunction(unwrapped)
    if is_cacheable and unwrapped in _validated_functions:
        return
    is_conclusive = _validate_return_type(unwrapped, name)
    if is_conclusive and is_cacheable:
        _validated_functions.add(unwrapped)


def _unwrap_callable(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function that carries the annotations of a `partial`, a bound method or a callable object."""
    if isinstance(function, partial):
        function = function.func
    if not inspect.isroutine(function):
        function = type(function).__call__
    return function.__func__ if inspect.ismethod(function) else function


def _validate_return_type(function: Callable[..., Any], name: str) -> bool:
    """Raise UsageError for a generator or an unserializable return type. Return False if it cannot be resolved yet."""
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise UsageError(f"{name} is a generator function: it must return its result, not yield it")
    if hasattr(function, "__wrapped__"):
        # A decorator copies the wrapped function's annotations, but may return something else.
        return True
    try:
        # Resolve only the return annotation. Parameter types are often imported only under TYPE_CHECKING.
        return_only = SimpleNamespace(__annotations__={"return": get_raw_annotations(function).get("return")})
        return_type = get_type_hints(return_only, getattr(function, "__globals__", {}))["return"]
        is_unserializable = return_type is not type(None) and _is_unserializable(return_type)
    except Exception:  # noqa: BLE001 - annotations may not be resolvable at run time
        return False
    if is_unserializable:
        type_name = return_type.__name__ if isinstance(return_type, type) else return_type
        raise UsageError(
            f"{name} declares that it returns {type_name}, which has no JSON form: return "
            "bytes, str, None, a dict, a dataclass or a Pydantic model"
        )
    return True


@cache
def _is_unserializable(annotation: Any) -> bool:
    """Whether a type definitely has no JSON form. False for an interface, whose implementations may have one."""
    if get_origin(annotation) in (Awaitable, Coroutine):
        return _is_unserializable(get_args(annotation)[-1])
    if get_origin(annotation) in (Union, UnionType):
        return any(map(_is_unserializable, get_args(annotation)))
    if not isinstance(annotation, type) or issubclass(annotation, Mapping | Sequence | Set | bytearray | memoryview):
        return False
    if inspect.isabstract(annotation) or getattr(annotation, "_is_protocol", False):
        return False
    from pydantic import PydanticSchemaGenerationError, TypeAdapter

    try:
        TypeAdapter(annotation)
    except PydanticSchemaGenerationError:
        return True
    return False
