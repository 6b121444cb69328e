"""Compiles decoders and encoders from the schemas.

They are on the hot path, where a library's dictionaries take twice as long. They give the same bytes as fastavro and
the official `avro`; tests/property/test_compiled_codec.py proves it. Each function keeps its Python text in the
attribute `source`.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Protocol, cast

from epochfence.wire.compiler_read import DecoderSource
from epochfence.wire.compiler_write import EncoderSource
from epochfence.wire.errors import DecodeError, EncodeError, UnsupportedSchemaError
from epochfence.wire.shapes import parse_record

__all__ = [
    "DecodeError",
    "Decoder",
    "EncodeError",
    "Encoder",
    "UnsupportedSchemaError",
    "compile_decoder",
    "compile_encoder",
]


class Decoder(Protocol):
    """(buffer, offset) -> (value, offset after it). The offset is 0 or more.

    For any bytes it raises only DecodeError. Its time is limited by the length of the buffer.
    """

    source: str

    def __call__(self, buffer: bytes, offset: int, /) -> tuple[Any, int]: ...


class Encoder(Protocol):
    """value -> its Avro bytes, without a header.

    Raises EncodeError for a number that is too large, a fixed of another size, or an unknown symbol.
    """

    source: str

    def __call__(self, value: Any, /) -> bytes: ...


def compile_decoder(
    schema: Mapping[str, Any],
    classes: Mapping[str, type],
    enums: Mapping[str, type[StrEnum]],
    *,
    refuse_unrecognized: bool = False,
) -> Decoder:
    """A decoder for the values of a record schema, as `json.loads` gives it.

    `classes` and `enums` have the names of types without their namespace. A record becomes `classes[name](...)` with
    its fields in the schema's order. An enum becomes the member with the symbol's value, and an array becomes a tuple.
    With `refuse_unrecognized` the symbol UNRECOGNIZED raises DecodeError, as the inputs of a processor need.

    The caller checks that the whole buffer was used. Raises UnsupportedSchemaError if the schema has an unsupported
    shape or does not fit its classes.
    """
    record = parse_record(schema)
    return cast(Decoder, DecoderSource(record, classes, enums, refuse_unrecognized).function())


def compile_encoder(
    schema: Mapping[str, Any],
    classes: Mapping[str, type] | None = None,
    enums: Mapping[str, type[StrEnum]] | None = None,
) -> Encoder:
    """An encoder for the values of a record schema, as `json.loads` gives it.

    It reads attributes by the names of the fields. If `classes` has a NamedTuple, it unpacks the value, which is
    faster. Values must have the right types. `enums` makes the lookup of symbols faster; without it any StrEnum or
    string works. Raises UnsupportedSchemaError like `compile_decoder`.
    """
    record = parse_record(schema)
    return cast(Encoder, EncoderSource(record, classes or {}, enums or {}).function())
