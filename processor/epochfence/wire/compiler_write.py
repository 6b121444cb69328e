"""Generate the source of an Avro encoder, optimized for interpreted Python.

The generated code unpacks a record `r` into locals `f_<name>` and calls `b"".join` once. Enum symbols and small
integers are looked up already encoded: `SMALL[n]` is the varint for `n`, and `SOME_SMALL[n]` prefixes it with the
non-null union tag. As in other Avro libraries, varints are minimal and each array is a single block.
"""

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any

from epochfence.wire import shapes, varint
from epochfence.wire.errors import EncodeError
from epochfence.wire.shapes import Array, Enum, Map, Nullable, Primitive, Record, Shape
from epochfence.wire.source import SourceBuilder, codec_function_name

NULL_TAG, NON_NULL_TAG = b"\x00", b"\x02"  # the branches of ["null", X]
SOME_SMALL = tuple(NON_NULL_TAG + number for number in varint.SMALL)
LIMIT = varint.SMALL_LIMIT


class EncoderSource(SourceBuilder):
    def __init__(
        self, root: Record, classes: Mapping[str, type], enums: Mapping[str, type[StrEnum]], version: str = ""
    ) -> None:
        super().__init__(codec_function_name("encode", root, version))
        self.classes = classes
        self.enums = enums
        self.table_names: dict[tuple[str, bytes], str] = {}
        for name in ("SMALL", "write_long", "write_int"):
            self.bind(name, getattr(varint, name))
        self.bind("SOME_SMALL", SOME_SMALL)
        self.bind("EncodeError", EncodeError)
        self.emit_entry_point(root)

    def bind_symbol_table(self, enum: Enum, union_tag: bytes) -> str:
        """Bind a symbol-to-bytes table and return its name. With a `union_tag` prefix, the table also encodes None."""
        if (enum.name, union_tag) not in self.table_names:
            members = shapes.get_enum_members(enum, self.enums) if enum.name in self.enums else enum.symbols
            table: dict[str | None, bytes] = {None: NULL_TAG} if union_tag else {}
            table |= {member: union_tag + varint.SMALL[n] for n, member in enumerate(members) if member is not None}
            name = f"SOME_{enum.name.upper()}" if union_tag else enum.name.upper()
            self.table_names[enum.name, union_tag] = self.bind(name, table)
        return self.table_names[enum.name, union_tag]

    def emit_entry_point(self, root: Record) -> None:
        self.emit_item_functions(root)
        with self.block(f"def {self.name}(r: {root.name}) -> bytes:"):
            with self.block("try:"):
                self.emit_unpack(root, source="r", prefix="")
                self.emit_return(self.build_record_exprs(root, prefix=""))
            with self.block("except KeyError:"):
                self.line(f'raise EncodeError("{root.name}: a value is not one of the symbols of its enum") from None')

    def emit_item_functions(self, shape: Shape) -> None:
        """Emit a function for each nullable record and each array or map item type. Everything else is inlined."""
        match shape:
            case Nullable(item=Record() as item) | Array(item=item) | Map(item=item):
                self.emit_item_functions(item)
                self.emit_item_function(item)
            case Nullable():
                self.emit_item_functions(shape.item)
            case Record():
                for field in shape.fields:
                    self.emit_item_functions(field.shape)

    def emit_item_function(self, item: Shape) -> None:
        name = item_writer_name(item)
        if name in self.emitted_functions:
            return
        self.emitted_functions.add(name)
        with self.block(f"def {name}(r: {shapes.to_annotation(item)}) -> bytes:"):
            if isinstance(item, Record):
                self.emit_unpack(item, source="r", prefix="")
                self.emit_return(self.build_record_exprs(item, prefix=""))
            else:
                self.emit_return(self.build_value_exprs(item, "r"))
        self.line()
        self.line()

    def emit_return(self, parts: list[str]) -> None:
        with self.block('return b"".join(('):
            self.comma_lines(parts)
        self.line("))")

    def emit_unpack(self, record: Record, source: str, prefix: str) -> None:
        """Emit code that reads all fields into locals, such as `f_input__offset` for the nested `input.offset`."""
        names = [f"f_{prefix}{field.name}" for field in record.fields]
        cls = shapes.get_record_class(record, self.classes) if record.name in self.classes else object
        if issubclass(cls, tuple) and names:
            with self.block("("):
                self.comma_lines(names)
            self.line(f") = {source}")
        else:
            for name, field in zip(names, record.fields, strict=True):
                self.line(f"{name} = {source}.{field.name}")
        for name, field in zip(names, record.fields, strict=True):
            if isinstance(field.shape, Record):
                self.emit_unpack(field.shape, name, f"{prefix}{field.name}__")

    def build_record_exprs(self, record: Record, prefix: str) -> list[str]:
        parts: list[str] = []
        for field in record.fields:
            if isinstance(field.shape, Record):
                parts += self.build_record_exprs(field.shape, f"{prefix}{field.name}__")
            else:
                parts += self.build_value_exprs(field.shape, f"f_{prefix}{field.name}")
        return parts

    def build_value_exprs(self, shape: Shape, name: str) -> list[str]:
        """Return expressions that, concatenated, encode the variable `name`. Emit any statements they depend on."""
        match shape:
            case Primitive(name="long" | "int"):
                return [f"SMALL[{name}] if 0 <= {name} < {LIMIT} else write_{shape.name}({name})"]
            case Primitive(name="boolean"):
                return [f'b"\\x01" if {name} else b"\\x00"']
            case Primitive(name="string"):
                self.line(f"utf8_{name} = {name}.encode()")
                return [f"SMALL[n] if (n := len(utf8_{name})) < {LIMIT} else write_long(n)", f"utf8_{name}"]
            case Primitive():
                return [f"SMALL[n] if (n := len({name})) < {LIMIT} else write_long(n)", name]
            case Enum():
                return [f"{self.bind_symbol_table(shape, b'')}[{name}]"]
            case Nullable():
                return self.build_nullable_exprs(shape.item, name)
            case Array():
                items = f'b"".join((write_long(len({name})), *map({item_writer_name(shape.item)}, {name}), b"\\x00"))'
                return [f'{items} if {name} else b"\\x00"']
            case Map():
                self.bind("write_map", write_map)
                return [f'write_map({name}, {item_writer_name(shape.item)}) if {name} else b"\\x00"']
            case Record():
                return [f"{item_writer_name(shape)}({name})"]

    def build_nullable_exprs(self, item: Shape, name: str) -> list[str]:
        match item:
            case Primitive(name="long" | "int"):
                non_null = f'SOME_SMALL[{name}] if 0 <= {name} < {LIMIT} else b"\\x02" + write_{item.name}({name})'
                return [f'b"\\x00" if {name} is None else {non_null}']
            case Primitive(name="string" | "bytes"):
                with self.block(f"if {name} is None:"):
                    self.line(f'head_{name}, body_{name} = b"\\x00", b""')
                with self.block("else:"):
                    self.line(f"body_{name} = {name}{'.encode()' if item.name == 'string' else ''}")
                    self.line(f"n = len(body_{name})")
                    self.line(f'head_{name} = SOME_SMALL[n] if n < {LIMIT} else b"\\x02" + write_long(n)')
                return [f"head_{name}", f"body_{name}"]
            case Enum():
                return [f"{self.bind_symbol_table(item, NON_NULL_TAG)}[{name}]"]
            case _:
                with self.block(f"if {name} is None:"):
                    self.line(f'some_{name} = b"\\x00"')
                with self.block("else:"):
                    parts = ", ".join(self.build_value_exprs(item, name))
                    self.line(f'some_{name} = b"".join((b"\\x02", {parts}))')
                return [f"some_{name}"]


def item_writer_name(item: Shape) -> str:
    match item:
        case Record() | Enum():
            return f"write_{item.name}_item"
        case Primitive():
            return f"write_{item.name}_primitive"
        case Nullable():
            return f"{item_writer_name(item.item)}_or_null"
        case Array():
            return f"{item_writer_name(item.item)}_array"
        case Map():
            return f"{item_writer_name(item.item)}_map"


def write_map(items: Mapping[str, Any], write_item: Callable[[Any], bytes]) -> bytes:
    """Encode a non-empty map as a single block."""
    parts = [varint.write_long(len(items))]
    for key, item in items.items():
        encoded_key = key.encode()
        parts += (varint.write_long(len(encoded_key)), encoded_key, write_item(item))
    return b"".join((*parts, NULL_TAG))
