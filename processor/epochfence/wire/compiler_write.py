"""Generate the source of an Avro encoder, optimized for interpreted Python.

The generated code unpacks a record `r` into locals `f_<name>` and calls `b"".join` once. Enum symbols and small
integers are looked up already encoded: `SMALL[n]` is the varint for `n`, and `SOME_SMALL[n]` prefixes it with the
non-null union tag. As in other Avro libraries, varints are minimal and each array is a single block.
"""

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any

from epochfence.wire import varint
from epochfence.wire.errors import EncodeError
from epochfence.wire.shapes import (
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
    record_class,
)
from epochfence.wire.source import SourceBuilder, function_name

NULL, SOME = b"\x00", b"\x02"  # the branches of ["null", X]
SOME_SMALL = tuple(SOME + number for number in varint.SMALL)
LIMIT = varint.SMALL_LIMIT


class SymbolSource(SourceBuilder):
    """A source builder with lookup tables of encoded enum symbols."""

    def __init__(self, name: str, enums: Mapping[str, type[StrEnum]]) -> None:
        super().__init__(name)
        self.enums = enums
        self.tables: dict[tuple[str, bytes], str] = {}

    def symbols(self, enum: Enum, branch: bytes) -> str:
        """Bind a symbol-to-bytes table and return its name. With a `union_tag` prefix, the table also encodes None."""
        if (enum.name, branch) not in self.tables:
            members = enum_members(enum, self.enums) if enum.name in self.enums else enum.symbols
            table: dict[str | None, bytes] = {None: NULL} if branch else {}
            table |= {member: branch + varint.SMALL[n] for n, member in enumerate(members) if member is not None}
            name = f"SOME_{enum.name.upper()}" if branch else enum.name.upper()
            self.tables[enum.name, branch] = self.bind(name, table)
        return self.tables[enum.name, branch]


class EncoderSource(SymbolSource):
    """Builds the source of an encoder for the `root` record type."""

    def __init__(
        self, root: Record, classes: Mapping[str, type], enums: Mapping[str, type[StrEnum]], version: str = ""
    ) -> None:
        super().__init__(function_name("encode", root, version), enums)
        self.classes = classes
        self.functions: set[str] = set()
        for name in ("SMALL", "write_long", "write_int"):
            self.bind(name, getattr(varint, name))
        self.bind("SOME_SMALL", SOME_SMALL)
        self.bind("join", b"".join)
        self.bind("wrong_size", wrong_size)
        self.bind("EncodeError", EncodeError)
        self.entry(root)

    def entry(self, root: Record) -> None:
        self.item_functions(root)
        with self.block(f"def {self.name}(r: {root.name}) -> bytes:"):
            with self.block("try:"):
                self.unpack(root, "r", "")
                self.returned(self.parts(root, ""))
            with self.block("except KeyError:"):
                self.line(f'raise EncodeError("{root.name}: a value is not one of the symbols of its enum") from None')

    def item_functions(self, shape: Shape) -> None:
        """Emit a function for each nullable record and each array or map item type. Everything else is inlined."""
        match shape:
            case Nullable(item=Record() as item) | Array(item=item) | Map(item=item):
                self.item_functions(item)
                self.item_function(item)
            case Nullable():
                self.item_functions(shape.item)
            case Record():
                for field in shape.fields:
                    self.item_functions(field.shape)

    def item_function(self, item: Shape) -> None:
        name = writer_name(item)
        if name in self.functions:
            return
        self.functions.add(name)
        with self.block(f"def {name}(r: {annotation(item)}) -> bytes:"):
            if isinstance(item, Record):
                self.unpack(item, "r", "")
                self.returned(self.parts(item, ""))
            else:
                self.returned(self.value(item, "r"))
        self.line()
        self.line()

    def returned(self, parts: list[str]) -> None:
        with self.block('return b"".join(('):
            self.listed(parts)
        self.line("))")

    def unpack(self, record: Record, source: str, prefix: str) -> None:
        """Emit code that reads all fields into locals, such as `f_input__offset` for the nested `input.offset`."""
        names = [f"f_{prefix}{field.name}" for field in record.fields]
        cls = record_class(record, self.classes) if record.name in self.classes else object
        if issubclass(cls, tuple) and names:
            with self.block("("):
                self.listed(names)
            self.line(f") = {source}")
        else:
            for name, field in zip(names, record.fields, strict=True):
                self.line(f"{name} = {source}.{field.name}")
        for name, field in zip(names, record.fields, strict=True):
            if isinstance(field.shape, Record):
                self.unpack(field.shape, name, f"{prefix}{field.name}__")

    def parts(self, record: Record, prefix: str) -> list[str]:
        parts: list[str] = []
        for field in record.fields:
            if isinstance(field.shape, Record):
                parts += self.parts(field.shape, f"{prefix}{field.name}__")
            else:
                parts += self.value(field.shape, f"f_{prefix}{field.name}")
        return parts

    def value(self, shape: Shape, name: str) -> list[str]:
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
            case Fixed():
                with self.block(f"if len({name}) != {shape.size}:"):
                    self.line(f'raise wrong_size("{shape.name}", {shape.size})')
                return [name]
            case Enum():
                return [f"{self.symbols(shape, b'')}[{name}]"]
            case Nullable():
                return self.nullable(shape.item, name)
            case Array():
                items = f'b"".join((write_long(len({name})), *map({writer_name(shape.item)}, {name}), b"\\x00"))'
                return [f'{items} if {name} else b"\\x00"']
            case Map():
                self.bind("write_map", write_map)
                return [f'write_map({name}, {writer_name(shape.item)}) if {name} else b"\\x00"']
            case Record():
                return [f"{writer_name(shape)}({name})"]

    def nullable(self, item: Shape, name: str) -> list[str]:
        match item:
            case Primitive(name="long" | "int"):
                some = f'SOME_SMALL[{name}] if 0 <= {name} < {LIMIT} else b"\\x02" + write_{item.name}({name})'
                return [f'b"\\x00" if {name} is None else {some}']
            case Primitive(name="string" | "bytes"):
                with self.block(f"if {name} is None:"):
                    self.line(f'head_{name}, body_{name} = b"\\x00", b""')
                with self.block("else:"):
                    self.line(f"body_{name} = {name}{'.encode()' if item.name == 'string' else ''}")
                    self.line(f"n = len(body_{name})")
                    self.line(f'head_{name} = SOME_SMALL[n] if n < {LIMIT} else b"\\x02" + write_long(n)')
                return [f"head_{name}", f"body_{name}"]
            case Enum():
                return [f"{self.symbols(item, SOME)}[{name}]"]
            case _:
                with self.block(f"if {name} is None:"):
                    self.line(f'some_{name} = b"\\x00"')
                with self.block("else:"):
                    parts = ", ".join(self.value(item, name))
                    self.line(f'some_{name} = b"".join((b"\\x02", {parts}))')
                return [f"some_{name}"]


def writer_name(item: Shape) -> str:
    match item:
        case Record() | Enum() | Fixed():
            return f"write_{item.name}_item"
        case Primitive():
            return f"write_{item.name}_primitive"
        case Nullable():
            return f"{writer_name(item.item)}_or_null"
        case Array():
            return f"{writer_name(item.item)}_array"
        case Map():
            return f"{writer_name(item.item)}_map"


def write_map(items: Mapping[str, Any], write_item: Callable[[Any], bytes]) -> bytes:
    """Encode a non-empty map as a single block."""
    parts = [varint.write_long(len(items))]
    for key, item in items.items():
        name = key.encode()
        parts += (varint.write_long(len(name)), name, write_item(item))
    return b"".join((*parts, NULL))


def wrong_size(name: str, size: int) -> EncodeError:
    return EncodeError(f"a {name} must have {size} bytes")
