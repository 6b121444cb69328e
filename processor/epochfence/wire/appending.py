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


def put_long(w: BytesWriter, value: i64) -> None:
    """Append a zigzag varint. Raises ValueError if the value exceeds 64 bits."""
    n: i64 = (value << 1) ^ (value >> 63)
    while n & -128:
        w.append(u8(n & 127 | 128))
        n = n >> 7 & 0x1FF_FFFF_FFFF_FFFF  # an unsigned shift
    w.append(u8(n))


def put_int(w: BytesWriter, value: i64) -> None:
    if not _INT_MIN <= value <= _INT_MAX:
        raise EncodeError("a number does not fit in 32 bits")
    put_long(w, value)


def put_bytes(w: BytesWriter, value: bytes) -> None:
    put_long(w, len(value))
    w.write(value)


def put_string(w: BytesWriter, value: str) -> None:
    put_bytes(w, value.encode())
