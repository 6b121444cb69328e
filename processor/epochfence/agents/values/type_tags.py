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

from epochfence.agents.values.classes import names_in_tuple, parts_of

_JSON_LEAVES = (str, int, float, bool, type(None))


def kind_of(value: Any) -> str:
    """Return the value's type tag, or "" for plain JSON."""
    classes: set[str] = set()
    facts = sorted(_facts(value, "", classes))
    if not facts:
        return ""
    digest = zlib.crc32("\n".join(facts).encode(errors="replace"))
    return " ".join([f"{digest:08x}", *sorted(classes)])


def is_of_kind(value: Any, stored_kind: str, annotated_classes: Collection[str]) -> bool:
    """Check a restored value against its logged tag. `annotated_classes` are the class names in its annotation."""
    digest, *classes = kind_of(value).split(" ")
    stored_digest, *stored_classes = stored_kind.split(" ")
    passed_over = [name for name in stored_classes if name not in classes and name in annotated_classes]
    return digest == stored_digest and not passed_over


def has_enum(value: Any) -> bool:
    if isinstance(value, Enum):
        return True
    return any(has_enum(part) for _, part in _parts(parts_of(value) or value))


def _facts(value: Any, place: str, classes: set[str]) -> Iterator[str]:
    """Yield a line for each non-JSON part, and add the names of enums, models and dataclasses to `classes`."""
    if type(value) in _JSON_LEAVES:
        return
    fields = parts_of(value)
    if isinstance(value, Enum):
        classes.add(type(value).__name__)
        yield f"{place} member {value.name}"
    elif fields is not None:
        classes.add(type(value).__name__)
        yield f"{place} object"
    elif type(value) not in (list, dict):
        yield f"{place} {'tuple' if isinstance(value, tuple) else type(value).__name__}"
    if isinstance(value, Mapping):
        for key in value:
            yield from _facts_of_key(key, place, classes)
    for number, name in enumerate(names_in_tuple(value)):
        if value[number] is not None:
            yield f"{place}/{number} field {name}"
    for step, part in _parts(value if fields is None else fields):
        yield from _facts(part, f"{place}/{step}", classes)


def _facts_of_key(key: Any, place: str, classes: set[str]) -> Iterator[str]:
    """Describe a dict key. JSON keys are strings, so even a number's type must be recorded."""
    if type(key) in _JSON_LEAVES and type(key) is not str:
        yield f"{place} key {type(key).__name__}"
    yield from _facts(key, f"{place} key", classes)


def _parts(value: Any) -> Iterator[tuple[object, Any]]:
    """Yield (path segment, item) for each item of a container."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield key if type(key) in _JSON_LEAVES else "", item
    elif isinstance(value, Set):
        yield from (("", item) for item in value)
    elif isinstance(value, list | tuple):
        yield from enumerate(value)
