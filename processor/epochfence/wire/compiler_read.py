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

from epochfence.wire import shapes, varint
from epochfence.wire.errors import DecodeError, UnsupportedSchemaError
from epochfence.wire.shapes import UNRECOGNIZED, Array, Enum, Map, Nullable, Primitive, Record, Shape
from epochfence.wire.source import SourceBuilder, codec_function_name


class DecoderSource(SourceBuilder):
    def __init__(
        self,
        root: Record,
        classes: Mapping[str, type],
        enums: Mapping[str, type[StrEnum]],
        reject_unrecognized: bool,
        version: str = "",
    ) -> None:
        """Raises UnsupportedSchemaError if the schema does not match the classes.

        `classes` and `enums` are keyed by unqualified Avro type name. With `reject_unrecognized`, the fallback symbol
        UNRECOGNIZED raises DecodeError. `version` is set for a legacy schema, whose missing fields take their defaults.
        """
        super().__init__(codec_function_name("decode", root, version))
        self.classes = classes
        self.enums = enums
        self.reject_unrecognized = reject_unrecognized
        self.is_legacy = bool(version)
        self.table_names_by_enum: dict[str, tuple[str, str]] = {}
        for name in ("read_long", "read_int", "read_length", "read_branch"):
            self.bind(name, getattr(varint, name))
        for helper in (read_symbol, check_count, check_block_end, bad_boolean, DecodeError):
            self.bind(helper.__name__, helper)
        self.bind("new_tuple", tuple.__new__)
        self.emit_entry_point(root)

    def emit_entry_point(self, root: Record) -> None:
        self.emit_record_functions(root)
        with self.block(f"def {self.name}(b: bytes, i: int) -> tuple[{root.name}, int]:"):
            with self.block("try:"):
                self.emit_fields(root, prefix="")
            with self.block("except IndexError:"):
                self.line(f'raise DecodeError("{root.name}: the bytes end inside a value") from None')
            with self.block("except UnicodeDecodeError:"):
                self.line(f'raise DecodeError("{root.name}: a string is not UTF-8") from None')
            with self.block("if i > len(b):"):
                self.line(f'raise DecodeError("{root.name}: the bytes end inside a value")')
            self.emit_constructor(root, prefix="", before="return ", after=", i")

    def emit_record_functions(self, shape: Shape, inlined: bool = True) -> None:
        """Emit a function for each nullable or repeated record. Other records are inlined."""
        match shape:
            case Nullable() | Array() | Map():
                self.emit_record_functions(shape.item, inlined=False)
            case Record():
                for field in shape.fields:
                    self.emit_record_functions(field.shape)
                if not inlined and shape.name not in self.emitted_functions:
                    self.emitted_functions.add(shape.name)
                    with self.block(f"def read_{shape.name}_record(b: bytes, i: int) -> tuple[{shape.name}, int]:"):
                        self.emit_fields(shape, prefix="")
                        self.emit_constructor(shape, prefix="", before="return ", after=", i")
                    self.line()
                    self.line()

    def emit_fields(self, record: Record, prefix: str) -> None:
        """Emit code that reads each field into a local, such as `f_input__offset` for `input.offset`."""
        for field in record.fields:
            self.line(f"# {prefix.replace('__', '.')}{field.name}")
            if isinstance(field.shape, Record):
                path = f"{prefix}{field.name}__"
                self.emit_fields(field.shape, path)
                self.emit_constructor(field.shape, path, before=f"f_{prefix}{field.name} = ", after="")
            else:
                self.emit_value(field.shape, f"f_{prefix}{field.name}")

    def emit_constructor(self, record: Record, prefix: str, before: str, after: str) -> None:
        """Emit the record's constructor call, between the code fragments `before` and `after`."""
        cls = shapes.get_record_class(record, self.classes, is_legacy=self.is_legacy)
        class_name = self.bind(record.name, cls)
        opening, closing = f"{class_name}(", ")"
        arguments = [f"f_{prefix}{field.name}" for field in shapes.sort_as_in_class(record, cls)]
        if self.is_legacy and dataclasses.is_dataclass(cls):
            # Use keywords, because the class may have gained fields since this version.
            arguments = [f"{field.name}=f_{prefix}{field.name}" for field in record.fields]
        elif cls.__bases__ == (tuple,) and hasattr(cls, "_fields"):
            # Call tuple.__new__ directly to skip the NamedTuple's Python-level constructor.
            opening, closing = f"new_tuple({class_name}, (", "))"
        with self.block(f"{before}{opening}"):
            self.comma_lines(arguments)
        self.line(f"{closing}{after}")

    def emit_value(self, shape: Shape, target: str) -> None:
        match shape:
            case Primitive(name="long" | "int"):
                self.emit_number(target, shape.name)
            case Primitive(name="boolean"):
                self.emit_boolean(target)
            case Primitive():
                self.emit_length_prefixed(target, is_string=shape.name == "string")
            case Enum():
                self.emit_enum(shape, target)
            case Nullable():
                self.emit_nullable(shape.item, target)
            case Array():
                self.emit_array(shape.item, target)
            case Map():
                self.emit_map(shape.item, target)
            case Record():
                self.line(f"{target}, i = read_{shape.name}_record(b, i)")

    def emit_length_prefixed(self, target: str, *, is_string: bool) -> None:
        self.line("n = b[i]")
        with self.block("if n & 129:  # negative, or more than one byte"):
            self.line("n, i = read_length(b, i)")
            self.line("end = i + n")
        with self.block("else:"):
            self.line("i += 1")
            self.line("end = i + (n >> 1)")
        self.line(f"{target} = b[i:end].decode()" if is_string else f"{target} = b[i:end]")
        self.line("i = end")

    def emit_number(self, target: str, type_name: str) -> None:
        self.line("n = b[i]")
        with self.block("if n & 129:  # negative, or more than one byte"):
            self.line(f"{target}, i = read_{type_name}(b, i)")
        with self.block("else:"):
            self.line(f"{target} = n >> 1")
            self.line("i += 1")

    def emit_boolean(self, target: str) -> None:
        self.line("n = b[i]")
        with self.block("if n > 1:"):
            self.line("raise bad_boolean(i)")
        self.line(f"{target} = n == 1")
        self.line("i += 1")

    def emit_enum(self, enum: Enum, target: str) -> None:
        members = shapes.get_enum_members(enum, self.enums)
        if self.reject_unrecognized:
            members = tuple(None if member == UNRECOGNIZED else member for member in members)
        elif None in members:
            raise UnsupportedSchemaError(f"{self.enums[enum.name].__name__} lacks the symbol {UNRECOGNIZED}")
        if enum.name not in self.table_names_by_enum:
            # Only the indexes 0 to 63 fit in one zigzag byte.
            members_by_byte = {index << 1: member for index, member in enumerate(members[:64])}
            table = self.bind(enum.name.upper(), tuple(map(members_by_byte.get, range(256))))
            self.table_names_by_enum[enum.name] = table, self.bind(f"{table}_SYMBOLS", members)
        table, symbols = self.table_names_by_enum[enum.name]
        self.line(f"{target} = {table}[b[i]]")
        with self.block(f"if {target} is None:"):
            self.line(f"{target}, i = read_symbol(b, i, {symbols})")
        with self.block("else:"):
            self.line("i += 1")

    def emit_nullable(self, item: Shape, target: str) -> None:
        self.line("n = b[i]")
        with self.block("if n & 253:  # neither 0 nor 2, the branches in one byte"):
            self.line("n, i = read_branch(b, i)")
        with self.block("else:"):
            self.line("i += 1")
        self.line(f"{target}: {shapes.to_annotation(item)} | None = None")
        with self.block("if n:"):
            self.emit_value(item, target)

    def emit_array(self, item: Shape, target: str) -> None:
        items, item_name = f"items_{target}", f"item_{target}"
        self.line(f"{items}: list[{shapes.to_annotation(item)}] = []")
        with self.item_loop([item], target):
            self.emit_value(item, item_name)
            self.line(f"{items}.append({item_name})")
        self.line(f"{target} = tuple({items})")

    def emit_map(self, item: Shape, target: str) -> None:
        """Emit code that reads a map. For duplicate keys the last value wins, as in other Avro libraries."""
        key, item_name = f"key_{target}", f"item_{target}"
        self.line(f"{target}: dict[str, {shapes.to_annotation(item)}] = {{}}")
        with self.item_loop([Primitive("string"), item], target):
            self.emit_length_prefixed(key, is_string=True)
            self.emit_value(item, item_name)
            self.line(f"{target}[{key}] = {item_name}")

    @contextmanager
    def item_loop(self, parts: list[Shape], target: str) -> Iterator[None]:
        """Emit the loops over an array's or map's blocks. The `with` body emits the code for one item of `parts`."""
        count, block_end = f"left_{target}", f"end_{target}"
        with self.block("while True:"):
            self.line(f"{count}, i = read_long(b, i)")
            with self.block(f"if {count} == 0:"):
                self.line("break")
            self.line(f"{block_end}: int | None = None")
            with self.block(f"if {count} < 0:  # the block's size in bytes follows"):
                self.line(f"{count} = -{count}")
                self.line("n, i = read_length(b, i)")
                self.line(f"{block_end} = i + n")
            self.line(f"check_count({count}, {sum(map(shapes.min_encoded_size, parts))}, b, i)")
            with self.block(f"for _ in range({count}):"):
                yield
            with self.block(f"if {block_end} is not None:"):
                self.line(f"check_block_end({block_end}, i)")


def read_symbol(buffer: bytes, offset: int, members: tuple[StrEnum | None, ...]) -> tuple[Any, int]:
    """Slow path for an enum index that is multi-byte, out of range or rejected."""
    index, next_offset = varint.read_int(buffer, offset)
    if not 0 <= index < len(members):
        raise DecodeError(f"the enum at byte {offset} has no such symbol")
    member = members[index]
    if member is None:
        raise DecodeError(f"the enum at byte {offset} says {UNRECOGNIZED}")
    return member, next_offset


def check_count(count: int, item_size: int, buffer: bytes, offset: int) -> None:
    if count * item_size > len(buffer) - offset:
        raise DecodeError(f"the array block before byte {offset} claims more items than there are bytes")


def check_block_end(declared_end: int, offset: int) -> None:
    """Reject a block whose declared size is wrong, since other readers may use that size to skip it."""
    if declared_end != offset:
        raise DecodeError(f"the array block that ends at byte {offset} claims to end at {declared_end}")


def bad_boolean(offset: int) -> DecodeError:
    return DecodeError(f"the boolean at byte {offset} is neither 0 nor 1")
