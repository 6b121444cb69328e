"""Python values on their way through the log: answers, arguments, old states and errors.

A value is stored as JSON, and rebuilt from its annotation. If the annotation alone would give another value, a *shape*
is stored beside the JSON. It names the parts that are not JSON themselves, such as bytes or a Decimal in a dict.
"""

import base64
import json
import math
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, cached_property, partial
from inspect import Parameter, unwrap
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast, get_type_hints
from uuid import UUID
from weakref import WeakValueDictionary

from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.errors import UsageError

if TYPE_CHECKING:
    from pydantic import TypeAdapter

Shape = Any
"""None for JSON, the name of a type, or `{kind of container: {place: shape}}`.

A list is an *exact* shape: the shape, and a second form and shape that name each class and hold its fields as they are.
It is for a value that validation would change, such as one with a validator that multiplies, or a subclass.
"""

_JSON, _TYPED, _BYTES, _INT_KEYS = "json", "typed", "bytes", "int keys"
_BY_NAME_OR_NOT: tuple[dict[str, Any], ...] = ({"by_name": True}, {})
"""The JSON has the names of the fields, not their aliases. Pydantic knows `by_name` since 2.11."""
_CLASS, _LOST = "class ", "lost"
_SEEN_CLASSES: "WeakValueDictionary[str, type]" = WeakValueDictionary()
_PLAIN = (str, int, bool, type(None))
_SCALARS = {kind.__name__: kind for kind in (Decimal, datetime, date, time, timedelta, UUID)}
_LISTS: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}


def is_secret(value: object) -> bool:
    """Whether the value is a SecretStr, or another of Pydantic's secrets."""
    return hasattr(type(value), "get_secret_value")


def parts_of(value: Any) -> dict[str, Any] | None:
    """The fields of a Pydantic model or a dataclass. None for another value."""
    if isinstance(value, getattr(sys.modules.get("pydantic.main"), "BaseModel", ())):  # slow to import
        return dict(cast(Any, value))
    if is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    return None


def secrets_in(value: Any) -> Iterator[Any]:
    """The values of all secrets within a value."""
    if is_secret(value):
        yield value.get_secret_value()
    elif (parts := value if isinstance(value, dict) else parts_of(value)) is not None:
        for name in sorted(parts, key=str):
            yield from secrets_in(parts[name])
    elif isinstance(value, list | tuple):
        for item in value:
            yield from secrets_in(item)


def _packed(value: Any, *, exact: bool = False) -> tuple[Any, Shape]:
    """The JSON form of a value, and its shape. Raises NoBodyError."""
    kind = type(value)
    if kind in _PLAIN or (kind is float and math.isfinite(value)):
        return value, None
    if isinstance(value, bytes | bytearray):
        return base64.b64encode(value).decode(), _BYTES
    if _SCALARS.get(kind.__name__) is kind:
        return _adapter(kind).dump_python(value, mode="json"), kind.__name__
    if kind is dict and (keys := {type(key) for key in value}) in ({str}, {int}, set()):
        form, shapes = _packed_parts({str(key): item for key, item in value.items()}, exact=exact)
        return form, {_INT_KEYS: shapes} if keys == {int} else {"dict": shapes} if shapes else None
    if _LISTS.get(kind.__name__) is kind:
        items = sorted(value, key=lambda item: as_bytes([_packed(item)[0]])) if kind in (set, frozenset) else value
        form, shapes = _packed_parts({str(number): item for number, item in enumerate(items)}, exact=exact)
        return list(form.values()), {kind.__name__: shapes} if shapes or kind is not list else None
    if exact and (of_class := _with_its_class(value)) is not None:
        return of_class
    try:
        return json.loads(as_bytes([value]))[0], _TYPED
    except NoBodyError:
        if (parts := parts_of(value)) is None:
            raise NoBodyError(value) from None
        form, shapes = _packed_parts(parts)  # it may hold bytes
        return form, {_TYPED: shapes}


def _with_its_class(value: Any) -> tuple[Any, Shape] | None:
    """The exact form of a model, a dataclass or an enum. Secrets and excluded fields stay out of the log."""
    if is_secret(value):
        return None, _LOST
    kind, parts = type(value), {"value": value.value} if isinstance(value, Enum) else parts_of(value)
    if parts is None:
        return None
    excluded = {name for name, field in getattr(kind, "model_fields", {}).items() if field.exclude}
    form, shapes = _packed_parts({name: None if name in excluded else parts[name] for name in parts}, exact=True)
    name = f"{kind.__module__}:{kind.__qualname__}"
    _SEEN_CLASSES[name] = kind
    return form, {_CLASS + name: shapes | dict.fromkeys(excluded, _LOST)}


class _NotStored:
    """Stands for a secret or an excluded field. A use of it fails, where a default or a mask would do harm."""

    def _fail(self, *_: object) -> Any:
        raise UsageError("this value is a secret or an excluded field, so the log does not have it")

    get_secret_value = __str__ = __bool__ = _fail


def _of_class(name: str, parts: dict[str, Any]) -> Any:
    """An object with these fields, without validation. The name comes from the log, so nothing is imported for it."""
    module, _, path = name.partition(":")
    kind: Any = sys.modules.get(module)
    for part in path.split("."):
        kind = getattr(kind, "__dict__", {}).get(part)
    kind = kind or _SEEN_CLASSES.get(name)
    if isinstance(kind, type) and issubclass(kind, Enum):
        return kind(parts["value"])
    if isinstance(kind, type) and hasattr(kind, "model_construct"):
        made = kind.model_construct()
        extra = {name: parts.pop(name) for name in list(parts) if name not in kind.model_fields}  # type: ignore[attr-defined]
        vars(made).update(parts)
        object.__setattr__(made, "__pydantic_fields_set__", {*parts, *extra})
        (made.__pydantic_extra__ if made.__pydantic_extra__ is not None else {}).update(extra)
        return made
    if not (isinstance(kind, type) and is_dataclass(kind)):
        raise UsageError(f"a value in the log is a {name!r:.200}, and this process has not imported that class")
    made = object.__new__(kind)
    for field_name, part in parts.items():
        object.__setattr__(made, field_name, part)
    return made


def _packed_parts(parts: dict[str, Any], *, exact: bool = False) -> tuple[dict[str, Any], dict[str, Shape]]:
    packed = {name: _packed(item, exact=exact) for name, item in parts.items()}
    return {name: one[0] for name, one in packed.items()}, {name: one[1] for name, one in packed.items() if one[1]}


def _unpacked(form: Any, shape: Shape, *, only_bytes: bool = False) -> Any:
    """The value of a JSON form, as far as its shape says. Models stay dicts."""
    if isinstance(shape, list):
        return _unpacked(form, shape[0], only_bytes=True) if only_bytes else _unpacked(shape[1], shape[2])
    if shape == _LOST:
        return _NotStored()
    if shape == _BYTES:
        return base64.b64decode(form)
    if not isinstance(shape, dict):
        return _adapter(_SCALARS[shape]).validate_python(form) if shape in _SCALARS and not only_bytes else form
    ((kind, shapes),) = shape.items()
    if kind in _LISTS:
        items = [_unpacked(item, shapes.get(str(at)), only_bytes=only_bytes) for at, item in enumerate(form)]
        with suppress(TypeError):  # a set of models, which are dicts here
            return items if only_bytes else _LISTS[kind](items)
        return items
    as_key = int if kind == _INT_KEYS and not only_bytes else str
    parts = {as_key(name): _unpacked(item, shapes.get(name), only_bytes=only_bytes) for name, item in form.items()}
    return _of_class(kind.removeprefix(_CLASS), cast(Any, parts)) if kind.startswith(_CLASS) else parts


def lacks_parts(shape: Shape) -> bool:
    """Whether a stored value had a secret or an excluded field."""
    return _has(shape, _LOST)


def _has(shape: Shape, word: str) -> bool:
    if isinstance(shape, list):
        return _has(shape[2], word)
    if isinstance(shape, dict):
        return word in shape or any(_has(inner, word) for parts in shape.values() for inner in parts.values())
    return bool(shape == word)


def _new_adapter(kind: Any) -> "TypeAdapter[Any]":
    from pydantic import TypeAdapter  # slow to import

    return TypeAdapter(kind)


_adapter: "Callable[[Any], TypeAdapter[Any]]" = cache(_new_adapter)


def _is_same(one: Any, other: Any) -> bool:
    """Equal, and of the same types: 1 is not 1.0."""
    if type(one) is not type(other):
        return False
    if type(one) is dict:
        return one.keys() == other.keys() and all(_is_same(item, other[key]) for key, item in one.items())
    if type(one) in (list, tuple):
        return len(one) == len(other) and all(map(_is_same, one, other))
    return (one == other) is True


def annotation_of(function: Callable[..., Any], name: str) -> Any:
    """The annotation of a parameter, or of `return`. Any if there is none, or if it cannot be resolved."""
    function = unwrap(function)
    written = getattr(function, "__annotations__", {}).get(name, Parameter.empty)
    if written is Parameter.empty:
        return Any
    try:
        # Only this one is read, because another may be imported only for type checkers.
        one = SimpleNamespace(__annotations__={name: written})
        return get_type_hints(one, getattr(function, "__globals__", {}), include_extras=True)[name]
    except Exception:  # noqa: BLE001 - an annotation is any expression
        return Any


class Form:
    """The stored form of the values of one parameter of a function, or of its `return`."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function, self._name = function, name

    @cached_property
    def annotation(self) -> Any:
        """It is read at the first use, because it may name a class that is defined after the function."""
        return annotation_of(self._function, self._name)

    @cached_property
    def _validator(self) -> "TypeAdapter[Any] | None":
        with suppress(Exception):  # Pydantic has no schema for it
            return None if self.annotation in (Any, object) else _new_adapter(self.annotation)
        return None

    @cached_property
    def is_annotated(self) -> bool:
        """Whether an annotation says what the value is."""
        written = getattr(unwrap(self._function), "__annotations__", {}).get(self._name, Any)
        return written not in (Any, object, "Any", "object", "typing.Any")

    def stored(self, value: Any, *, exact: bool = True) -> tuple[Any, Shape]:
        """The JSON form of a value, and its shape, or None if `rebuilt` needs none. Raises NoBodyError."""
        if type(value) is self.annotation and type(value) in _PLAIN:
            return value, None
        try:
            form, shape = _packed(value)
        except RecursionError:
            raise NoBodyError(value, "it is nested too deep") from None
        if not _has(shape, _BYTES) and _is_same(self.rebuilt(form, None), value):
            return form, None
        if exact and _has(shape, _TYPED) and not _is_same(self.rebuilt(form, shape), value):
            with suppress(NoBodyError, RecursionError):  # a model's own serializer may be its only way to JSON
                whole = _packed(value, exact=True)
                return form, shape if whole == (form, shape) else [shape, *whole]
        return form, shape or _JSON

    def is_exact(self, value: Any, form: Any, shape: Shape) -> bool:
        """Whether `rebuilt` gives the value again."""
        if lacks_parts(shape):
            return False
        return not _has(shape, _TYPED) or _is_same(self.rebuilt(form, shape), value)

    def rebuilt(self, form: Any, shape: Shape) -> Any:
        """The value of a JSON form. Parts that the annotation does not accept stay JSON."""
        if shape is None and type(form) is self.annotation and type(form) in _PLAIN:
            return form
        value = _unpacked(form, shape)
        if self._validator is None or isinstance(shape, list) or (shape is not None and not _has(shape, _TYPED)):
            return value
        tries = [partial(self._validator.validate_python, value)]
        if not _has(shape, _BYTES):
            tries.append(partial(self._validator.validate_json, json.dumps(form)))  # for a strict model
        for validate in tries:
            for more in _BY_NAME_OR_NOT:
                with suppress(Exception):
                    return validate(**more)
        return value


def json_form(form: Any, shape: Shape) -> Any:
    """A stored value as JSON values, but with its bytes."""
    return _unpacked(form, shape, only_bytes=True)


# ---- errors ---------------------------------------------------------------------------------------------------------


def described(
    error: BaseException, declared: tuple[type[BaseException], ...], hidden: tuple[str, ...] = ()
) -> dict[str, Any]:
    """Convert an exception to JSON, without the `hidden` texts. `declared_error` converts it back."""
    kind = next((kind for kind in declared if isinstance(error, kind)), type(error))
    said: dict[str, Any] = {
        "error": kind.__name__,
        "class": type(error).__qualname__,
        "message": _encodable(str(error)),
    }
    said["args"], said["shape"] = _storable(list(error.args)) or ([said["message"]], None)
    attributes = vars(error) | {name: getattr(error, name) for name in _OF_OS_ERROR if isinstance(error, OSError)}
    stored = {name: _storable(value) for name, value in attributes.items() if not name.startswith("__")}
    said["fields"] = {name: one for name, one in stored.items() if one is not None and not _has(one[1], _TYPED)}
    return said | {part: _masked(said[part], hidden) for part in ("message", "args", "fields")}


def _masked(form: Any, hidden: tuple[str, ...]) -> Any:
    if isinstance(form, dict):
        return {name: _masked(item, hidden) for name, item in form.items()}
    if isinstance(form, list | tuple):
        return [_masked(item, hidden) for item in form]
    for text in hidden:
        if text in str(form):
            form = str(form).replace(text, "***")
    return form


_OF_OS_ERROR = ("errno", "strerror", "filename")


def _storable(value: Any) -> tuple[Any, Shape] | None:
    with suppress(NoBodyError, RecursionError):
        packed = _packed(value)
        as_bytes(list(packed))
        return packed
    return None


def _encodable(text: str) -> str:
    return text.encode(errors="replace").decode()


def declared_error(said: dict[str, Any], declared: tuple[type[BaseException], ...]) -> BaseException | None:
    """The exception that a function has raised in an earlier process, if its class is a declared one or below one."""
    base = next((kind for kind in declared if kind.__name__ == said.get("error")), None)
    if base is None:
        return None
    kind = next((kind for kind in _subclasses(base) if kind.__qualname__ == said.get("class")), base)
    args = _unpacked(said["args"], said.get("shape"))
    try:
        error = kind.__new__(kind, *args)
    except TypeError:
        error = base.__new__(base, *args)
    error.args = tuple(args)
    for name, (form, shape) in said.get("fields", {}).items():
        if form is not None or name not in _OF_OS_ERROR:
            with suppress(AttributeError):
                setattr(error, name, _unpacked(form, shape))
    return error


def _subclasses(kind: type[BaseException]) -> Iterator[type[BaseException]]:
    yield kind
    for below in kind.__subclasses__():
        yield from _subclasses(below)
