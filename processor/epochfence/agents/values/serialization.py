"""Convert Python values to JSON for the log, and restore them with their original types.

`pack_value` returns the JSON and a *shape*, which records the types that JSON loses: `{"price": Decimal("1.50")}` gives
`{"price": "1.50"}` and `{"dict": {"price": "Decimal"}}`. `unpack_value` reverses it. `shapes` defines the format.
"""

import base64
import json
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache
from typing import TYPE_CHECKING, Any
from uuid import UUID

from epochfence.agents.values.classes import find_class, get_class_fields, get_field_values, is_secret, register_class
from epochfence.agents.values.differences import Difference
from epochfence.agents.values.shapes import (
    BYTES,
    CLASS_PREFIX,
    COLLECTION_TYPES,
    INT_KEYS,
    OMITTED,
    UNNAMED_CLASS,
    Shape,
    get_snapshot,
)
from epochfence.clients.bodies import NoBodyError, as_bytes, to_ordered_bytes
from epochfence.compat.import_paths import make_split_off_getattr
from epochfence.errors import UsageError

if TYPE_CHECKING:
    from pydantic import TypeAdapter

JSON_PRIMITIVES = (str, int, bool, type(None))  # without float, which may be NaN or infinite
_SCALARS = {cls.__name__: cls for cls in (Decimal, datetime, date, time, timedelta, UUID)}
_NO_CLASSES: Mapping[str, Any] = {}


class ValueChangedError(UsageError):
    """The current code cannot restore a logged value faithfully. The message gives the reason, but never the value."""


class _NotStored:
    """Placeholder for a secret or excluded field. It raises on use, since acting on a dummy value could do harm.

    The class name is hashed into logged type tags, so do not rename it.
    """

    def _fail(self, *_: object) -> Any:
        raise UsageError("this value is a secret or an excluded field, so the log does not have it")

    get_secret_value = __str__ = __bool__ = _fail


def pack_value(value: Any, *, with_classes: bool = False, keep_order: bool = False) -> tuple[Any, Shape]:
    """Return (JSON, shape). Raises NoBodyError if the value is not serializable.

    Pydantic models, dataclasses and enums can be rebuilt only if `with_classes` records their class names in the shape.
    Otherwise they are marked as UNNAMED_CLASS, and are unpacked as JSON. Their keys are sorted unless `keep_order`.
    """
    cls = type(value)
    if cls in JSON_PRIMITIVES or (cls is float and math.isfinite(value)):
        return value, None
    if isinstance(value, bytes | bytearray):
        return base64.b64encode(value).decode(), BYTES
    if _SCALARS.get(cls.__name__) is cls:
        return _get_adapter(cls).dump_python(value, mode="json"), cls.__name__
    if cls is dict and (key_types := {type(key) for key in value}) in ({str}, {int}, set()):
        as_json, shapes = _pack_fields(
            {str(key): item for key, item in value.items()}, with_classes=with_classes, keep_order=keep_order
        )
        if key_types == {int}:
            return as_json, {INT_KEYS: shapes}
        return as_json, ({"dict": shapes} if shapes else None)
    if COLLECTION_TYPES.get(cls.__name__) is cls:
        items = sorted(value, key=_encode_for_sorting) if cls in (set, frozenset) else value
        by_index = {str(index): item for index, item in enumerate(items)}
        as_json, shapes = _pack_fields(by_index, with_classes=with_classes, keep_order=keep_order)
        is_plain_json = cls is list and not shapes
        return list(as_json.values()), (None if is_plain_json else {cls.__name__: shapes})
    if with_classes and (packed_instance := _pack_instance(value, keep_order=keep_order)) is not None:
        return packed_instance
    try:
        # Both encode a list as JSON, including the objects in it.
        encode = to_ordered_bytes if keep_order else as_bytes
        return json.loads(encode([value]))[0], UNNAMED_CLASS
    except NoBodyError:
        if (fields := get_field_values(value)) is None:
            raise NoBodyError(value) from None
        as_json, shapes = _pack_fields(fields, keep_order=keep_order)  # retry field by field, which also handles bytes
        return as_json, {UNNAMED_CLASS: shapes}


def _encode_for_sorting(item: Any) -> bytes:
    """Order a set's items by their JSON, so that every process logs the same list."""
    as_json, _ = pack_value(item)
    return as_bytes([as_json])


def _pack_fields(
    fields: dict[str, Any], *, with_classes: bool = False, keep_order: bool = False
) -> tuple[dict[str, Any], dict[str, Shape]]:
    packed = {name: pack_value(item, with_classes=with_classes, keep_order=keep_order) for name, item in fields.items()}
    json_fields = {name: as_json for name, (as_json, _) in packed.items()}
    return json_fields, {name: shape for name, (_, shape) in packed.items() if shape}


def _pack_instance(value: Any, *, keep_order: bool) -> tuple[Any, Shape] | None:
    """Pack a model, dataclass or enum with its class name, omitting secrets. Return None for any other type."""
    if is_secret(value):
        return None, OMITTED
    cls = type(value)
    fields = {"value": value.value} if isinstance(value, Enum) else get_field_values(value)
    if fields is None:
        return None
    excluded = {name for name, field in getattr(cls, "model_fields", {}).items() if field.exclude}
    redacted = {name: None if name in excluded else fields[name] for name in fields}
    as_json, shapes = _pack_fields(redacted, with_classes=True, keep_order=keep_order)
    return as_json, {CLASS_PREFIX + register_class(cls): shapes | dict.fromkeys(excluded, OMITTED)}


def unpack_value(as_json: Any, shape: Shape, namespace: Mapping[str, Any] = _NO_CLASSES) -> Any:
    """Restore a packed value. `namespace` is searched for classes that have moved since it was logged."""
    if snapshot := get_snapshot(shape):  # the shape embeds a second copy, packed `with_classes`
        return unpack_value(snapshot.as_json, snapshot.shape, namespace)
    if shape == OMITTED:
        return _NotStored()
    if shape == BYTES:
        return base64.b64decode(as_json)
    if not isinstance(shape, dict):
        return _get_adapter(_SCALARS[shape]).validate_python(as_json) if shape in _SCALARS else as_json
    ((container, shapes),) = shape.items()
    if container in COLLECTION_TYPES:
        items = [unpack_value(item, shapes.get(str(index)), namespace) for index, item in enumerate(as_json)]
        with suppress(TypeError):  # unhashable items: models that were unpacked as dicts
            return COLLECTION_TYPES[container](items)
        return items
    fields = {name: unpack_value(item, shapes.get(name), namespace) for name, item in as_json.items()}
    if container == INT_KEYS:
        return {int(name): item for name, item in fields.items()}
    if container.startswith(CLASS_PREFIX):
        return _construct_instance(container.removeprefix(CLASS_PREFIX), fields, namespace)
    return fields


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
    extra = {field: fields.pop(field) for field in list(fields) if field not in declared}
    if extra and not (is_model and cls.model_config.get("extra") == "allow"):
        raise ValueChangedError(f"today's code {Difference.REMOVED.value}")
    added = declared.keys() - fields.keys()
    # A field added since then is harmless only if it defaults to None.
    if any(declared[field].default is not None for field in added):
        raise ValueChangedError(f"today's code {Difference.ADDED.value}")
    if getattr(cls, "__pydantic_root_model__", False):
        return cls.model_construct(fields.get("root"))
    instance = cls.model_construct() if is_model else object.__new__(cls)
    for field in declared:
        object.__setattr__(instance, field, fields.get(field))
    if is_model:
        object.__setattr__(instance, "__pydantic_fields_set__", {*fields, *extra})
        if extra:
            instance.__pydantic_extra__.update(extra)
    return instance


def create_adapter(cls: Any) -> "TypeAdapter[Any]":
    from pydantic import TypeAdapter  # slow to import

    return TypeAdapter(cls)


_get_adapter: "Callable[[Any], TypeAdapter[Any]]" = cache(create_adapter)

if not TYPE_CHECKING:
    __getattr__ = make_split_off_getattr(__name__)
