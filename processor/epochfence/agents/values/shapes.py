"""Define and inspect *shapes*: the type information that is logged next to a value's JSON.

| value | JSON | shape |
|---|---|---|
| `[1, "a"]` | `[1, "a"]` | None, as JSON loses nothing |
| `Decimal("1.50")` | `"1.50"` | `"Decimal"` |
| `(1, b"hi")` | `[1, "aGk="]` | `{"tuple": {"1": "bytes"}}` |
| `{"price": Decimal(2)}` | `{"price": "2"}` | `{"dict": {"price": "Decimal"}}` |

So a leaf's shape is a string, and a container's is `{container type: {key or index: shape}}`. At the top level, a shape
may also be a list, which holds a `Snapshot`.
"""

import base64
from typing import Any, NamedTuple

Shape = Any

# The markers below are stored in the log, so their values cannot change.
BYTES = "bytes"
PLAIN_JSON = "json"  # use the JSON as it is, whatever the type annotation says
UNNAMED_CLASS = "typed"  # an object, such as a dataclass, that only a type annotation can restore
OMITTED = "lost"  # a secret, or a field that Pydantic excludes
INT_KEYS = "int keys"  # the container type of a dict with integer keys
CLASS_PREFIX = "class "  # followed by a class name, the container type of an object's fields
COLLECTION_TYPES: dict[str, Any] = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}


class Snapshot(NamedTuple):
    """A second copy of a value, with the class name and raw fields of each object in it.

    It is logged if validating the regular JSON would alter the value, e.g. turn a subclass into its base class.
    """

    regular_shape: Shape  # describes the regular JSON, which is stored outside the snapshot
    as_json: Any
    shape: Shape  # describes `as_json`, e.g. {"class <name of Order>": {"price": "Decimal"}}


def get_snapshot(shape: Shape) -> Snapshot | None:
    return Snapshot(*shape) if isinstance(shape, list) else None


def has_bytes(shape: Shape) -> bool:
    return _has_marker(shape, BYTES)


def needs_annotation(shape: Shape) -> bool:
    return _has_marker(shape, UNNAMED_CLASS)


def has_omitted_fields(shape: Shape) -> bool:
    return _has_marker(shape, OMITTED)


def _has_marker(shape: Shape, marker: str) -> bool:
    if snapshot := get_snapshot(shape):
        return _has_marker(snapshot.shape, marker)
    if isinstance(shape, dict):
        children = (child for fields in shape.values() for child in fields.values())
        return marker in shape or any(_has_marker(child, marker) for child in children)
    return bool(shape == marker)


def get_classes_by_path(shape: Shape, path: str = "") -> dict[str, str]:
    """Return the class names in a shape, keyed by paths such as "/items/0"."""
    if snapshot := get_snapshot(shape):
        return get_classes_by_path(snapshot.shape)
    if not isinstance(shape, dict):
        return {}
    ((container, shapes),) = shape.items()
    names = {path: container.removeprefix(CLASS_PREFIX)} if container.startswith(CLASS_PREFIX) else {}
    for key, child_shape in shapes.items():
        names |= get_classes_by_path(child_shape, f"{path}/{key}")
    return names


def decode_bytes(as_json: Any, shape: Shape) -> Any:
    """Return the JSON with its base64 strings decoded to bytes, and nothing else restored."""
    if snapshot := get_snapshot(shape):
        return decode_bytes(as_json, snapshot.regular_shape)
    if shape == BYTES:
        return base64.b64decode(as_json)
    if not isinstance(shape, dict):
        return as_json
    ((container, shapes),) = shape.items()
    if container in COLLECTION_TYPES:
        return [decode_bytes(item, shapes.get(str(index))) for index, item in enumerate(as_json)]
    return {name: decode_bytes(item, shapes.get(name)) for name, item in as_json.items()}
