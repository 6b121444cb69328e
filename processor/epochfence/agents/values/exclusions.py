"""Find the fields that Pydantic excludes from a value's JSON. The log stores them only as digests.

A field of a model, a dataclass or a TypedDict is excluded by `Field(exclude=True)`, or by an `exclude_if` that accepts
its value. But `exclude_if` also serves to drop a None or a default, which is no secret, and which an undo may need. So
it hides neither an empty value nor the field's default.

An object's class names its excluded fields. A TypedDict is a plain dict at run time, so only an annotation can.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import fields, is_dataclass
from functools import lru_cache
from types import UnionType
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, Union, get_args, get_origin

from epochfence.agents.values.classes import (
    JSON_SCALARS,
    NO_DEFAULT,
    get_field_values,
    get_model_default,
    get_tuple_fields,
    is_flat_list,
    is_model,
    is_plain_json,
    resolve_hints,
)

_TEXTS = (str, bytes, bytearray, memoryview)
_QUALIFIERS = ("Required", "NotRequired", "ReadOnly", "Final")
_MAX_ALIAS_DEPTH = 20

_TypeArguments = Mapping[Any, Any]


class _Declaration(NamedTuple):
    annotation: Any
    exclude: Any = None
    exclude_if: Any = None
    default: Any = NO_DEFAULT

    def hides(self, value: Any) -> bool:
        if self.exclude:
            return True
        if self.exclude_if is None:
            return False
        with suppress(Exception):  # an array has no truth value
            if not value or value == self.default:
                return False
        with suppress(Exception):  # the user's predicate may raise anything
            return bool(self.exclude_if(value))
        return True


class Exclusions:
    """The excluded fields in one value, as `find_exclusions` returns them. It is false if there are none."""

    def __init__(self) -> None:
        self._found: dict[int, tuple[Any, frozenset[str]]] = {}  # it keeps each object, so that no id is reused
        self.needs_excluding_format = False
        """Whether any of them is not an `exclude=True` of a model, which is all that format 4 leaves out."""

    def __bool__(self) -> bool:
        return bool(self._found)

    def get_names(self, part: Any) -> frozenset[str]:
        """Return the excluded fields of an object or a dict in the value."""
        if not self._found or isinstance(part, Mapping):
            return self._found.get(id(part), (None, frozenset()))[1]
        # By class, since a property or a lazy sequence may make a new object at each access.
        declared = _get_declarations(type(part)) if is_model(type(part)) or is_dataclass(type(part)) else {}
        return frozenset(name for name, field in declared.items() if field.hides(_read_field(part, name)))

    def is_new_within(self, part: Any) -> bool:
        """Whether a part of the value contains an excluded field that format 4 shows."""
        search = _Search(self)
        search.visit(part, [], ())
        return search.exclusions.needs_excluding_format

    def _add(self, part: Any, names: frozenset[str]) -> None:
        self._found[id(part)] = part, names | self._found.get(id(part), (None, names))[1]
        is_known = is_model(type(part)) and all(_get_declarations(type(part))[name].exclude for name in names)
        self.needs_excluding_format |= not is_known


NO_EXCLUSIONS = Exclusions()
"""Gives a value the form of format 4. That form may show excluded fields, so never store it."""


def find_exclusions(value: Any, annotation: Any = Any) -> Exclusions:
    if type(value) in JSON_SCALARS or (is_plain_json(value) and not _may_name_typed_dict(annotation)):
        return NO_EXCLUSIONS
    search = _Search(NO_EXCLUSIONS)
    with suppress(RecursionError):  # such a value cannot be serialized either
        search.visit(value, [annotation], ())
    return search.exclusions


def list_included_fields(annotation: Any) -> dict[str, Any]:
    """Return the annotations of a record's fields that are never excluded, or {} if the class is no record."""
    cls = get_origin(annotation) or annotation
    if not (is_model(cls) or is_dataclass(cls) or _is_typed_dict(cls) or hasattr(cls, "_fields")):
        return {}
    declared = _bind(annotation).items()
    return {name: field.annotation for name, field in declared if not field.exclude and field.exclude_if is None}


class _Search:
    """Walks a value beside the annotations that may describe it. `known` has the dicts of an earlier search."""

    def __init__(self, known: Exclusions) -> None:
        self._known = known
        self.exclusions = Exclusions()

    def visit(self, value: Any, annotations: list[Any], path: tuple[int, ...]) -> None:
        if id(value) in path or is_flat_list(value):
            return
        path = (*path, id(value))
        types = [member for annotation in annotations for member in iter_alternatives(annotation)]
        hidden: set[str] = set(self._known.get_names(value))
        children = []
        for name, child, declarations in _iter_children(value, types):
            if any(field.hides(child) for field in declarations):
                hidden.add(name)
            elif type(child) not in JSON_SCALARS:
                children.append((child, [field.annotation for field in declarations]))
        if hidden:
            self.exclusions._add(value, frozenset(hidden))
        for child, child_annotations in children:
            self.visit(child, child_annotations, path)


def _iter_children(value: Any, types: list[Any]) -> Iterator[tuple[Any, Any, list[_Declaration]]]:
    """Yield (name, child, what may declare it). A union has several candidates, and any of them can hide a field."""
    cls = type(value)
    if is_model(cls) or is_dataclass(cls) or get_tuple_fields(value):
        declared = _bind(next((member for member in types if get_origin(member) is cls), cls))
        for name, child in _read_fields(value).items():
            yield name, child, [declared[name]] if name in declared else []
    elif isinstance(value, Mapping):
        records = [member for member in types if _is_typed_dict(get_origin(member) or member)]
        fitting = [member for member in records if _fits(value, get_origin(member) or member)]
        candidates = [_bind(member) for member in fitting or records]
        items = [_Declaration(get_args(member)[-1]) for member in types if _is_generic(member, Mapping)]
        for name, child in value.items():
            yield name, child, items + [declared[name] for declared in candidates if name in declared]
    elif isinstance(value, Sequence | Set) and not isinstance(value, (*_TEXTS, range)):
        arguments = [get_args(member) for member in types if not _is_generic(member, Mapping) and get_args(member)]
        for index, child in enumerate(value):
            if type(child) not in JSON_SCALARS:
                yield index, child, [_Declaration(_get_item_type(args, index)) for args in arguments]


def _get_item_type(arguments: tuple[Any, ...], index: int) -> Any:
    is_fixed_tuple = index < len(arguments) and ... not in arguments
    return arguments[index if is_fixed_tuple else 0]


def _read_fields(record: Any) -> dict[str, Any]:
    if is_dataclass(record):
        return {field.name: _read_field(record, field.name) for field in fields(record)}
    return get_field_values(record) or dict(zip(get_tuple_fields(record), record, strict=False))


def _read_field(record: Any, name: str) -> Any:
    if is_model(type(record)):
        return vars(record).get(name)  # `getattr` would warn of a deprecated field
    return getattr(record, name, None)  # a field with init=False may be unset


def _is_typed_dict(cls: Any) -> bool:
    return isinstance(cls, type) and hasattr(cls, "__required_keys__")


def _may_name_typed_dict(annotation: Any) -> bool:
    """True also for what only `iter_alternatives` can see through, such as a type alias."""
    if annotation is Any or annotation is str:
        return False
    cls = get_origin(annotation) or annotation
    if (cls is not Union and not isinstance(cls, type)) or _is_typed_dict(cls):
        return True
    return any(map(_may_name_typed_dict, get_args(annotation)))


def _fits(value: Mapping[Any, Any], cls: Any) -> bool:
    """Whether a dict has the tags and the required keys of a TypedDict."""
    hints = resolve_hints(cls)
    tags = {name: get_args(hint) for name, hint in hints.items() if get_origin(hint) is Literal and name in value}
    if any(value[name] not in allowed for name, allowed in tags.items()):
        return False
    # With postponed annotations, `__required_keys__` also has the keys that are NotRequired.
    return all(name in value or "NotRequired[" in repr(hints.get(name)) for name in cls.__required_keys__)


def _is_generic(annotation: Any, base: type) -> bool:
    origin = get_origin(annotation)
    is_container = isinstance(origin, type) and issubclass(origin, base) and not _is_typed_dict(origin)
    return is_container and bool(get_args(annotation))


def iter_alternatives(annotation: Any, depth: int = 0) -> Iterator[Any]:
    """Yield the alternatives of an annotation, without `Annotated`, qualifiers and type aliases."""
    origin = get_origin(annotation)
    if annotation is Any or depth > _MAX_ALIAS_DEPTH:
        return
    if origin in (Union, UnionType):
        parts = get_args(annotation)
    elif origin is Annotated or _is_qualifier(origin):
        parts = get_args(annotation)[:1]
    elif isinstance(annotation, TypeVar):
        parts = (annotation.__bound__, *annotation.__constraints__)
    elif type(alias := origin or annotation).__name__ == "TypeAliasType":
        type_arguments = dict(zip(alias.__type_params__, get_args(annotation), strict=False))
        parts = ()
        with suppress(NameError):  # it is evaluated lazily
            parts = (_substitute(alias.__value__, type_arguments),)
    elif hasattr(annotation, "__supertype__"):  # a NewType
        parts = (annotation.__supertype__,)
    else:
        yield annotation
        return
    for part in parts:
        yield from iter_alternatives(part, depth + 1)


def _is_qualifier(origin: Any) -> bool:
    return getattr(origin, "_name", None) in _QUALIFIERS


def _bind(annotation: Any) -> Mapping[str, _Declaration]:
    """Return the declarations of a class, with the type arguments of `Box[Card]` filled in."""
    cls = get_origin(annotation)
    if cls is None:
        return _get_declarations(annotation)
    arguments = dict(zip(getattr(cls, "__parameters__", ()), get_args(annotation), strict=False))
    declared = _get_declarations(cls).items()
    return {name: field._replace(annotation=_substitute(field.annotation, arguments)) for name, field in declared}


def _substitute(annotation: Any, arguments: _TypeArguments) -> Any:
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    if get_origin(annotation) is not None and (parameters := getattr(annotation, "__parameters__", ())):
        with suppress(TypeError):
            return annotation[tuple(arguments.get(parameter, parameter) for parameter in parameters)]
    return annotation


def _read_declarations(cls: Any) -> Mapping[str, _Declaration]:
    if is_model(cls):
        return {name: _declare_pydantic_field(field) for name, field in cls.model_fields.items()}
    hints = resolve_hints(cls)
    if not is_dataclass(cls):
        return {name: _declare(hint) if _is_typed_dict(cls) else _Declaration(hint) for name, hint in hints.items()}
    declared = {field.name: _declare(hints.get(field.name), field.default, field.metadata) for field in fields(cls)}
    pydantic_fields = vars(cls).get("__pydantic_fields__", {})
    known = declared.keys() & pydantic_fields.keys()
    return declared | {name: _declare_pydantic_field(pydantic_fields[name]) for name in known}


_get_declarations: Callable[[Any], Mapping[str, _Declaration]] = lru_cache(maxsize=4096)(_read_declarations)


def _declare_pydantic_field(field: Any) -> _Declaration:
    exclude_if = getattr(field, "exclude_if", None)  # since Pydantic 2.12
    return _Declaration(field.annotation, field.exclude, exclude_if, get_model_default(field))


def _declare(annotation: Any, default: Any = NO_DEFAULT, metadata: Mapping[Any, Any] | None = None) -> _Declaration:
    """Read a field as Pydantic does: each `Field(…)` in `Annotated`, then what is assigned. The last setting wins."""
    field_class = getattr(sys.modules.get("pydantic.fields"), "FieldInfo", ())  # slow to import
    infos = [item for item in (*_list_metadata(annotation), default) if isinstance(item, field_class)]

    def read_setting(name: str) -> Any:
        settings = [*(getattr(info, name, None) for info in infos), (metadata or {}).get(name)]
        return next((setting for setting in reversed(settings) if setting is not None), None)

    # Other libraries keep settings of these names in a dataclass field's metadata too, with values of other types.
    exclude = read_setting("exclude") is True
    exclude_if = predicate if callable(predicate := read_setting("exclude_if")) else None
    fixed_default = get_model_default(default) if isinstance(default, field_class) else default
    return _Declaration(annotation, exclude, exclude_if, fixed_default)


def _list_metadata(annotation: Any) -> list[Any]:
    origin = get_origin(annotation)
    if origin is not Annotated and not _is_qualifier(origin):
        return []
    inner, *metadata = get_args(annotation)
    return [*_list_metadata(inner), *metadata]
