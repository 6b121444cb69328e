"""Decode values written with a foreign schema, using fastavro's Avro schema resolution.

fastavro is too lenient for untrusted input. It only receives a sanitized copy of the writer's schema and bytes that
have passed `validate_value`, and its output is type-checked while being converted to the protocol classes.
"""

import io
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Any

import fastavro

from epochfence.wire import shapes
from epochfence.wire.errors import DecodeError, UnsupportedSchemaError
from epochfence.wire.shapes import UNRECOGNIZED, Array, Enum, Map, Nullable, Primitive, Record, Shape
from epochfence.wire.validator import MAX_DEPTH, validate_value

MAX_SCHEMA_CHARACTERS = 1_000_000
# The keys that affect decoding. This drops docs, fastavro's "already parsed" markers, and logical types, for which
# fastavro would return a datetime instead of a long.
_SCHEMA_KEYS = ("type", "name", "namespace", "aliases", "fields", "symbols", "items", "values", "size", "default")
_FIELD_KEYS = ("name", "aliases", "default")
_RANGES = {"int": range(-(1 << 31), 1 << 31), "long": range(-(1 << 63), 1 << 63)}


class SchemaResolver:
    """A decoder from a writer's schema (JSON text) to a bundled reader schema (parsed JSON).

    An invalid or incompatible writer's schema fails each call instead of the constructor, so that the resolver can be
    cached either way.
    """

    def __init__(
        self,
        writer_schema: str,
        reader_schema: Mapping[str, Any],
        classes: Mapping[str, type],
        enums: Mapping[str, type[StrEnum]],
        *,
        reject_unrecognized: bool = False,
    ) -> None:
        """Raises UnsupportedSchemaError if the reader schema does not match the classes."""
        self._reader_shape = shapes.parse_record(reader_schema)
        self._converter = _Converter(classes, enums, reject_unrecognized)
        self._converter.validate_classes(self._reader_shape)
        self._reader_schema = fastavro.parse_schema(dict(reader_schema))
        self._named_types: dict[str, Any] = {}
        self._writer_schema: Any = None
        self._schema_error: str | None = None
        self.writer_shape: Record | None = None
        """The writer's type tree, or None if its schema is invalid or uses types that shapes.py does not support."""
        try:
            schema = self._load_writer_schema(writer_schema)
            self._writer_schema = self._parse_writer_schema(schema)
        except DecodeError as error:
            self._schema_error = str(error)
            return
        with suppress(UnsupportedSchemaError):
            self.writer_shape = shapes.parse_record(schema)

    def __call__(self, buffer: bytes, offset: int) -> tuple[Any, int]:
        """Return `(value, next_offset)` or raise DecodeError. The caller must check for trailing bytes."""
        if self._schema_error is not None:
            raise DecodeError(self._schema_error)
        end = validate_value(self._writer_schema, self._named_types, buffer, offset)
        stream = io.BytesIO(buffer[offset:end])
        try:
            raw_record = fastavro.schemaless_reader(stream, self._writer_schema, self._reader_schema)
        except MemoryError:  # a local failure must not be logged as UNDECODABLE
            raise
        except Exception as error:  # noqa: BLE001 - the library raises many types for a schema that does not resolve
            cause = type(error).__name__  # not its message, which may leak the value
            raise DecodeError(f"the writer's schema does not resolve to {self._reader_shape.name}: {cause}") from None
        if stream.tell() != end - offset:
            raise DecodeError("the writer's schema does not account for all of the value")
        return self._converter.convert(self._reader_shape, raw_record), end

    def find_field_offset(self, field: str, buffer: bytes, offset: int) -> int:
        """Return where `field` starts in the record at `offset`. Raises DecodeError if it cannot be found."""
        if self._schema_error is not None:
            raise DecodeError(self._schema_error)
        for writer_field in self._writer_schema["fields"]:
            if writer_field["name"] == field:
                return offset
            offset = validate_value(writer_field["type"], self._named_types, buffer, offset)
        raise DecodeError(f"the writer's schema has no field {field}")

    def _load_writer_schema(self, text: str) -> dict[str, Any]:
        if len(text) > MAX_SCHEMA_CHARACTERS:
            raise DecodeError(f"the writer's schema is longer than {MAX_SCHEMA_CHARACTERS} characters")
        try:
            schema = json.loads(text)
        except (ValueError, RecursionError):
            raise DecodeError("the writer's schema is not JSON") from None
        schema = _sanitize_schema(schema, depth=0)
        if not isinstance(schema, dict) or schema.get("type") != "record":
            raise DecodeError("the writer's schema is not a record")
        name = schema.get("name")
        if not isinstance(name, str) or name.rpartition(".")[2] != self._reader_shape.name:
            raise DecodeError(f"the writer's schema is not one of {self._reader_shape.name}")
        return schema

    def _parse_writer_schema(self, schema: dict[str, Any]) -> Any:
        try:
            return fastavro.parse_schema(schema, named_schemas=self._named_types)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001 - fastavro raises many types for an invalid schema
            raise DecodeError(f"the writer's schema is not an Avro schema: {type(error).__name__}") from None


def _sanitize_schema(schema: Any, depth: int) -> Any:
    if depth > MAX_DEPTH:
        raise DecodeError(f"the writer's schema nests deeper than {MAX_DEPTH}")
    if isinstance(schema, list):
        return [_sanitize_schema(branch, depth + 1) for branch in schema]
    if not isinstance(schema, dict):
        return schema
    sanitized = {key: schema[key] for key in _SCHEMA_KEYS if key in schema}
    for key in ("type", "items", "values"):
        if key in sanitized:
            sanitized[key] = _sanitize_schema(sanitized[key], depth + 1)
    if isinstance(sanitized.get("fields"), list):
        sanitized["fields"] = [_sanitize_field(field, depth + 1) for field in sanitized["fields"]]
    return sanitized


def _sanitize_field(field: Any, depth: int) -> Any:
    if not isinstance(field, dict):
        raise DecodeError("the writer's schema is not an Avro schema: a field is not an object")
    sanitized = {key: field[key] for key in _FIELD_KEYS if key in field}
    return sanitized | {"type": _sanitize_schema(field.get("type"), depth)}


@dataclass
class _Converter:
    classes: Mapping[str, type]
    enums: Mapping[str, type[StrEnum]]
    reject_unrecognized: bool

    def validate_classes(self, shape: Shape) -> None:
        """Raise UnsupportedSchemaError unless every record and enum has a matching class."""
        match shape:
            case Record():
                shapes.get_record_class(shape, self.classes)
                for field in shape.fields:
                    self.validate_classes(field.shape)
            case Enum():
                shapes.get_enum_members(shape, self.enums)
            case Nullable() | Array() | Map():
                self.validate_classes(shape.item)

    def convert(self, shape: Shape, value: Any) -> Any:
        match shape, value:
            case Nullable(), None:
                return None
            case Nullable(), _:
                return self.convert(shape.item, value)
            case Record(), dict() if value.keys() == {field.name for field in shape.fields}:
                fields = {field.name: self.convert(field.shape, value[field.name]) for field in shape.fields}
                return self.classes[shape.name](**fields)
            case Array(), list():
                return tuple(self.convert(shape.item, item) for item in value)
            case Map(), dict():
                return {key: self.convert(shape.item, item) for key, item in value.items()}
            case Enum(), str():
                return self.convert_symbol(shape, value)
            case (Primitive("string"), str()) | (Primitive("bytes"), bytes()) | (Primitive("boolean"), bool()):
                return value
            case Primitive(name="int" | "long"), int() if type(value) is int and value in _RANGES[shape.name]:
                return value
            case _:
                raise DecodeError("the writer's schema gives a value of another type than ours")

    def convert_symbol(self, enum: Enum, value: str) -> StrEnum:
        if value == UNRECOGNIZED and self.reject_unrecognized:
            raise DecodeError(f"the enum {enum.name} says {UNRECOGNIZED}, or a symbol that is not known here")
        try:
            return self.enums[enum.name](value)
        except ValueError:
            raise DecodeError(f"the enum {enum.name} has a symbol that is not known here") from None
