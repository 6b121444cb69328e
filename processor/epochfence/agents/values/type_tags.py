"""The kind of a value: the facts that its JSON does not have, and that another annotation could therefore change
unseen.

The JSON `2` may be the second member of an enum, and `"1.50"` a text or a Decimal. So the log has a value's kind beside
its JSON. A kind is a digest, and then the names of the value's classes, with spaces between them:

- The digest covers the type of each part that is not JSON itself, the name of each member of an enum, and the places of
  a NamedTuple's fields. A new field that is None does not change it.
- A class may get a new name. So its name only counts while today's annotation still has a class with that name.
"""

import zlib
from collections.abc import Collection, Iterator, Mapping, Set
from enum import Enum
from typing import Any

from epochfence.agents.values.classes import names_in_tuple, parts_of

_JSON_LEAVES = (str, int, float, bool, type(None))


def kind_of(value: Any) -> str:
    """The kind of a value. It is empty if the value is JSON itself."""
    classes: set[str] = set()
    facts = sorted(_facts(value, "", classes))
    if not facts:
        return ""
    digest = zlib.crc32("\n".join(facts).encode(errors="replace"))
    return " ".join([f"{digest:08x}", *sorted(classes)])


def is_of_kind(value: Any, stored_kind: str, annotated_classes: Collection[str]) -> bool:
    """Whether today's value has the stored kind. `annotated_classes`: the names of the classes in its annotation."""
    digest, *classes = kind_of(value).split(" ")
    stored_digest, *stored_classes = stored_kind.split(" ")
    passed_over = [name for name in stored_classes if name not in classes and name in annotated_classes]
    return digest == stored_digest and not passed_over


def has_enum(value: Any) -> bool:
    """Whether the value, or a part of it, is a member of an enum."""
    if isinstance(value, Enum):
        return True
    return any(has_enum(part) for _, part in _parts(parts_of(value) or value))


def _facts(value: Any, place: str, classes: set[str]) -> Iterator[str]:
    """A line for each part that is more than JSON. Adds the names of enums, models and dataclasses to `classes`."""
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
    """JSON has only texts as keys, so a number is more than JSON here."""
    if type(key) in _JSON_LEAVES and type(key) is not str:
        yield f"{place} key {type(key).__name__}"
    yield from _facts(key, f"{place} key", classes)


def _parts(value: Any) -> Iterator[tuple[object, Any]]:
    """The parts of a container, each with the name of its place."""
    if isinstance(value, Mapping):
        for key, item in value.items():
            yield key if type(key) in _JSON_LEAVES else "", item
    elif isinstance(value, Set):
        yield from (("", item) for item in value)
    elif isinstance(value, list | tuple):
        yield from enumerate(value)
