"""Introspect Pydantic models, dataclasses and similar records, and resolve the class names stored in the log."""

import sys
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from typing import Any, NamedTuple, cast, get_args, get_type_hints
from weakref import WeakValueDictionary

from epochfence.system.annotations import written_annotations

NO_DEFAULT: Any = MISSING
MADE_ANEW: Any = object()
"""Sentinel for a default factory that may return a different value each time."""

_EMPTY = (list, dict, set, tuple, frozenset, str)
_NAMES_OF_A_SCRIPT = ("__main__", "__mp_main__")
"""`multiprocessing` imports the main script as `__mp_main__` in spawned processes."""
_NAMED: "WeakValueDictionary[str, type]" = WeakValueDictionary()


class ClassField(NamedTuple):
    """A field declaration. `default` may be NO_DEFAULT or DYNAMIC_DEFAULT.

    Its repr is hashed into logged signature digests, so do not rename the class or its fields.
    """

    annotation: Any
    default: Any


def is_secret(value: object) -> bool:
    """Whether the value is a SecretStr, or another of Pydantic's secrets."""
    return hasattr(type(value), "get_secret_value")


def _is_model(kind: type) -> bool:
    return issubclass(kind, getattr(sys.modules.get("pydantic.main"), "BaseModel", ()))  # slow to import


def parts_of(value: Any) -> dict[str, Any] | None:
    """Return the fields of a Pydantic model or dataclass instance, or None for any other value."""
    if _is_model(type(value)):
        return dict(value)
    if is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    return None


def names_in_tuple(value: Any) -> tuple[str, ...]:
    """Return a NamedTuple's field names, or () for any other value."""
    if isinstance(value, tuple):
        return getattr(value, "_fields", ())
    return ()


def fields_of(kind: type) -> dict[str, ClassField]:
    """Return the fields of a Pydantic model, dataclass, TypedDict or NamedTuple, or {} for any other class."""
    if _is_model(kind):
        declared = cast(Any, kind).model_fields
        return {name: ClassField(field.annotation, _default_of_model(field)) for name, field in declared.items()}
    if is_dataclass(kind):
        hints = _hints_of(kind)
        return {field.name: ClassField(hints.get(field.name), _default_of_dataclass(field)) for field in fields(kind)}
    if issubclass(kind, dict | tuple):
        defaults = getattr(kind, "_field_defaults", {})
        return {name: ClassField(hint, defaults.get(name, NO_DEFAULT)) for name, hint in _hints_of(kind).items()}
    return {}


def _hints_of(kind: type) -> dict[str, Any]:
    try:
        return get_type_hints(kind)
    except Exception:  # noqa: BLE001 - an annotation is any expression
        return written_annotations(kind)


def _default_of_model(field: Any) -> Any:
    if field.default_factory is not None:
        return _made_by(field.default_factory)
    if field.is_required():
        return NO_DEFAULT
    return field.default


def _default_of_dataclass(field: Any) -> Any:
    if field.default_factory is MISSING:
        return field.default
    return _made_by(field.default_factory)


def _made_by(factory: Any) -> Any:
    if factory in _EMPTY:
        return factory()
    return MADE_ANEW


def has_its_default(value: Any, name: str) -> bool:
    field = fields_of(type(value)).get(name)
    if field is None or field.default is NO_DEFAULT:
        return False
    if _is_model(type(value)) and name not in value.model_fields_set:
        return True
    return (getattr(value, name) == field.default) is True


def classes_in(annotation: Any) -> Iterator[type]:
    """Yield each class in an annotation once, following type arguments and field annotations."""
    seen: set[type] = set()
    waiting = [annotation]
    while waiting:
        part = waiting.pop(0)
        waiting += get_args(part)
        if isinstance(part, type) and not get_args(part) and part not in seen:
            seen.add(part)
            waiting += [field.annotation for field in fields_of(part).values()]
            yield part


def name_in_log(kind: type) -> str:
    """Return the `module:qualname` to log, and cache the class, since a local class cannot be found by name."""
    name = f"{kind.__module__}:{kind.__qualname__}"
    _NAMED[name] = kind
    return name


def short_name(name: str) -> str:
    """Return the bare class name from `module:qualname`."""
    return name.partition(":")[2].rpartition(".")[2]


def find_class(name: str, near: Mapping[str, Any]) -> type | None:
    """Resolve a logged class name without importing anything. A class that has moved is looked up in `namespace`."""
    module, _, path = name.partition(":")
    modules: tuple[str, ...] = (module,)
    if module in _NAMES_OF_A_SCRIPT:
        modules = _NAMES_OF_A_SCRIPT
    candidates = [_attribute_at(sys.modules.get(each), path) for each in modules]
    if "<locals>" in path:
        candidates.append(_NAMED.get(name))
    candidates += [near.get(short_name(name)), _NAMED.get(name)]
    return next((kind for kind in candidates if isinstance(kind, type)), None)


def _attribute_at(holder: Any, path: str) -> Any:
    for part in path.split("."):
        holder = getattr(holder, "__dict__", {}).get(part)
    return holder
