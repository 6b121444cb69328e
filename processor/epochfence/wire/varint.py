"""Reads and writes Avro's numbers.

A number is written in zigzag form, with seven bits in each byte, the lowest first. The high bit is set on all bytes but
the last.

At the end of the buffer the readers raise IndexError. The compiled decoders turn it into DecodeError in one place. A
number with more bytes than needed is read, as in every Avro library. A number over 64 bits is refused.

A table gives two bytes at a time, because a time in ms has six bytes and an interpreted loop takes twice as long. The
tables need about 2 MB.
"""

from typing import TYPE_CHECKING, Final

from epochfence.wire.errors import DecodeError, EncodeError

if TYPE_CHECKING:
    from mypy_extensions import i64  # a machine integer in compiled code

_INT_MIN: Final = -(1 << 31)
_INT_MAX: Final = (1 << 31) - 1
_ALL_BUT_SIGN: Final = (1 << 63) - 1
_PAIR_BITS: Final = 14  # the bits in two bytes of a number
_PAIR: Final = 1 << _PAIR_BITS
_PAIR_MASK: Final = _PAIR - 1

ONE_BYTE: Final[tuple[int | None, ...]] = tuple((n >> 1) ^ -(n & 1) if n < 128 else None for n in range(256))
"""The number in a single byte. None if more bytes follow."""

# Writing: 14 bits as two bytes that are followed by more, and as the last one or two bytes.
_MORE: Final[tuple[bytes, ...]] = tuple(bytes((n & 127 | 128, n >> 7 | 128)) for n in range(_PAIR))
_LAST: Final[tuple[bytes, ...]] = tuple(bytes((n,) if n < 128 else (n & 127 | 128, n >> 7)) for n in range(_PAIR))
_MORE_OF_POSITIVE: Final = _MORE[::2]  # the zigzag form of a positive number ends in a zero bit
_POSITIVE_MASK: Final = _PAIR // 2 - 1

SMALL_LIMIT: Final = _PAIR // 2
SMALL: Final[tuple[bytes, ...]] = _LAST[::2]
"""The bytes of the numbers from 0 to before SMALL_LIMIT."""


def read_long(buffer: bytes, i: int) -> tuple[int, int]:
    """The 64-bit number at `i` and the offset behind it. Raises IndexError at the end, DecodeError beyond 64 bits."""
    byte: i64 = buffer[i]
    n: i64 = byte & 127
    shift: i64 = 7
    while byte > 127:
        i += 1
        byte = buffer[i]
        n |= (byte & 127) << shift
        if shift == 63 and byte > 1:  # the tenth byte may hold only one bit
            raise DecodeError(f"the number that ends at byte {i} has more than 64 bits")
        shift += 7
    # Compiled code treats the 64th bit as a sign and would repeat it in the shift.
    return (n >> 1 & _ALL_BUT_SIGN) ^ -(n & 1), i + 1


def read_int(buffer: bytes, i: int) -> tuple[int, int]:
    """The 32-bit number at `i` and the offset behind it. Raises IndexError at the end, DecodeError out of range."""
    n, after = read_long(buffer, i)
    if not _INT_MIN <= n <= _INT_MAX:
        raise DecodeError(f"the number at byte {i} does not fit in 32 bits")
    return n, after


def read_length(buffer: bytes, i: int) -> tuple[int, int]:
    """The length at `i` and the offset after it. Raises IndexError at the end, DecodeError if it is longer than the
    buffer."""
    n, after = read_long(buffer, i)
    if not 0 <= n <= len(buffer) - after:
        raise DecodeError(f"the length at byte {i} is negative or goes beyond the end")
    return n, after


def read_branch(buffer: bytes, i: int) -> tuple[int, int]:
    """The branch of a ["null", X] union: 0 or 1, and the offset behind it. Raises as `read_length` does."""
    n, after = read_long(buffer, i)
    if n not in (0, 1):
        raise DecodeError(f"the union at byte {i} has no such branch")
    return n, after


def write_long(value: int) -> bytes:
    """The bytes of a 64-bit number. Raises EncodeError when it has more bits."""
    if 0 <= value < 1 << 41:  # a time in milliseconds until 2039, an offset, a length
        if value < SMALL_LIMIT:
            return SMALL[value]
        if value < 1 << 27:
            return _MORE_OF_POSITIVE[value & _POSITIVE_MASK] + _LAST[value >> 13]
        return _MORE_OF_POSITIVE[value & _POSITIVE_MASK] + _MORE[value >> 13 & _PAIR_MASK] + _LAST[value >> 27]
    n = value << 1 if value >= 0 else ~(value << 1)
    if n >= 1 << 64:
        raise EncodeError("a number does not fit in 64 bits")
    parts = []
    while n >= _PAIR:
        parts.append(_MORE[n & _PAIR_MASK])
        n >>= _PAIR_BITS
    parts.append(_LAST[n])
    return b"".join(parts)


def write_int(value: int) -> bytes:
    """The bytes of a 32-bit number. Raises EncodeError when it has more bits."""
    if not _INT_MIN <= value <= _INT_MAX:
        raise EncodeError("a number does not fit in 32 bits")
    return write_long(value)
