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
_FREE_STEPS = 10_000
_STEPS_PER_BYTE = 16
_FIXED_SIZES = {"null": 0, "float": 4, "double": 8}


def walk(schema: Any, named: Mapping[str, Any], buffer: bytes, offset: int) -> int:
    """Return the offset after the value, or raise DecodeError. Running time is bounded by the buffer's length.

    `schema` and `named_types` come from `fastavro.parse_schema`.
    """
    walker = _Walker(named, buffer)
    try:
        return walker.value(schema, offset, 0)
    except IndexError:
        raise DecodeError("the bytes end inside a value") from None


class _Walker:
    """Each `skip_*` method validates one value and returns the offset after it."""

    def __init__(self, named: Mapping[str, Any], buffer: bytes) -> None:
        self.named = named
        self.buffer = buffer
        self.steps_left = _FREE_STEPS + _STEPS_PER_BYTE * len(buffer)

    def value(self, schema: Any, i: int, depth: int) -> int:
        self.steps_left -= 1
        if self.steps_left < 0:
            raise DecodeError("the value claims to hold far more than its bytes")
        if depth > MAX_DEPTH:
            raise DecodeError(f"the value nests deeper than {MAX_DEPTH}")
        match schema:
            case list():
                branch, i = self.index(len(schema), "union", i)
                return self.value(schema[branch], i, depth + 1)
            case {"type": "record", "fields": fields}:
                for field in fields:
                    i = self.value(field["type"], i, depth + 1)
                return i
            case {"type": "array", "items": item}:
                return self.blocks(item, i, depth, keyed=False)
            case {"type": "map", "values": item}:
                return self.blocks(item, i, depth, keyed=True)
            case {"type": "enum", "symbols": symbols}:
                return self.index(len(symbols), "enum", i)[1]
            case {"type": "fixed", "size": int() as size}:
                return self.skip(size, i)
            case {"type": inner}:
                return self.value(inner, i, depth + 1)
            case str():
                return self.primitive(schema, i, depth)
            case _:
                raise DecodeError("the writer's schema has a type that is not known")

    def primitive(self, name: str, i: int, depth: int) -> int:
        match name:
            case "null" | "float" | "double":
                return self.skip(_FIXED_SIZES[name], i)
            case "boolean":
                if self.buffer[i] > 1:
                    raise DecodeError(f"the boolean at byte {i} is neither 0 nor 1")
                return i + 1
            case "int":
                return read_int(self.buffer, i)[1]
            case "long":
                return read_long(self.buffer, i)[1]
            case "bytes":
                length, i = read_length(self.buffer, i)
                return i + length
            case "string":
                return self.string(i)
            case _ if name in self.named:
                return self.value(self.named[name], i, depth + 1)
            case _:
                raise DecodeError("the writer's schema has a type that is not known")

    def skip(self, size: int, i: int) -> int:
        if not 0 <= size <= len(self.buffer) - i:
            raise DecodeError("the bytes end inside a value")
        return i + size

    def string(self, i: int) -> int:
        length, i = read_length(self.buffer, i)
        try:
            self.buffer[i : i + length].decode()
        except UnicodeDecodeError:
            raise DecodeError(f"the string at byte {i} is not UTF-8") from None
        return i + length

    def index(self, choices: int, what: str, i: int) -> tuple[int, int]:
        index, after = read_int(self.buffer, i)
        if not 0 <= index < choices:
            raise DecodeError(f"the {what} at byte {i} has no such branch or symbol")
        return index, after

    def blocks(self, item: Any, i: int, depth: int, *, keyed: bool) -> int:
        """Skip an array or map. A negative item count is followed by the block's size in bytes."""
        while True:
            count, i = read_long(self.buffer, i)
            if count == 0:
                return i
            claimed_end = None
            if count < 0:
                count = -count
                size, i = read_length(self.buffer, i)
                claimed_end = i + size
            # steps_left bounds this loop if the count is bogus.
            for _ in range(count):
                if keyed:
                    i = self.string(i)
                i = self.value(item, i, depth + 1)
            if claimed_end is not None and claimed_end != i:
                raise DecodeError(f"the block that ends at byte {i} claims to end at {claimed_end}")
