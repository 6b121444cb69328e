"""Serialize *bodies* (a call's arguments and results) to the bytes stored in the log.

Bytes pass through, text becomes UTF-8, and anything else becomes canonical JSON. The processor compares bytes, so equal
values must serialize identically in every process, even after a round trip through JSON.
"""

import inspect
import json
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence, Set
from dataclasses import fields, is_dataclass
from functools import cache, partial
from types import SimpleNamespace, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints
from weakref import WeakSet

from epochfence.errors import UsageError, must_be_function
from epochfence.system.annotations import written_annotations
from epochfence.wire.jsonl import canonical_json


def must_be_functions(of_tools: Mapping[str, Callable[..., object]]) -> None:
    """Raise UsageError if a function is not callable or declares an unserializable return type."""
    for tool, function in of_tools.items():
        must_be_function(function, f"the function of {tool}")
        refuse_without_body(function, f"the function of {tool}")


Body = Any
"""bytes, str, None, or anything JSON-serializable, including dataclasses, Pydantic models, dates, UUIDs and enums."""


class NoBodyError(UsageError, TypeError):
    """A value cannot be serialized. The message contains only its type, so it is safe to log."""

    def __init__(self, given: object, why: str = "") -> None:
        self.given = type(given).__name__
        if why:
            self.given += f": {why}"
        super().__init__(f"arguments and answers are bytes, str, None or a value with a JSON form, not {self.given}")


def as_bytes(body: Body) -> bytes:
    """Serialize a body, or raise NoBodyError."""
    if body is None:
        return b""
    if isinstance(body, bytes | bytearray | memoryview):
        return bytes(body)
    try:
        text = body if isinstance(body, str) else _canonical(body)
        return text.encode()
    except UnicodeEncodeError:
        raise NoBodyError(body, "it contains half of a surrogate pair") from None


def as_payload(body: Body) -> bytes | None:
    """Like `as_bytes`, but preserve None: the log distinguishes a missing payload from an empty one."""
    if body is None:
        return None
    return as_bytes(body)


def _canonical(value: Any) -> str:
    try:
        # The round trip turns keys into strings and tuples into lists, as storing and reloading the value would.
        text = json.dumps(value, default=_known_to_json)
        return canonical_json(json.loads(text, object_pairs_hook=_refuse_double_names))
    except NoBodyError as error:
        raise NoBodyError(value, f"{error.given} in it has no JSON") from None
    except RecursionError:
        raise NoBodyError(value, "it is nested too deep") from None
    except (ValueError, TypeError):  # a model's own serializer raises it, and its text may contain values
        raise NoBodyError(value, "it contains itself, a number such as NaN, or a name twice") from None


def _refuse_double_names(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Build a dict, raising ValueError if keys collide as strings, as in {1: …, "1": …}."""
    pairs = list(pairs)
    by_name = dict(pairs)
    if len(by_name) < len(pairs):
        raise ValueError("a name is there twice")
    return by_name


def _known_to_json(value: Any) -> Any:
    """The `default` hook of `json.dumps`."""
    # Imported lazily, because Pydantic would double the import time of the clients.
    from pydantic import BaseModel
    from pydantic_core import PydanticSerializationError, to_jsonable_python

    if isinstance(value, BaseModel):
        # Pydantic's warnings would leak field values.
        return _sets_in_order(value, value.model_dump(mode="json", warnings=False))
    if is_dataclass(value) and not isinstance(value, type) and not hasattr(value, "__pydantic_serializer__"):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, Set):
        return _in_order(value)
    if isinstance(value, Sequence) and not isinstance(value, bytes | bytearray | memoryview):
        return list(value)
    try:
        return _sets_in_order(value, to_jsonable_python(value, by_alias=False))
    except (PydanticSerializationError, UnicodeDecodeError):
        raise NoBodyError(value) from None


def _in_order(items: Iterable[Any]) -> list[Any]:
    """Sort deterministically. A set's iteration order differs between processes."""
    return [json.loads(text) for text in sorted(map(_canonical, items))]


def _sets_in_order(value: Any, dumped: Any) -> Any:
    """Return `dumped`, Pydantic's JSON form of `value`, with every list that came from a set sorted.

    Both are walked in parallel, because only `value` shows which lists were sets.
    """
    from pydantic import RootModel

    if isinstance(value, RootModel):
        return _sets_in_order(value.root, dumped)
    if isinstance(value, Set) and isinstance(dumped, list):
        return _in_order(dumped)
    if isinstance(dumped, dict):
        if isinstance(value, Mapping) and len(value) == len(dumped) and not all(isinstance(key, str) for key in value):
            value = dict(zip(dumped, value.values(), strict=True))  # the dump has the keys as text, in the same order
        part_named: Callable[[str], Any] = value.get if isinstance(value, Mapping) else partial(_attribute, value)
        return {name: _sets_in_order(part_named(name), item) for name, item in dumped.items()}
    if isinstance(value, Sequence) and isinstance(dumped, list) and len(value) == len(dumped):
        return [_sets_in_order(*pair) for pair in zip(value, dumped, strict=True)]
    return dumped


def _attribute(value: Any, name: str) -> Any:
    return getattr(value, name, None)


_checked_functions: "WeakSet[Callable[..., Any]]" = WeakSet()
"""A cache: planners validate on every call, and resolving annotations is slow."""


def refuse_without_body(function: Callable[..., Any], name: str) -> None:
    """Raise UsageError if the function's result could never be serialized. Call this before running it."""
    called = _routine_of(function)
    can_be_remembered = inspect.isfunction(called)
    if can_be_remembered and called in _checked_functions:
        return
    is_final = _refuse_unfit(called, name)
    if is_final and can_be_remembered:
        _checked_functions.add(called)


def _routine_of(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function that carries the annotations of a `partial`, a bound method or a callable object."""
    if isinstance(function, partial):
        function = function.func
    if not inspect.isroutine(function):
        function = type(function).__call__
    if inspect.ismethod(function):
        return function.__func__
    return function


def _refuse_unfit(function: Callable[..., Any], name: str) -> bool:
    """Raise UsageError for a generator function or an unserializable return annotation.

    Returns False if the annotation cannot be resolved yet, in which case the check must not be cached.
    """
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise UsageError(f"{name} is a generator function: it must return its answer, not yield it")
    if hasattr(function, "__wrapped__"):
        # A decorator copies the wrapped function's annotations, but may return something else.
        return True
    try:
        # Resolve only the return annotation. Parameter types are often imported only under TYPE_CHECKING.
        answer = SimpleNamespace(__annotations__={"return": written_annotations(function).get("return")})
        returned = get_type_hints(answer, getattr(function, "__globals__", {}))["return"]
        unfit = returned is not type(None) and _has_no_json(returned)
    except Exception:  # noqa: BLE001 - annotations may not be resolvable at run time
        return False
    if unfit:
        shown = returned.__name__ if isinstance(returned, type) else returned
        raise UsageError(
            f"{name} declares that it returns {shown}, which has no JSON: return "
            "bytes, str, None, a dict, a dataclass or a Pydantic model"
        )
    return True


@cache
def _has_no_json(kind: Any) -> bool:
    """Whether a type definitely has no JSON form. False for an interface, whose implementations may have one."""
    if get_origin(kind) in (Awaitable, Coroutine):
        return _has_no_json(get_args(kind)[-1])
    if get_origin(kind) in (Union, UnionType):
        return any(map(_has_no_json, get_args(kind)))
    if not isinstance(kind, type) or issubclass(kind, Mapping | Sequence | Set | bytearray | memoryview):
        return False
    if inspect.isabstract(kind) or getattr(kind, "_is_protocol", False):
        return False
    from pydantic import PydanticSchemaGenerationError, TypeAdapter

    try:
        TypeAdapter(kind)
    except PydanticSchemaGenerationError:
        return True
    return False
