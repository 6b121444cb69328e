"""Append Avro primitives to a buffer, for encoders compiled with mypyc.

Only compiled modules should import this. Interpreted, it is four times slower than joining precomputed bytes, as
compiler_write.py does.
"""

from typing import Final

from librt.strings import BytesWriter
from mypy_extensions import i64, u8

from epochfence.wire.errors import EncodeError

_INT_MIN: Final = -(1 << 31)
_INT_MAX: Final = (1 << 31) - 1


def put_long(writer: BytesWriter, value: i64) -> None:
    """Append a zigzag varint. Raises ValueError if the value exceeds 64 bits."""
    zigzag: i64 = (value << 1) ^ (value >> 63)
    while zigzag & -128:
        writer.append(u8(zigzag & 127 | 128))
        zigzag = zigzag >> 7 & 0x1FF_FFFF_FFFF_FFFF  # an unsigned shift
    writer.append(u8(zigzag))


def put_int(writer: BytesWriter, value: i64) -> None:
    if not _INT_MIN <= value <= _INT_MAX:
        raise EncodeError("a number does not fit in 32 bits")
    put_long(writer, value)


def put_symbol(writer: BytesWriter, symbols: tuple[object, ...], value: object) -> None:
    """Append the index of an enum's symbol. Raises KeyError if it has none."""
    # The usual symbols come first, so comparing their addresses is faster than hashing the value.
    for index in range(len(symbols)):
        if symbols[index] is value:
            put_long(writer, index)
            return
    if value not in symbols:
        raise KeyError(value)
    put_long(writer, symbols.index(value))  # a plain string


def put_bytes(writer: BytesWriter, value: bytes) -> None:
    put_long(writer, len(value))
    writer.write(value)


def put_string(writer: BytesWriter, value: str) -> None:
    put_bytes(writer, value.encode())
