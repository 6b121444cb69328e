"""Generate the source of a strict Avro decoder, as straight-line code with one step per field.

In the generated code `b` is the buffer, `i` the offset and `f_<name>` a decoded field. Two things keep it fast:
- Single-byte varints are decoded inline. Longer or invalid ones go to the helpers in varint.py.
- Most steps have no bounds check, because `b[i]` raises IndexError. Slices do not, so one final comparison catches
  their overruns. Lengths and counts are checked against the buffer before allocating.
"""

import dataclasses
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from typing import Any

from epochfence.wire import varint
from epochfence.wire.errors import DecodeError, UnsupportedSchemaError
from epochfence.wire.shapes import (
    UNRECOGNIZED,
    Array,
    Enum,
    Fixed,
    Map,
    Nullable,
    Primitive,
    Record,
    Shape,
    annotation,
    enum_members,
    min_size,
    record_class,
)
from epochfence.wire.source import SourceBuilder, function_name


class DecoderSource(SourceBuilder):
    """Builds the source of a decoder for the `root` record type."""

    def __init__(
        self,
        root: Record,
        classes: Mapping[str, type],
        enums: Mapping[str, type[StrEnum]],
        refuse_unrecognized: bool,
        version: str = "",
    ) -> None:
        """`version` is set for a legacy schema, whose missing fields take their class defaults."""
        super().__init__(function_name("decode", root, version))
        self.classes = classes
        self.enums = enums
        self.refuse_unrecognized = refuse_unrecognized
        self.earlier = bool(version)
        self.functions: set[str] = set()
        self.tables: dict[str, tuple[str, str]] = {}
        for name in ("ONE_BYTE", "read_long", "read_int", "read_length", "read_branch"):
            self.bind(name, getattr(varint, name))
        for helper in (read_symbol, check_count, check_block_end, bad_boolean, DecodeError):
            self.bind(helper.__name__, helper)
        self.bind("new_tuple", tuple.__new__)
        self.entry(root)

    def entry(self, root: Record) -> None:
        self.record_functions(root)
        with self.block(f"def {self.name}(b: bytes, i: int) -> tuple[{root.name}, int]:"):
            with self.block("try:"):
                self.fields(root, "")
            with self.block("except IndexError:"):
                self.line(f'raise DecodeError("{root.name}: the bytes end inside a value") from None')
            with self.block("except UnicodeDecodeError:"):
                self.line(f'raise DecodeError("{root.name}: a string is not UTF-8") from None')
            with self.block("if i > len(b):"):
                self.line(f'raise DecodeError("{root.name}: the bytes end inside a value")')
            self.construction(root, "", "return ", ", i")

    def record_functions(self, shape: Shape, inlined: bool = True) -> None:
        """Emit a function for each nullable or repeated record. Other records are inlined."""
        match shape:
            case Nullable() | Array() | Map():
                self.record_functions(shape.item, inlined=False)
            case Record():
                for field in shape.fields:
                    self.record_functions(field.shape)
                if not inlined and shape.name not in self.functions:
                    self.functions.add(shape.name)
                    with self.block(f"def read_{shape.name}_record(b: bytes, i: int) -> tuple[{shape.name}, int]:"):
                        self.fields(shape, "")
                        self.construction(shape, "", "return ", ", i")
                    self.line()
                    self.line()

    def fields(self, record: Record, prefix: str) -> None:
        """Emit code that reads each field into a local, such as `f_input__offset` for `input.offset`."""
        for field in record.fields:
            self.line(f"# {prefix.replace('__', '.')}{field.name}")
            if isinstance(field.shape, Record):
                path = f"{prefix}{field.name}__"
                self.fields(field.shape, path)
                self.construction(field.shape, path, f"f_{prefix}{field.name} = ", "")
            else:
                self.value(field.shape, f"f_{prefix}{field.name}")

    def construction(self, record: Record, prefix: str, before: str, after: str) -> None:
        """Emit the record's constructor call, between the code fragments `before` and `after`."""
        cls = record_class(record, self.classes, earlier=self.earlier)
        opening, closing = f"{self.bind(record.name, cls)}(", ")"
        if self.earlier and dataclasses.is_dataclass(cls):
            with self.block(f"{before}{opening}"):
                self.listed(f"{field.name}=f_{prefix}{field.name}" for field in record.fields)
            self.line(f"{closing}{after}")
            return
        if cls.__bases__ == (tuple,) and hasattr(cls, "_fields"):
            # Call tuple.__new__ directly to skip the NamedTuple's Python-level constructor.
            opening, closing = f"new_tuple({opening[:-1]}, (", "))"
        with self.block(f"{before}{opening}"):
            self.listed(f"f_{prefix}{field.name}" for field in record.fields)
        self.line(f"{closing}{after}")

    def value(self, shape: Shape, target: str) -> None:
        match shape:
            case Primitive():
                # Each Avro primitive has an emitter method of the same name.
                getattr(self, shape.name)(target)
            case Fixed():
                self.line(f"{target} = b[i : i + {shape.size}]")
                self.line(f"i += {shape.size}")
            case Enum():
                self.enum(shape, target)
            case Nullable():
                self.nullable(shape.item, target)
            case Array():
                self.array(shape.item, target)
            case Map():
                self.map(shape.item, target)
            case Record():
                self.line(f"{target}, i = read_{shape.name}_record(b, i)")

    def string(self, target: str) -> None:
        self.length()
        self.line(f"{target} = b[i:end].decode()")
        self.line("i = end")

    def bytes(self, target: str) -> None:
        self.length()
        self.line(f"{target} = b[i:end]")
        self.line("i = end")

    def length(self) -> None:
        self.line("n = b[i]")
        with self.block("if n & 129:  # negative, or more than one byte"):
            self.line("n, i = read_length(b, i)")
            self.line("end = i + n")
        with self.block("else:"):
            self.line("i += 1")
            self.line("end = i + (n >> 1)")

    def long(self, target: str) -> None:
        self.number(target, "read_long")

    def int(self, target: str) -> None:
        self.number(target, "read_int")

    def number(self, target: str, reader: str) -> None:
        self.line(f"{target} = ONE_BYTE[b[i]]")
        with self.block(f"if {target} is None:"):
            self.line(f"{target}, i = {reader}(b, i)")
        with self.block("else:"):
            self.line("i += 1")

    def boolean(self, target: str) -> None:
        self.line("n = b[i]")
        with self.block("if n > 1:"):
            self.line("raise bad_boolean(i)")
        self.line(f"{target} = n == 1")
        self.line("i += 1")

    def enum(self, enum: Enum, target: str) -> None:
        members = enum_members(enum, self.enums)
        if self.refuse_unrecognized:
            members = tuple(
                None if symbol == UNRECOGNIZED else member for symbol, member in zip(enum.symbols, members, strict=True)
            )
        elif None in members:
            raise UnsupportedSchemaError(f"{self.enums[enum.name].__name__} lacks the symbol {UNRECOGNIZED}")
        if enum.name not in self.tables:
            # Only the indexes 0 to 63 fit in one zigzag byte.
            one_byte = {number << 1: member for number, member in enumerate(members[:64])}
            table = self.bind(enum.name.upper(), tuple(map(one_byte.get, range(256))))
            self.tables[enum.name] = table, self.bind(f"{table}_SYMBOLS", members)
        table, symbols = self.tables[enum.name]
        self.line(f"{target} = {table}[b[i]]")
        with self.block(f"if {target} is None:"):
            self.line(f"{target}, i = read_symbol(b, i, {symbols})")
        with self.block("else:"):
            self.line("i += 1")

    def nullable(self, item: Shape, target: str) -> None:
        self.line("n = b[i]")
        with self.block("if n & 253:  # neither 0 nor 2, the branches in one byte"):
            self.line("n, i = read_branch(b, i)")
        with self.block("else:"):
            self.line("i += 1")
        self.line(f"{target}: {annotation(item)} | None = None")
        with self.block("if n:"):
            self.value(item, target)

    def array(self, item: Shape, target: str) -> None:
        items, item_name = f"items_{target}", f"item_{target}"
        self.line(f"{items}: list[{annotation(item)}] = []")
        with self.items([item], target):
            self.value(item, item_name)
            self.line(f"{items}.append({item_name})")
        self.line(f"{target} = tuple({items})")

    def map(self, item: Shape, target: str) -> None:
        """Emit code that reads a map. For duplicate keys the last value wins, as in other Avro libraries."""
        key, item_name = f"key_{target}", f"item_{target}"
        self.line(f"{target}: dict[str, {annotation(item)}] = {{}}")
        with self.items([Primitive("string"), item], target):
            self.string(key)
            self.value(item, item_name)
            self.line(f"{target}[{key}] = {item_name}")

    @contextmanager
    def items(self, parts: list[Shape], target: str) -> Iterator[None]:
        """Emit the loops over an array's or map's blocks. The `with` body emits the code for one item of `parts`."""
        left, block_end = f"left_{target}", f"end_{target}"
        with self.block("while True:"):
            self.line(f"{left}, i = read_long(b, i)")
            with self.block(f"if {left} == 0:"):
                self.line("break")
            self.line(f"{block_end}: int | None = None")
            with self.block(f"if {left} < 0:  # the block's size in bytes follows"):
                self.line(f"{left} = -{left}")
                self.line("n, i = read_length(b, i)")
                self.line(f"{block_end} = i + n")
            self.line(f"check_count({left}, {sum(map(min_size, parts))}, b, i)")
            with self.block(f"for _ in range({left}):"):
                yield
            with self.block(f"if {block_end} is not None:"):
                self.line(f"check_block_end({block_end}, i)")


def read_symbol(b: bytes, i: int, members: tuple[StrEnum | None, ...]) -> tuple[Any, int]:
    """Slow path for an enum index that is multi-byte, out of range or rejected."""
    n, after = varint.read_int(b, i)
    if not 0 <= n < len(members):
        raise DecodeError(f"the enum at byte {i} has no such symbol")
    member = members[n]
    if member is None:
        raise DecodeError(f"the enum at byte {i} says {UNRECOGNIZED}")
    return member, after


def check_count(count: int, item_size: int, b: bytes, i: int) -> None:
    """Reject a block that declares more items than the remaining bytes can hold."""
    if count * item_size > len(b) - i:
        raise DecodeError(f"the array block before byte {i} claims more items than there are bytes")


def check_block_end(claimed: int, i: int) -> None:
    """Reject a block whose declared size is wrong, since other readers may use that size to skip it."""
    if claimed != i:
        raise DecodeError(f"the array block that ends at byte {i} claims to end at {claimed}")


def bad_boolean(i: int) -> DecodeError:
    return DecodeError(f"the boolean at byte {i} is neither 0 nor 1")
