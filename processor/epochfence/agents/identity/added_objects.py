"""Identify the objects without a JSON form that the application passes to a tool, such as the current user.

Under a key, `partial(pay, user=bob)` must not get the receipt of `partial(pay, user=alice)`. A row of an ORM has no
value to compare, so its class and its id stand for it, as for a method's instance.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple
from uuid import UUID

from epochfence.agents.identity.instance_tags import ID_ATTRIBUTES
from epochfence.agents.values.classes import get_field_values
from epochfence.agents.values.context_parameters import is_context

_ID_TYPES = (str, int, UUID)
_MAX_DEPTH = 4


class ObjectId(NamedTuple):
    path: str
    """Where the object is, such as "user" or "deps/user"."""
    class_name: str
    id: list[str]


def find_object_ids(value: Any, path: str, depth: int = 0) -> list[ObjectId]:
    """Return the id of an object, or else the ids of those that it holds as a container, a dataclass or a model."""
    if isinstance(value, _ID_TYPES) or depth > _MAX_DEPTH or is_context(value):
        return []
    if parts := _read_id(value):
        return [ObjectId(path, value.__class__.__name__, parts)]  # `type` would name a proxy, such as `request.user`
    children = _list_children(value)
    return sorted(found for name, child in children for found in find_object_ids(child, f"{path}/{name}", depth + 1))


def _read_id(value: Any) -> list[str]:
    with suppress(Exception):
        # Reading an attribute of SQLAlchemy's expired row would query the database, or raise if the row is detached.
        if identity := vars(value)["_sa_instance_state"].identity:
            return list(map(str, identity))
    for name in ID_ATTRIBUTES:
        with suppress(Exception):  # a property may raise anything
            found = getattr(value, name)
            parts = found if isinstance(found, tuple) else (found,)  # a composite primary key
            if parts and all(isinstance(part, _ID_TYPES) for part in parts):
                return list(map(str, parts))
    return []


def _list_children(value: Any) -> list[tuple[Any, Any]]:
    if isinstance(value, list | tuple):
        return list(enumerate(value))
    if isinstance(value, set | frozenset):
        return [("", item) for item in value]
    with suppress(AttributeError):  # a dataclass field with init=False may be unset
        fields = value if isinstance(value, Mapping) else get_field_values(value) or {}
        return [(name, child) for name, child in fields.items() if isinstance(name, _ID_TYPES)]
    return []
