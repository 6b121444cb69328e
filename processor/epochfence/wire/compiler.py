"""Generate Python encoders and decoders from Avro schemas.

Generated code is twice as fast as a library that goes through dicts. tests/processor/property/test_compiled_codec.py
checks it against fastavro and `avro`. Each generated function exposes its code as `.source`.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Any, Protocol, cast

from epochfence.wire.compiler_write import EncoderSource
from epochfence.wire.shapes import parse_record


class Decoder(Protocol):
    """Decodes one value at a non-negative offset and returns `(value, next_offset)`.

    On any input it raises only DecodeError, and its running time is bounded by the buffer's length.
    """

    source: str

    def __call__(self, buffer: bytes, offset: int, /) -> tuple[Any, int]: ...


class Encoder(Protocol):
    """Encodes a value as Avro, without a schema header.

    Raises EncodeError for an out-of-range integer or an unknown enum symbol.
    """

    source: str

    def __call__(self, value: Any, /) -> bytes: ...


def compile_encoder(
    schema: Mapping[str, Any],
    classes: Mapping[str, type] | None = None,
    enums: Mapping[str, type[StrEnum]] | None = None,
) -> Encoder:
    """Generate an encoder for a record schema given as parsed JSON.

    The encoder reads attributes by field name and does not check their types. `classes` and `enums`, keyed by
    unqualified Avro type name, are optimizations: they enable NamedTuple unpacking and faster symbol lookup.

    Raises UnsupportedSchemaError if the schema uses an unsupported type or does not match the classes.
    """
    record = parse_record(schema)
    return cast(Encoder, EncoderSource(record, classes or {}, enums or {}).build_function())
