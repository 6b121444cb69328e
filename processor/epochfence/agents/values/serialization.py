"""Serialize Python values to JSON for the log, and restore them with their original types.

A value is stored as its JSON *form* and normally restored from the function's annotation. If that would give a
different value, a *shape* is stored too, which gives the types of the non-JSON parts:

    value  {"price": Decimal("1.50")}
    form   {"price": "1.50"}
    shape  {"dict": {"price": "Decimal"}}

A deploy may change the annotation in the meantime. So `ValueCodec.deserialize_checked` serializes the restored value
again, and requires the same JSON and the same type tag (a digest of its types, see `type_tags`).
"""

import base64
import json
import math
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, cached_property, partial
from inspect import Parameter, unwrap
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple, get_type_hints
from uuid import UUID

from epochfence.agents.values.classes import classes_in, fields_of, find_class, name_in_log
from epochfence.agents.values.classes import is_secret as is_secret
from epochfence.agents.values.classes import parts_of as parts_of
from epochfence.agents.values.differences import Difference, differences
from epochfence.agents.values.type_tags import is_of_kind, kind_of
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.errors import UsageError
from epochfence.system.annotations import written_annotations

if TYPE_CHECKING:
    from pydantic import TypeAdapter

Shape = Any
"""The type information that a JSON form lacks. One of:

- None: nothing beyond the annotation is needed.
- A string: a scalar type's name, "json" (use as is), "typed" (needs the annotation) or "lost" (not logged).
- `{container type: {key or index: shape}}`.
- `[shape, exact form, exact shape]`. The *exact* pair records each class and its raw fields. It is used if validation
  would change the value, as with a subclass or a validator that multiplies.
"""

BYTES = "bytes"
_JSON = "json"
_TYPED = "typed"
_INT_KEYS = "int keys"
_BY_NAME_OR_NOT: tuple[dict[str, Any], ...] = ({"by_name": True}, {})
"""The JSON uses field names, not aliases. The empty fallback is for Pydantic before 2.11, which lacks `by_name`."""
_CLASS = "class "
_LOST = "lost"
_NO_CLASSES: Mapping[str, Any] = {}
_NOT_ACCEPTED: Any = object()
_PLAIN = (str, int, bool, type(None))
_SCALARS = {kind.__name__: kind for kind in (Decimal, datetime, date, time, timedelta, UUID)}
_LISTS: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}


class ValueChangedError(UsageError):
    """The current code cannot restore a logged value faithfully. The message gives the reason, but never the value."""


class StoredValue(NamedTuple):
    """A serialized value. `kind` is its type tag: "" for plain JSON, None if unknown.

    Its repr is hashed into logged signature digests, so do not rename the class or its fields.
    """

    form: Any
    shape: Shape
    kind: str | None = None


def secrets_in(value: Any, around: tuple[int, ...] = ()) -> Iterator[Any]:
    """Yield the plaintext of every Pydantic secret nested in a value. `ancestor_ids` guards against cycles."""
    if id(value) in around:
        return
    if is_secret(value):
        yield value.get_secret_value()
    elif (parts := value if isinstance(value, dict) else parts_of(value)) is not None:
        for name in sorted(parts, key=str):
            yield from secrets_in(parts[name], (*around, id(value)))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from secrets_in(item, (*around, id(value)))


def packed(value: Any, *, exact: bool = False) -> tuple[Any, Shape]:
    """Return (form, shape). Raises NoBodyError if the value is not serializable."""
    kind = type(value)
    if kind in _PLAIN or (kind is float and math.isfinite(value)):
        return value, None
    if isinstance(value, bytes | bytearray):
        return base64.b64encode(value).decode(), BYTES
    if _SCALARS.get(kind.__name__) is kind:
        return _adapter(kind).dump_python(value, mode="json"), kind.__name__
    if kind is dict and (keys := {type(key) for key in value}) in ({str}, {int}, set()):
        form, shapes = _packed_parts({str(key): item for key, item in value.items()}, exact=exact)
        return form, {_INT_KEYS: shapes} if keys == {int} else {"dict": shapes} if shapes else None
    if _LISTS.get(kind.__name__) is kind:
        items = sorted(value, key=lambda item: as_bytes([packed(item)[0]])) if kind in (set, frozenset) else value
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
    """Return the exact form and shape of a model, dataclass or enum, omitting secrets and excluded fields."""
    if is_secret(value):
        return None, _LOST
    kind = type(value)
    parts: dict[str, Any] | None
    parts = {"value": value.value} if isinstance(value, Enum) else parts_of(value)
    if parts is None:
        return None
    excluded = {name for name, field in getattr(kind, "model_fields", {}).items() if field.exclude}
    form, shapes = _packed_parts({name: None if name in excluded else parts[name] for name in parts}, exact=True)
    return form, {_CLASS + name_in_log(kind): shapes | dict.fromkeys(excluded, _LOST)}


class _NotStored:
    """Placeholder for a secret or excluded field. It raises on use, since acting on a dummy value could do harm.

    The class name is hashed into logged type tags, so do not rename it.
    """

    def _fail(self, *_: object) -> Any:
        raise UsageError("this value is a secret or an excluded field, so the log does not have it")

    get_secret_value = __str__ = __bool__ = _fail


def _of_class(name: str, parts: dict[str, Any], near: Mapping[str, Any]) -> Any:
    """Build an instance without validation. Raises ValueChangedError if the class is missing or has changed."""
    kind: Any = find_class(name, near)
    if kind is not None and issubclass(kind, Enum):
        with suppress(ValueError, KeyError):
            return kind(parts["value"])
        raise ValueChangedError(f"today's {kind.__name__} lacks that member")
    is_model = hasattr(kind, "model_construct")
    if not is_model and not is_dataclass(kind):
        raise ValueChangedError(f"it is a {name!r:.200}, and this process has not imported that class")
    declared = fields_of(kind)
    extra = {field: parts.pop(field) for field in parts.keys() - declared.keys()}
    if extra and not (is_model and kind.model_config.get("extra") == "allow"):
        raise ValueChangedError(f"today's code {Difference.REMOVED.value}")
    added = declared.keys() - parts.keys()
    if any(declared[field].default is not None for field in added):
        raise ValueChangedError(f"today's code {Difference.ADDED.value}")
    made = kind.model_construct() if is_model else object.__new__(kind)
    for field in declared:
        object.__setattr__(made, field, parts.get(field))
    if is_model:
        _finish_model(made, parts, extra)
    return made


def _finish_model(model: Any, parts: dict[str, Any], extra: dict[str, Any]) -> None:
    object.__setattr__(model, "__pydantic_fields_set__", {*parts, *extra})
    if extra:
        model.__pydantic_extra__.update(sorted(extra.items()))


def classes_by_place(shape: Shape, place: str = "") -> dict[str, str]:
    """Return the class names in an exact shape, keyed by paths such as "/items/0"."""
    if isinstance(shape, list):
        return classes_by_place(shape[2])
    if not isinstance(shape, dict):
        return {}
    ((kind, shapes),) = shape.items()
    names = {place: kind.removeprefix(_CLASS)} if kind.startswith(_CLASS) else {}
    for part, inner in shapes.items():
        names |= classes_by_place(inner, f"{place}/{part}")
    return names


def _packed_parts(parts: dict[str, Any], *, exact: bool = False) -> tuple[dict[str, Any], dict[str, Shape]]:
    pairs = {name: packed(item, exact=exact) for name, item in parts.items()}
    return {name: one[0] for name, one in pairs.items()}, {name: one[1] for name, one in pairs.items() if one[1]}


def unpacked(form: Any, shape: Shape, near: Mapping[str, Any] = _NO_CLASSES) -> Any:
    """Restore a value from its shape alone. Models stay dicts unless the shape is exact."""
    if isinstance(shape, list):
        return unpacked(shape[1], shape[2], near)
    if shape == _LOST:
        return _NotStored()
    if shape == BYTES:
        return base64.b64decode(form)
    if not isinstance(shape, dict):
        if shape in _SCALARS:
            return _adapter(_SCALARS[shape]).validate_python(form)
        return form
    ((kind, shapes),) = shape.items()
    if kind in _LISTS:
        items = [unpacked(item, shapes.get(str(at)), near) for at, item in enumerate(form)]
        with suppress(TypeError):  # a set of models, which are dicts here
            return _LISTS[kind](items)
        return items
    parts = {name: unpacked(item, shapes.get(name), near) for name, item in form.items()}
    if kind == _INT_KEYS:
        return {int(name): part for name, part in parts.items()}
    if kind.startswith(_CLASS):
        return _of_class(kind.removeprefix(_CLASS), parts, near)
    return parts


def needs_annotation(shape: Shape) -> bool:
    """Return whether some part of the value, such as a model, can be restored only from an annotation."""
    return _has(shape, _TYPED)


def lacks_parts(shape: Shape) -> bool:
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
    """Compare values and types recursively, so that 1 differs from 1.0."""
    if type(one) is not type(other):
        return False
    if type(one) is dict:
        return one.keys() == other.keys() and all(_is_same(item, other[key]) for key, item in one.items())
    if type(one) in (list, tuple):
        return len(one) == len(other) and all(map(_is_same, one, other))
    return (one == other) is True


def annotation_of(function: Callable[..., Any], name: str) -> Any:
    """Return the annotation of a parameter or of "return", or Any if it is missing or unresolvable."""
    function = unwrap(function)
    written = written_annotations(function).get(name, Parameter.empty)
    if written is Parameter.empty:
        return Any
    try:
        # Resolve it in isolation: other annotations may use names imported only under TYPE_CHECKING.
        one = SimpleNamespace(__annotations__={name: written})
        return get_type_hints(one, getattr(function, "__globals__", {}), include_extras=True)[name]
    except Exception:  # noqa: BLE001 - an annotation is any expression
        return Any


class Form:
    """Serializes and restores the values of one function parameter, or of "return"."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = function
        self._name = name

    @cached_property
    def annotation(self) -> Any:
        """Resolved lazily, because it may name a class that is defined after the function."""
        return annotation_of(self._function, self._name)

    @cached_property
    def _validator(self) -> "TypeAdapter[Any] | None":
        with suppress(Exception):  # Pydantic has no schema for it
            if self.annotation in (Any, object):
                return None
            return _new_adapter(self.annotation)
        return None

    @cached_property
    def is_annotated(self) -> bool:
        written = written_annotations(unwrap(self._function)).get(self._name, Any)
        return written not in (Any, object, "Any", "object", "typing.Any")

    @cached_property
    def _annotated_classes(self) -> dict[str, type]:
        return {kind.__name__: kind for kind in classes_in(self.annotation)}

    @property
    def near(self) -> Mapping[str, Any]:
        """Where to look up a class that has moved: in the annotation, then in the function's module."""
        return ChainMap(self._annotated_classes, getattr(unwrap(self._function), "__globals__", {}))

    def stored(self, value: Any, *, exact: bool = True) -> StoredValue:
        """Serialize a value with the simplest shape that restores it. Raises NoBodyError."""
        if type(value) is self.annotation and type(value) in _PLAIN:
            return StoredValue(value, None, "")
        try:
            form, shape = packed(value)
        except RecursionError:
            raise NoBodyError(value, "it is nested too deep") from None
        if not _has(shape, BYTES):
            validated = self._validated(form, form)
            if _is_same(validated, value):
                return StoredValue(form, None, "" if shape is None else kind_of(validated))
        if not exact or not _has(shape, _TYPED):
            return StoredValue(form, shape or _JSON, "")
        rebuilt = self.rebuilt(form, shape)
        if not _is_same(rebuilt, value):
            with suppress(NoBodyError, RecursionError):  # a model's own serializer may be its only way to JSON
                whole = packed(value, exact=True)
                if whole != (form, shape):
                    return StoredValue(form, [shape, *whole], _kind_of_exact(*whole))
        return StoredValue(form, shape, kind_of(rebuilt))

    def is_exact(self, value: Any, form: Any, shape: Shape) -> bool:
        if lacks_parts(shape):
            return False
        return not _has(shape, _TYPED) or _is_same(self.rebuilt(form, shape), value)

    def rebuilt(self, form: Any, shape: Shape) -> Any:
        """Restore a value on a best-effort basis. Parts that fail validation stay JSON."""
        if isinstance(shape, list):
            return unpacked(form, shape, self.near)
        value = unpacked(form, shape)
        if shape is not None and not _has(shape, _TYPED):
            return value
        validated = self._validated(value, _NOT_ACCEPTED if _has(shape, BYTES) else form)
        if validated is _NOT_ACCEPTED:
            return value
        return validated

    def recovered(self, stored: StoredValue) -> Any:
        """Restore a value, or raise ValueChangedError if the current annotation would alter it."""
        form, shape, kind = stored
        if shape is None and form is None:
            return None
        value = self._with_the_stored_json(form, shape)
        is_kind_known = kind is not None and (kind != "" or shape is None)
        if is_kind_known and not is_of_kind(value, kind or "", self._annotated_classes):
            raise ValueChangedError("today's code gives it another type, or another member of an enum")
        return value

    def _with_the_stored_json(self, form: Any, shape: Shape) -> Any:
        """Restore a value, and raise ValueChangedError unless it serializes back to `form`."""
        if shape is None:
            value = self._validated(form, form)
        elif not isinstance(shape, list) and _has(shape, _TYPED) and _has(shape, BYTES):
            value = self._validated(unpacked(form, shape), _NOT_ACCEPTED)
        else:
            return self.rebuilt(form, shape)  # the shape says what the value is
        if value is _NOT_ACCEPTED:
            raise ValueChangedError("today's annotation does not accept it")
        try:
            form_today, _ = packed(value)
        except NoBodyError:
            raise ValueChangedError(f"today's code {Difference.OTHER_FORM.value}") from None
        found = set(differences(form, form_today, value)) - {Difference.ADDED_NONE}
        for difference in Difference:
            if difference in found:
                raise ValueChangedError(f"today's code {difference.value}")
        return value

    def converted(self, form: Any) -> Any:
        """Round-trip JSON through the current annotation. Invalid input is returned unchanged."""
        value = self._validated(form, form)
        if value is _NOT_ACCEPTED:
            return form
        try:
            return packed(value)[0]
        except NoBodyError:
            return form

    def _validated(self, value: Any, form: Any) -> Any:
        """Validate `value`, falling back to its JSON `form` unless that is _INVALID. Return _INVALID on failure."""
        if (type(value) is self.annotation and type(value) in _PLAIN) or self._validator is None:
            return value
        tries = [partial(self._validator.validate_python, value)]
        if form is not _NOT_ACCEPTED:
            tries.append(partial(self._validator.validate_json, json.dumps(form)))  # for a strict model
        for validate in tries:
            for more in _BY_NAME_OR_NOT:
                with suppress(Exception):
                    return validate(**more)
        return _NOT_ACCEPTED


def _kind_of_exact(form: Any, shape: Shape) -> str:
    """Return the type tag of the restored value, or "" if it cannot be restored."""
    try:
        return kind_of(unpacked(form, shape))
    except ValueChangedError:
        return ""


def json_form(form: Any, shape: Shape) -> Any:
    """Return the JSON form with its base64 strings decoded to bytes, and nothing else restored."""
    if isinstance(shape, list):
        return json_form(form, shape[0])
    if shape == BYTES:
        return base64.b64decode(form)
    if not isinstance(shape, dict):
        return form
    ((kind, shapes),) = shape.items()
    if kind in _LISTS:
        return [json_form(item, shapes.get(str(at))) for at, item in enumerate(form)]
    return {name: json_form(item, shapes.get(name)) for name, item in form.items()}
