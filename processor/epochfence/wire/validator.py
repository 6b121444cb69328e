"""Validate an untrusted Avro value against any schema before fastavro decodes it.

General-purpose readers trust their input: they accept 7 as a boolean, allocate whatever length is declared, and spend
hours on an array that declares a billion empty items. A value that passes here is well-formed and bounded.
"""

from collections.abc import Mapping
from typing import Any

from epochfence.wire.errors import DecodeError
from epochfence.wire.varint import read_int, read_length, read_long

MAX_DEPTH = 64
"""Nesting limit, needed because schemas can be recursive."""
# A work budget, since nulls and empty records take time but consume no bytes.
_BASE_STEPS = 10_000
_STEPS_PER_BYTE = 16
_FIXED_SIZES = {"null": 0, "float": 4, "double": 8}


def validate_value(schema: Any, named_types: Mapping[str, Any], buffer: bytes, offset: int) -> int:
    """Return the offset after the value, or raise DecodeError. Running time is bounded by the buffer's length.

    `schema` and `named_types` come from `fastavro.parse_schema`.
    """
    validator = _Validator(named_types, buffer)
    try:
        return validator.skip_value(schema, offset, 0)
    except IndexError:
        raise DecodeError("the bytes end inside a value") from None


class _Validator:
    """Each `skip_*` method validates one value and returns the offset after it."""

    def __init__(self, named_types: Mapping[str, Any], buffer: bytes) -> None:
        self.named_types = named_types
        self.buffer = buffer
        self.steps_left = _BASE_STEPS + _STEPS_PER_BYTE * len(buffer)

    def skip_value(self, schema: Any, offset: int, depth: int) -> int:
        self.steps_left -= 1
        if self.steps_left < 0:
            raise DecodeError("the value claims to hold far more than its bytes")
        if depth > MAX_DEPTH:
            raise DecodeError(f"the value nests deeper than {MAX_DEPTH}")
        match schema:
            case list():
                branch, offset = self.read_index(len(schema), "union", offset)
                return self.skip_value(schema[branch], offset, depth + 1)
            case {"type": "record", "fields": fields}:
                for field in fields:
                    offset = self.skip_value(field["type"], offset, depth + 1)
                return offset
            case {"type": "array", "items": item}:
                return self.skip_blocks(item, offset, depth, is_map=False)
            case {"type": "map", "values": item}:
                return self.skip_blocks(item, offset, depth, is_map=True)
            case {"type": "enum", "symbols": symbols}:
                return self.read_index(len(symbols), "enum", offset)[1]
            case {"type": "fixed", "size": int() as size}:
                return self.skip_fixed(size, offset)
            case {"type": inner}:
                return self.skip_value(inner, offset, depth + 1)
            case str():
                return self.skip_by_type_name(schema, offset, depth)
            case _:
                raise DecodeError("the writer's schema has a type that is not known")

    def skip_by_type_name(self, name: str, offset: int, depth: int) -> int:
        match name:
            case "null" | "float" | "double":
                return self.skip_fixed(_FIXED_SIZES[name], offset)
            case "boolean":
                if self.buffer[offset] > 1:
                    raise DecodeError(f"the boolean at byte {offset} is neither 0 nor 1")
                return offset + 1
            case "int":
                return read_int(self.buffer, offset)[1]
            case "long":
                return read_long(self.buffer, offset)[1]
            case "bytes":
                length, offset = read_length(self.buffer, offset)
                return offset + length
            case "string":
                return self.skip_string(offset)
            case _ if name in self.named_types:
                return self.skip_value(self.named_types[name], offset, depth + 1)
            case _:
                raise DecodeError("the writer's schema has a type that is not known")

    def skip_fixed(self, size: int, offset: int) -> int:
        if not 0 <= size <= len(self.buffer) - offset:
            raise DecodeError("the bytes end inside a value")
        return offset + size

    def skip_string(self, offset: int) -> int:
        length, offset = read_length(self.buffer, offset)
        try:
            self.buffer[offset : offset + length].decode()
        except UnicodeDecodeError:
            raise DecodeError(f"the string at byte {offset} is not UTF-8") from None
        return offset + length

    def read_index(self, count: int, type_name: str, offset: int) -> tuple[int, int]:
        index, next_offset = read_int(self.buffer, offset)
        if not 0 <= index < count:
            raise DecodeError(f"the {type_name} at byte {offset} has no such branch or symbol")
        return index, next_offset

    def skip_blocks(self, item: Any, offset: int, depth: int, *, is_map: bool) -> int:
        """Skip an array or map. A negative item count is followed by the block's size in bytes."""
        while True:
            count, offset = read_long(self.buffer, offset)
            if count == 0:
                return offset
            declared_end = None
            if count < 0:
                count = -count
                size, offset = read_length(self.buffer, offset)
                declared_end = offset + size
            # steps_left bounds this loop if the count is bogus.
            for _ in range(count):
                if is_map:
                    offset = self.skip_string(offset)
                offset = self.skip_value(item, offset, depth + 1)
            if declared_end is not None and declared_end != offset:
                raise DecodeError(f"the block that ends at byte {offset} claims to end at {declared_end}")
