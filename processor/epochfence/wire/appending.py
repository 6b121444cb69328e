"""Functions for an encoder in compiled code: each appends a value to one buffer.

Interpreted, they take four times as long as looking up finished bytes and joining them (compiler_write.py). So only
code that hatch_build.py compiles imports this module.
"""

from typing import Final

from librt.strings import BytesWriter
from mypy_extensions import i64, u8

from epochfence.wire.errors import EncodeError

_INT_MIN: Final = -(1 << 31)
_INT_MAX: Final = (1 << 31) - 1


def put_long(w: BytesWriter, value: i64) -> None:
    """Append a number: zigzag, seven bits in each byte. Raises ValueError for more than 64 bits."""
    n: i64 = (value << 1) ^ (value >> 63)
    while n & -128:
        w.append(u8(n & 127 | 128))
        n = n >> 7 & 0x1FF_FFFF_FFFF_FFFF  # an unsigned shift
    w.append(u8(n))


def put_int(w: BytesWriter, value: i64) -> None:
    """Append a 32-bit number. Raises EncodeError if it is larger."""
    if not _INT_MIN <= value <= _INT_MAX:
        raise EncodeError("a number does not fit in 32 bits")
    put_long(w, value)


def put_bytes(w: BytesWriter, value: bytes) -> None:
    """Append the length, then the bytes."""
    put_long(w, len(value))
    w.write(value)


def put_string(w: BytesWriter, value: str) -> None:
    """Append the length of the UTF-8 text in bytes, then the text."""
    put_bytes(w, value.encode())
