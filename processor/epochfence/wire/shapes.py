"""Parse an Avro schema into a typed tree of *shapes*, for the codec generators and the schema resolver.

Only what the bundled schemas need is supported: string, bytes, long, int, boolean, enum, ["null", X], records, arrays
and maps. For example, `["null", "long"]` becomes `Nullable(Primitive("long"))`.
"""

import dataclasses
import keyword
import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Literal, cast, get_args

from epochfence.wire.errors import UnsupportedSchemaError

UNRECOGNIZED = "UNRECOGNIZED"
"""The default symbol of every enum. An old reader sees it in place of a newer symbol."""

PrimitiveName = Literal["string", "bytes", "long", "int", "boolean"]
PRIMITIVES = get_args(PrimitiveName)
_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
# No double underscores: generated code uses them to join nested field names.
_FIELD_NAME = re.compile(r"[A-Za-z][A-Za-z0-9]*(_[A-Za-z0-9]+)*")


@dataclass(frozen=True, slots=True)
class Primitive:
    name: PrimitiveName


@dataclass(frozen=True, slots=True)
class Enum:
    name: str
    symbols: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Nullable:
    """["null", X], in that order."""

    item: "Shape"


@dataclass(frozen=True, slots=True)
class Array:
    item: "Shape"


@dataclass(frozen=True, slots=True)
class Map:
    item: "Shape"


@dataclass(frozen=True, slots=True)
class Field:
    name: str
    shape: "Shape"


@dataclass(frozen=True, slots=True)
class Record:
    name: str
    fields: tuple[Field, ...]


Shape = Primitive | Enum | Nullable | Array | Map | Record


def parse_record(schema: Mapping[str, Any]) -> Record:
    """Parse a record schema from JSON data, dropping namespaces. Raises UnsupportedSchemaError."""
    shape = _Parser().parse(schema, "")
    if not isinstance(shape, Record):
        raise UnsupportedSchemaError(f"a record is needed, not {_describe(shape)}")
    return shape


def min_encoded_size(shape: Shape) -> int:
    return sum(min_encoded_size(field.shape) for field in shape.fields) if isinstance(shape, Record) else 1


def get_record_class(record: Record, classes: Mapping[str, type], *, is_legacy: bool = False) -> type:
    """Return the record's class, or raise UnsupportedSchemaError if its fields differ from the schema's.

    A tuple needs the schema's order, because it is built and read by position. A legacy schema may omit fields.
    """
    cls = classes.get(record.name)
    if cls is None:
        raise UnsupportedSchemaError(f"no class for the record {record.name}")
    class_fields: tuple[str, ...] | None = getattr(cls, "_fields", None)
    if class_fields is None and dataclasses.is_dataclass(cls):
        class_fields = tuple(field.name for field in dataclasses.fields(cls) if field.init)
    schema_fields = tuple(field.name for field in record.fields)
    if is_legacy and class_fields is not None:
        class_fields = tuple(name for name in class_fields if name in schema_fields)
    if class_fields is not None and class_fields != tuple(field.name for field in sort_as_in_class(record, cls)):
        raise UnsupportedSchemaError(
            f"{cls.__name__} has the fields {class_fields}, the schema of {record.name} {schema_fields}"
        )
    return cls


def sort_as_in_class(record: Record, cls: type) -> list[Field]:
    """Return the record's fields in the order of the constructor's parameters."""
    if not dataclasses.is_dataclass(cls):
        return list(record.fields)
    positions = {field.name: position for position, field in enumerate(dataclasses.fields(cls))}
    return sorted(record.fields, key=lambda field: positions.get(field.name, -1))


def get_enum_members(enum: Enum, enums: Mapping[str, type[StrEnum]]) -> tuple[StrEnum | None, ...]:
    """Return the members in schema order, with None for a missing UNRECOGNIZED. Raises UnsupportedSchemaError."""
    cls = enums.get(enum.name)
    if cls is None:
        raise UnsupportedSchemaError(f"no class for the enum {enum.name}")
    members_by_symbol = {str(member): member for member in cls}
    missing = [symbol for symbol in enum.symbols if symbol not in members_by_symbol and symbol != UNRECOGNIZED]
    if missing:
        raise UnsupportedSchemaError(f"{cls.__name__} lacks the symbols {', '.join(missing)} of {enum.name}")
    return tuple(members_by_symbol.get(symbol) for symbol in enum.symbols)


class _Parser:
    """A single-use parser that tracks named types to resolve references and detect recursion."""

    def __init__(self) -> None:
        self.types_by_full_name: dict[str, Enum | Record] = {}
        self.in_progress: set[str] = set()

    def parse(self, schema: Any, namespace: str) -> Shape:
        match schema:
            case str() if schema in PRIMITIVES:
                return Primitive(cast(PrimitiveName, schema))
            case str():
                return self.resolve_reference(schema, namespace)
            case ["null", item] if item != "null" and not isinstance(item, list):
                return Nullable(self.parse(item, namespace))
            case {"logicalType": _}:
                raise UnsupportedSchemaError("logical types are not supported: times are plain long milliseconds")
            case {"type": "record" | "enum"}:
                return self.parse_definition(schema, namespace)
            case {"type": "array", "items": items}:
                return self.parse_array(items, namespace)
            case {"type": "map", "values": values}:
                return Map(self.parse(values, namespace))
            case {"type": str() as name}:
                return self.parse(name, namespace)
            case _:
                raise UnsupportedSchemaError(f"a type that is not supported: {_describe(schema)}")

    def resolve_reference(self, name: str, namespace: str) -> Shape:
        full_name = _full_name(name, namespace)
        if full_name in self.in_progress:
            raise UnsupportedSchemaError(f"{name} contains itself: recursive types are not supported")
        if full_name not in self.types_by_full_name:
            raise UnsupportedSchemaError(f"a type that is not supported or not defined: {name}")
        return self.types_by_full_name[full_name]

    def parse_array(self, items: Any, namespace: str) -> Shape:
        item = self.parse(items, namespace)
        if min_encoded_size(item) == 0:
            raise UnsupportedSchemaError("an array of items without bytes has no bound and is not supported")
        return Array(item)

    def parse_definition(self, schema: Mapping[str, Any], namespace: str) -> Shape:
        name = schema.get("name")
        if not isinstance(name, str) or not all(_NAME.fullmatch(part) for part in name.split(".")):
            raise UnsupportedSchemaError(f"not a type name: {_describe(name)}")
        full_name = _full_name(name, schema.get("namespace", namespace))
        inner_namespace, _, short_name = full_name.rpartition(".")
        is_taken = any(existing.rpartition(".")[2] == short_name for existing in self.types_by_full_name)
        if is_taken or full_name in self.in_progress:
            raise UnsupportedSchemaError(f"two types have the name {short_name}")
        self.in_progress.add(full_name)
        self.types_by_full_name[full_name] = shape = self.parse_body(short_name, inner_namespace, schema)
        self.in_progress.discard(full_name)
        return shape

    def parse_body(self, name: str, namespace: str, schema: Mapping[str, Any]) -> Enum | Record:
        match schema:
            case {"type": "enum", "symbols": [*symbols]} if symbols and all(map(_is_valid_name, symbols)):
                return Enum(name, tuple(symbols))
            case {"type": "record", "fields": [*fields]}:
                return Record(name, tuple(self.parse_field(name, field, namespace) for field in fields))
            case _:
                raise UnsupportedSchemaError(f"the type {name} is not well formed")

    def parse_field(self, record_name: str, field: Any, namespace: str) -> Field:
        name = field.get("name") if isinstance(field, Mapping) else None
        if not isinstance(name, str) or not _FIELD_NAME.fullmatch(name) or keyword.iskeyword(name):
            raise UnsupportedSchemaError(f"a field of {record_name} is not well formed: {_describe(name)}")
        try:
            return Field(name, self.parse(field.get("type"), namespace))
        except UnsupportedSchemaError as error:
            raise UnsupportedSchemaError(f"{record_name}.{name}: {error}") from None


def _is_valid_name(name: Any) -> bool:
    return isinstance(name, str) and _NAME.fullmatch(name) is not None


def _full_name(name: str, namespace: str) -> str:
    return name if "." in name or not namespace else f"{namespace}.{name}"


def _describe(value: object) -> str:
    return repr(value)[:80]


def to_annotation(shape: Shape) -> str:
    match shape:
        case Primitive():
            return {"string": "str", "bytes": "bytes", "long": "int", "int": "int", "boolean": "bool"}[shape.name]
        case Enum() | Record():
            return shape.name
        case Nullable():
            return f"{to_annotation(shape.item)} | None"
        case Array():
            return f"tuple[{to_annotation(shape.item)}, ...]"
        case Map():
            return f"dict[str, {to_annotation(shape.item)}]"
