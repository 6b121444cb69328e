"""Compute *type tags*, which detect that a changed annotation would reinterpret a logged JSON value.

The JSON `2` may be an int or an enum member, and `"1.50"` a str or a Decimal. So each value is logged with a tag, such
as "1a2b3c4d Order Status": a digest followed by class names.

- The digest covers the type of each non-JSON part, enum member names, and the positions of NamedTuple fields. Adding a
  field whose value is None does not change it.
- Classes can be renamed, so a class name must match only if the current annotation still has a class of that name.
"""

import zlib
from collections.abc import Collection, Iterator, Mapping, Set
from enum import Enum
from typing import Any

from epochfence.agents.values.classes import JSON_SCALARS, get_field_values, get_tuple_fields


def compute_type_tag(value: Any) -> str:
    """Return the value's type tag, or "" for plain JSON."""
    classes: set[str] = set()
    lines = sorted(_describe_types(value, path="", classes=classes))
    if not lines:
        return ""
    digest = zlib.crc32("\n".join(lines).encode(errors="replace"))
    return " ".join([f"{digest:08x}", *sorted(classes)])


def matches_type_tag(value: Any, stored_tag: str, annotated_classes: Collection[str]) -> bool:
    """Check a restored value against its logged tag. `annotated_classes` are the class names in its annotation."""
    digest, *classes = compute_type_tag(value).split(" ")
    stored_digest, *stored_classes = stored_tag.split(" ")
    replaced_classes = [name for name in stored_classes if name not in classes and name in annotated_classes]
    return digest == stored_digest and not replaced_classes


def has_enum(value: Any) -> bool:
    if isinstance(value, Enum):
        return True
    return any(has_enum(child) for _, child in _iter_children(get_field_values(value) or value))


def _describe_types(value: Any, path: str, classes: set[str]) -> Iterator[str]:
    """Yield a line for each non-JSON part, and add the names of enums, models and dataclasses to `classes`."""
    if type(value) in JSON_SCALARS:
        return
    fields = get_field_values(value)
    if isinstance(value, Enum):
        classes.add(type(value).__name__)
        yield f"{path} member {value.name}"
    elif fields is not None:
        classes.add(type(value).__name__)
        yield f"{path} object"
    elif type(value) not in (list, dict):
        yield f"{path} {'tuple' if isinstance(value, tuple) else type(value).__name__}"
    if isinstance(value, Mapping):
        for key in value:
            yield from _describe_key_type(key, path, classes)
    for index, name in enumerate(get_tuple_fields(value)):
        if value[index] is not None:
            yield f"{path}/{index} field {name}"
    for segment, child in _iter_children(value if fields is None else fields):
        yield from _describe_types(child, f"{path}/{segment}", classes)


def _describe_key_type(key: Any, path: str, classes: set[str]) -> Iterator[str]:
    """Describe a dict key. JSON keys are strings, so even a number's type must be recorded."""
    if type(key) in JSON_SCALARS and type(key) is not str:
        yield f"{path} key {type(key).__name__}"
    yield from _describe_types(key, f"{path} key", classes)


def _iter_children(value: Any) -> Iterator[tuple[object, Any]]:
    """Yield (path segment, item) for each item of a container."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield key if type(key) in JSON_SCALARS else "", item
    elif isinstance(value, Set):
        yield from (("", item) for item in value)
    elif isinstance(value, list | tuple):
        yield from enumerate(value)
