"""Serialize Python values to JSON for the log, and restore them with their original types.

An undo may run in another process, and must get the values that the tool had. `ValueCodec.serialize` stores a value's
JSON *form*. If the function's annotation cannot restore the value from that, it adds a *shape* with the missing types:

    value  {"price": Decimal("1.50")}
    form   {"price": "1.50"}
    shape  {"dict": {"price": "Decimal"}}

`pack_value` and `unpack_value` convert between these, and ignore annotations. `ValueCodec` adds Pydantic's validation.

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

from epochfence.agents.values.classes import find_class, get_class_fields, iter_classes, register_class
from epochfence.agents.values.classes import get_field_values as get_field_values
from epochfence.agents.values.classes import is_secret as is_secret
from epochfence.agents.values.differences import Difference, iter_differences
from epochfence.agents.values.type_tags import compute_type_tag, matches_type_tag
from epochfence.clients.bodies import NoBodyError, as_bytes
from epochfence.errors import UsageError
from epochfence.system.annotations import get_raw_annotations

if TYPE_CHECKING:
    from pydantic import TypeAdapter

Shape = Any
"""The type information that a JSON form lacks. One of:

- None: nothing to add. From `pack_value`, the value is plain JSON. In a `StoredValue`, the annotation restores it.
- A string: a scalar type's name, "json" (use as is), "typed" (e.g. a model) or "lost" (not logged).
- `{container type: {key or index: shape}}`.
- A list, `[shape, exact form, exact shape]`. The *exact* pair records each class and its raw fields, so that objects
  can be rebuilt without validation. Its shape for an `Order` is `{"class <name of Order>": {"price": "Decimal"}}`.
"""

_PLAIN_SHAPE, _EXACT_FORM, _EXACT_SHAPE = range(3)

BYTES = "bytes"
_JSON = "json"
_NEEDS_ANNOTATION = "typed"
_INT_KEYS = "int keys"
_VALIDATION_OPTIONS: tuple[dict[str, Any], ...] = ({"by_name": True}, {})
"""The JSON uses field names, not aliases. The empty fallback is for Pydantic before 2.11, which lacks `by_name`."""
_CLASS_PREFIX = "class "
_OMITTED = "lost"
_EMPTY_TAG = ""
_NO_CLASSES: Mapping[str, Any] = {}
_INVALID: Any = object()
_NO_FALLBACK: Any = object()
_PRIMITIVES = (str, int, bool, type(None))
_SCALARS = {cls.__name__: cls for cls in (Decimal, datetime, date, time, timedelta, UUID)}
_COLLECTIONS: dict[str, Any] = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}


class ValueChangedError(UsageError):
    """The current code cannot restore a logged value faithfully. The message gives the reason, but never the value."""


class StoredValue(NamedTuple):
    """A serialized value. `kind` is its type tag, or None if that is unknown.

    Its repr is hashed into logged signature digests, so do not rename the class or its fields.
    """

    form: Any
    shape: Shape
    kind: str | None = None


def iter_secrets(value: Any, ancestor_ids: tuple[int, ...] = (), *, in_sets: bool = False) -> Iterator[Any]:
    """Yield the plaintext of every Pydantic secret nested in a value. `ancestor_ids` guards against cycles.

    Masking needs `in_sets`. Digests must not use it: that would change the ids of calls that are already logged.
    """
    if id(value) in ancestor_ids:
        return
    if is_secret(value):
        yield value.get_secret_value()
    elif (fields := value if isinstance(value, dict) else get_field_values(value)) is not None:
        for name in sorted(fields, key=str):
            yield from iter_secrets(fields[name], (*ancestor_ids, id(value)), in_sets=in_sets)
    elif isinstance(value, list | tuple) or (in_sets and isinstance(value, set | frozenset)):
        for item in value:
            yield from iter_secrets(item, (*ancestor_ids, id(value)), in_sets=in_sets)


def pack_value(value: Any, *, exact: bool = False) -> tuple[Any, Shape]:
    """Return (form, shape), regardless of any annotation. Raises NoBodyError if the value is not serializable."""
    cls = type(value)
    if cls in _PRIMITIVES or (cls is float and math.isfinite(value)):
        return value, None
    if isinstance(value, bytes | bytearray):
        return base64.b64encode(value).decode(), BYTES
    if _SCALARS.get(cls.__name__) is cls:
        return _get_adapter(cls).dump_python(value, mode="json"), cls.__name__
    if cls is dict and (key_types := {type(key) for key in value}) in ({str}, {int}, set()):
        form, shapes = _pack_fields({str(key): item for key, item in value.items()}, exact=exact)
        if key_types == {int}:
            return form, {_INT_KEYS: shapes}
        return form, ({"dict": shapes} if shapes else None)
    if _COLLECTIONS.get(cls.__name__) is cls:
        items = sorted(value, key=lambda item: as_bytes([pack_value(item)[0]])) if cls in (set, frozenset) else value
        form, shapes = _pack_fields({str(index): item for index, item in enumerate(items)}, exact=exact)
        is_plain_json = cls is list and not shapes
        return list(form.values()), (None if is_plain_json else {cls.__name__: shapes})
    if exact and (packed_instance := _pack_instance(value)) is not None:
        return packed_instance
    try:
        return json.loads(as_bytes([value]))[0], _NEEDS_ANNOTATION
    except NoBodyError:
        if (fields := get_field_values(value)) is None:
            raise NoBodyError(value) from None
        form, shapes = _pack_fields(fields)  # it may hold bytes
        return form, {_NEEDS_ANNOTATION: shapes}


def _pack_instance(value: Any) -> tuple[Any, Shape] | None:
    """Return the exact form and shape of a model, dataclass or enum, omitting secrets and excluded fields."""
    if is_secret(value):
        return None, _OMITTED
    cls = type(value)
    fields: dict[str, Any] | None
    fields = {"value": value.value} if isinstance(value, Enum) else get_field_values(value)
    if fields is None:
        return None
    excluded = {name for name, field in getattr(cls, "model_fields", {}).items() if field.exclude}
    form, shapes = _pack_fields({name: None if name in excluded else fields[name] for name in fields}, exact=True)
    return form, {_CLASS_PREFIX + register_class(cls): shapes | dict.fromkeys(excluded, _OMITTED)}


class _NotStored:
    """Placeholder for a secret or excluded field. It raises on use, since acting on a dummy value could do harm.

    The class name is hashed into logged type tags, so do not rename it.
    """

    def _fail(self, *_: object) -> Any:
        raise UsageError("this value is a secret or an excluded field, so the log does not have it")

    get_secret_value = __str__ = __bool__ = _fail


def _construct_instance(name: str, fields: dict[str, Any], namespace: Mapping[str, Any]) -> Any:
    """Build an instance without validation. Raises ValueChangedError if the class is missing or has changed."""
    cls: Any = find_class(name, namespace)
    if cls is not None and issubclass(cls, Enum):
        with suppress(ValueError, KeyError):
            return cls(fields["value"])
        raise ValueChangedError(f"today's {cls.__name__} lacks that member")
    is_model = hasattr(cls, "model_construct")
    if not is_model and not is_dataclass(cls):
        raise ValueChangedError(f"it is a {name!r:.200}, and this process has not imported that class")
    declared = get_class_fields(cls)
    extra = {field: fields.pop(field) for field in fields.keys() - declared.keys()}
    if extra and not (is_model and cls.model_config.get("extra") == "allow"):
        raise ValueChangedError(f"today's code {Difference.REMOVED.value}")
    added = declared.keys() - fields.keys()
    if any(declared[field].default is not None for field in added):
        raise ValueChangedError(f"today's code {Difference.ADDED.value}")
    instance = cls.model_construct() if is_model else object.__new__(cls)
    for field in declared:
        object.__setattr__(instance, field, fields.get(field))
    if is_model:
        _finish_model(instance, fields, extra)
    return instance


def _finish_model(model: Any, fields: dict[str, Any], extra: dict[str, Any]) -> None:
    object.__setattr__(model, "__pydantic_fields_set__", {*fields, *extra})
    if extra:
        model.__pydantic_extra__.update(sorted(extra.items()))


def get_classes_by_path(shape: Shape, path: str = "") -> dict[str, str]:
    """Return the class names in an exact shape, keyed by paths such as "/items/0"."""
    if _is_exact(shape):
        return get_classes_by_path(shape[_EXACT_SHAPE])
    if not isinstance(shape, dict):
        return {}
    ((container, shapes),) = shape.items()
    names = {path: container.removeprefix(_CLASS_PREFIX)} if container.startswith(_CLASS_PREFIX) else {}
    for key, child_shape in shapes.items():
        names |= get_classes_by_path(child_shape, f"{path}/{key}")
    return names


def _pack_fields(fields: dict[str, Any], *, exact: bool = False) -> tuple[dict[str, Any], dict[str, Shape]]:
    packed = {name: pack_value(item, exact=exact) for name, item in fields.items()}
    forms = {name: form for name, (form, _) in packed.items()}
    return forms, {name: shape for name, (_, shape) in packed.items() if shape}


def unpack_value(form: Any, shape: Shape, namespace: Mapping[str, Any] = _NO_CLASSES) -> Any:
    """Restore a value from its shape alone. Models stay dicts unless the shape is exact."""
    if _is_exact(shape):
        return unpack_value(shape[_EXACT_FORM], shape[_EXACT_SHAPE], namespace)
    if shape == _OMITTED:
        return _NotStored()
    if shape == BYTES:
        return base64.b64decode(form)
    if not isinstance(shape, dict):
        return _get_adapter(_SCALARS[shape]).validate_python(form) if shape in _SCALARS else form
    ((container, shapes),) = shape.items()
    if container in _COLLECTIONS:
        items = [unpack_value(item, shapes.get(str(index)), namespace) for index, item in enumerate(form)]
        with suppress(TypeError):  # a set of models, which are dicts here
            return _COLLECTIONS[container](items)
        return items
    fields = {name: unpack_value(item, shapes.get(name), namespace) for name, item in form.items()}
    if container == _INT_KEYS:
        return {int(name): item for name, item in fields.items()}
    if container.startswith(_CLASS_PREFIX):
        return _construct_instance(container.removeprefix(_CLASS_PREFIX), fields, namespace)
    return fields


def needs_annotation(shape: Shape) -> bool:
    return _has_marker(shape, _NEEDS_ANNOTATION)


def _is_exact(shape: Shape) -> bool:
    return isinstance(shape, list)


def has_omitted_fields(shape: Shape) -> bool:
    return _has_marker(shape, _OMITTED)


def _has_marker(shape: Shape, marker: str) -> bool:
    if _is_exact(shape):
        return _has_marker(shape[_EXACT_SHAPE], marker)
    if isinstance(shape, dict):
        children = (child for fields in shape.values() for child in fields.values())
        return marker in shape or any(_has_marker(child, marker) for child in children)
    return bool(shape == marker)


def _new_adapter(cls: Any) -> "TypeAdapter[Any]":
    from pydantic import TypeAdapter  # slow to import

    return TypeAdapter(cls)


_get_adapter: "Callable[[Any], TypeAdapter[Any]]" = cache(_new_adapter)


def _is_strictly_equal(left: Any, right: Any) -> bool:
    """Compare values and types recursively, so that 1 differs from 1.0."""
    if type(left) is not type(right):
        return False
    if type(left) is dict:
        return left.keys() == right.keys() and all(_is_strictly_equal(item, right[key]) for key, item in left.items())
    if type(left) in (list, tuple):
        return len(left) == len(right) and all(map(_is_strictly_equal, left, right))
    return (left == right) is True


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


class ValueCodec:
    """Serializes and restores the values of one function parameter, or of "return"."""

    def __init__(self, function: Callable[..., Any], name: str) -> None:
        self._function = function
        self._name = name

    @cached_property
    def annotation(self) -> Any:
        """Resolved lazily, because it may name a class that is defined after the function."""
        return resolve_annotation(self._function, self._name)

    @cached_property
    def _validator(self) -> "TypeAdapter[Any] | None":
        with suppress(Exception):  # Pydantic has no schema for it
            return None if self.annotation in (Any, object) else _new_adapter(self.annotation)
        return None

    @cached_property
    def is_annotated(self) -> bool:
        declared = get_raw_annotations(unwrap(self._function)).get(self._name, Any)
        return declared not in (Any, object, "Any", "object", "typing.Any")

    @cached_property
    def _annotated_classes(self) -> dict[str, type]:
        return {cls.__name__: cls for cls in iter_classes(self.annotation)}

    @property
    def class_namespace(self) -> Mapping[str, Any]:
        """Where to look up a class that has moved: in the annotation, then in the function's module."""
        return ChainMap(self._annotated_classes, getattr(unwrap(self._function), "__globals__", {}))

    def serialize(self, value: Any, *, exact: bool = True) -> StoredValue:
        """Try four encodings, and use the first that restores the value. Raises NoBodyError.

        With `exact=False`, settle for the second.
        """
        if type(value) is self.annotation and type(value) in _PRIMITIVES:
            return StoredValue(value, shape=None, kind=_EMPTY_TAG)
        try:
            form, shape = pack_value(value)
        except RecursionError:
            raise NoBodyError(value, "it is nested too deep") from None
        # 1. The annotation alone. This cannot work for bytes, whose base64 it would not decode.
        if not _has_marker(shape, BYTES):
            validated = self._validate(form, fallback_json=form)
            if _is_strictly_equal(validated, value):
                is_plain_json = shape is None
                return StoredValue(form, shape=None, kind=_EMPTY_TAG if is_plain_json else compute_type_tag(validated))
        # 2. The shape alone, as for a Decimal in a plain `dict`.
        if not exact or not needs_annotation(shape):
            return StoredValue(form, shape or _JSON, _EMPTY_TAG)
        # 3. The shape and then the annotation, as for a model that holds bytes.
        rebuilt = self.deserialize(form, shape)
        if not _is_strictly_equal(rebuilt, value):
            # 4. The exact pair, because validation changes the value: it is a subclass, or a validator multiplies it.
            with suppress(NoBodyError, RecursionError):  # a model's own serializer may be its only way to JSON
                exact_pair = pack_value(value, exact=True)
                if exact_pair != (form, shape):
                    return StoredValue(form, [shape, *exact_pair], _compute_exact_tag(*exact_pair))
        return StoredValue(form, shape, compute_type_tag(rebuilt))

    def is_lossless(self, value: Any, form: Any, shape: Shape) -> bool:
        if has_omitted_fields(shape):
            return False
        return not needs_annotation(shape) or _is_strictly_equal(self.deserialize(form, shape), value)

    def deserialize(self, form: Any, shape: Shape) -> Any:
        """Restore a value on a best-effort basis. Parts that fail validation stay JSON."""
        if _is_exact(shape):
            return unpack_value(form, shape, self.class_namespace)
        value = unpack_value(form, shape)
        if shape is not None and not needs_annotation(shape):
            return value
        validated = self._validate(value, _NO_FALLBACK if _has_marker(shape, BYTES) else form)
        return value if validated is _INVALID else validated

    def deserialize_checked(self, stored: StoredValue) -> Any:
        """Restore a value, or raise ValueChangedError if the current annotation would alter it."""
        form, shape, type_tag = stored
        if shape is None and form is None:
            return None
        if shape is None:  # encoding 1 of `serialize`
            value = self._validate(form, fallback_json=form)
            _require_same_json(value, form)
        elif not _is_exact(shape) and needs_annotation(shape) and _has_marker(shape, BYTES):  # encoding 3 with bytes
            value = self._validate(unpack_value(form, shape), _NO_FALLBACK)
            _require_same_json(value, form)
        else:
            value = self.deserialize(form, shape)
        self._require_same_types(value, shape, type_tag)
        return value

    def _require_same_types(self, value: Any, shape: Shape, type_tag: str | None) -> None:
        # An empty tag normally stands for plain JSON. Next to a shape, it means that there is no tag to check.
        if type_tag is None or (type_tag == _EMPTY_TAG and shape is not None):
            return
        if not matches_type_tag(value, type_tag or _EMPTY_TAG, self._annotated_classes):
            raise ValueChangedError("today's code gives it another type, or another member of an enum")

    def normalize(self, form: Any) -> Any:
        """Round-trip JSON through the current annotation, if that accepts it."""
        value = self._validate(form, fallback_json=form)
        if value is _INVALID:
            return form
        try:
            return pack_value(value)[0]
        except NoBodyError:
            return form

    def _validate(self, value: Any, fallback_json: Any) -> Any:
        """Convert `value` to the annotated type, or return _INVALID.

        A strict model rejects a Python string for a date, but accepts it in JSON. So `fallback_json` is tried next.
        """
        if (type(value) is self.annotation and type(value) in _PRIMITIVES) or self._validator is None:
            return value
        attempts = [partial(self._validator.validate_python, value)]
        if fallback_json is not _NO_FALLBACK:
            attempts.append(partial(self._validator.validate_json, json.dumps(fallback_json)))
        for validate in attempts:
            for options in _VALIDATION_OPTIONS:
                with suppress(Exception):
                    return validate(**options)
        return _INVALID


def _require_same_json(validated: Any, logged_form: Any) -> None:
    """Raise ValueChangedError unless validation succeeded, and its result serializes back to the logged JSON."""
    if validated is _INVALID:
        raise ValueChangedError("today's annotation does not accept it")
    try:
        current_form, _ = pack_value(validated)
    except NoBodyError:
        raise ValueChangedError(f"today's code {Difference.TYPE_CHANGED.value}") from None
    harmful = set(iter_differences(logged_form, current_form, validated)) - {Difference.ADDED_NONE}
    for difference in Difference:
        if difference in harmful:
            raise ValueChangedError(f"today's code {difference.value}")


def _compute_exact_tag(form: Any, shape: Shape) -> str:
    try:
        return compute_type_tag(unpack_value(form, shape))
    except ValueChangedError:
        return _EMPTY_TAG


def decode_bytes(form: Any, shape: Shape) -> Any:
    """Return the JSON form with its base64 strings decoded to bytes, and nothing else restored."""
    if _is_exact(shape):
        return decode_bytes(form, shape[_PLAIN_SHAPE])
    if shape == BYTES:
        return base64.b64decode(form)
    if not isinstance(shape, dict):
        return form
    ((container, shapes),) = shape.items()
    if container in _COLLECTIONS:
        return [decode_bytes(item, shapes.get(str(index))) for index, item in enumerate(form)]
    return {name: decode_bytes(item, shapes.get(name)) for name, item in form.items()}
