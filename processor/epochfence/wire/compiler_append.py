"""Generate Avro encoder source for compilation with mypyc.

The generated code appends each field of a record `r` to one buffer `w`, for example `put_long(w, f_epoch)`. It produces
the same bytes as the encoders of compiler_write.py, which are faster when interpreted. Avro writes the byte 0 for null
and to end an array or map, and 2 before a nullable's value.
"""

from collections.abc import Mapping
from enum import StrEnum

from epochfence.wire import appending, shapes
from epochfence.wire.errors import EncodeError
from epochfence.wire.shapes import Array, Enum, Map, Nullable, Primitive, Record, Shape
from epochfence.wire.source import SourceBuilder, codec_function_name


class AppendingEncoderSource(SourceBuilder):
    def __init__(self, root: Record, enums: Mapping[str, type[StrEnum]], version: str = "") -> None:
        super().__init__(codec_function_name("encode", root, version))
        self.enums = enums
        for name in ("BytesWriter", "put_long", "put_int", "put_symbol", "put_bytes", "put_string"):
            self.bind(name, getattr(appending, name))
        self.bind("EncodeError", EncodeError)
        self.emit_record_function(root)
        with self.block(f"def {self.name}(r: {root.name}) -> bytes:"):
            self.line("w = BytesWriter()")
            with self.block("try:"):
                self.line(f"put_{root.name}(w, r)")
            with self.block("except KeyError:"):
                self.line(f'raise EncodeError("{root.name}: a value is not one of the symbols of its enum") from None')
            with self.block("except (EncodeError, UnicodeEncodeError):"):
                self.line("raise")
            with self.block("except ValueError:  # what machine code says of a number that is too large for it"):
                self.line(f'raise EncodeError("{root.name}: a number does not fit in 64 bits") from None')
            self.line("return w.getvalue()")

    def emit_record_function(self, record: Record) -> None:
        """Emit `put_<Record>` once, after the functions of its nested records."""
        if record.name in self.emitted_functions:
            return
        self.emitted_functions.add(record.name)
        for field in record.fields:
            self.emit_nested_functions(field.shape)
        with self.block(f"def put_{record.name}(w: BytesWriter, r: {record.name}) -> None:"):
            for field in record.fields:
                self.line(f"f_{field.name} = r.{field.name}")
                self.emit_value(field.shape, f"f_{field.name}")
        self.line()
        self.line()

    def emit_nested_functions(self, shape: Shape) -> None:
        match shape:
            case Nullable() | Array() | Map():
                self.emit_nested_functions(shape.item)
            case Record():
                self.emit_record_function(shape)

    def emit_value(self, shape: Shape, name: str) -> None:
        match shape:
            case Primitive(name="boolean"):
                self.line(f"w.append(1 if {name} else 0)")
            case Primitive() | Record():
                self.line(f"put_{shape.name}(w, {name})")
            case Enum():
                symbols = self.bind(shape.name.upper(), shapes.get_enum_members(shape, self.enums))
                self.line(f"put_symbol(w, {symbols}, {name})")
            case Nullable():
                with self.block(f"if {name} is None:"):
                    self.line("w.append(0)")
                with self.block("else:"):
                    self.line("w.append(2)")
                    self.emit_value(shape.item, name)
            case Array():
                with self.block(f"if {name}:"):
                    self.line(f"put_long(w, len({name}))")
                    with self.block(f"for item_{name} in {name}:"):
                        self.emit_value(shape.item, f"item_{name}")
                self.line("w.append(0)")
            case Map():
                with self.block(f"if {name}:"):
                    self.line(f"put_long(w, len({name}))")
                    with self.block(f"for key_{name}, item_{name} in {name}.items():"):
                        self.line(f"put_string(w, key_{name})")
                        self.emit_value(shape.item, f"item_{name}")
                self.line("w.append(0)")
