"""Read and write Avro's zigzag varints.

Each byte holds seven bits, least significant first, with the high bit set if more follow: -1 is `01`, 1 is `02` and 64
is `80 01`.

Readers return `(value, next_offset)` and accept non-minimal encodings, like other Avro libraries. They raise
DecodeError for an out-of-range value, and IndexError for truncated input, which the calling decoder converts.

Writers look up two bytes at a time in about 2 MB of tables. For a six-byte timestamp, this is twice as fast as a loop.
"""

from typing import TYPE_CHECKING, Final

from epochfence.wire.errors import DecodeError, EncodeError

if TYPE_CHECKING:
    from mypy_extensions import i64  # a machine integer in compiled code

_INT_MIN: Final = -(1 << 31)
_INT_MAX: Final = (1 << 31) - 1
_LOW_63_BITS: Final = (1 << 63) - 1
# Payload bits in a pair of varint bytes.
_PAIR_BITS: Final = 14
_PAIR_LIMIT: Final = 1 << _PAIR_BITS
_PAIR_MASK: Final = _PAIR_LIMIT - 1

# Encodings of each 14-bit group: when more bytes follow, and when it ends the varint.
_CONTINUED: Final[tuple[bytes, ...]] = tuple(bytes((n & 127 | 128, n >> 7 | 128)) for n in range(_PAIR_LIMIT))
_FINAL: Final[tuple[bytes, ...]] = tuple(
    bytes((n,) if n < 128 else (n & 127 | 128, n >> 7)) for n in range(_PAIR_LIMIT)
)
# Indexed by the low 13 bits of a non-negative value, whose zigzag form is twice the value.
_FIRST_PAIR: Final = _CONTINUED[::2]
_FIRST_PAIR_MASK: Final = _PAIR_LIMIT // 2 - 1

SMALL_LIMIT: Final = _PAIR_LIMIT // 2
SMALL: Final[tuple[bytes, ...]] = _FINAL[::2]
"""The encodings of `range(SMALL_LIMIT)`."""


def read_long(buffer: bytes, offset: int) -> tuple[int, int]:
    position: i64 = offset
    byte: i64 = buffer[position]
    zigzag: i64 = byte & 127
    shift: i64 = 7
    while byte > 127:
        position += 1
        byte = buffer[position]
        zigzag |= (byte & 127) << shift
        if shift == 63 and byte > 1:  # the tenth byte may hold only one bit
            raise DecodeError(f"the number that ends at byte {position} has more than 64 bits")
        shift += 7
    # Under mypyc the shift is signed, so mask off the extended sign bit.
    return (zigzag >> 1 & _LOW_63_BITS) ^ -(zigzag & 1), position + 1


def read_int(buffer: bytes, offset: int) -> tuple[int, int]:
    value, next_offset = read_long(buffer, offset)
    if not _INT_MIN <= value <= _INT_MAX:
        raise DecodeError(f"the number at byte {offset} does not fit in 32 bits")
    return value, next_offset


def read_length(buffer: bytes, offset: int) -> tuple[int, int]:
    """Read a length prefix and check that the buffer has that many bytes left."""
    length, next_offset = read_long(buffer, offset)
    if not 0 <= length <= len(buffer) - next_offset:
        raise DecodeError(f"the length at byte {offset} is negative or goes beyond the end")
    return length, next_offset


def read_branch(buffer: bytes, offset: int) -> tuple[int, int]:
    """Read the branch index of a ["null", X] union."""
    branch, next_offset = read_long(buffer, offset)
    if branch not in (0, 1):
        raise DecodeError(f"the union at byte {offset} has no such branch")
    return branch, next_offset


def write_long(value: int) -> bytes:
    # Fast path for up to six bytes: lengths, offsets, and millisecond timestamps until 2039.
    if 0 <= value < 1 << 41:
        if value < SMALL_LIMIT:
            return SMALL[value]
        if value < 1 << 27:
            return _FIRST_PAIR[value & _FIRST_PAIR_MASK] + _FINAL[value >> 13]
        return _FIRST_PAIR[value & _FIRST_PAIR_MASK] + _CONTINUED[value >> 13 & _PAIR_MASK] + _FINAL[value >> 27]
    zigzag = value << 1 if value >= 0 else ~(value << 1)
    if zigzag >= 1 << 64:
        raise EncodeError("a number does not fit in 64 bits")
    parts = []
    while zigzag >= _PAIR_LIMIT:
        parts.append(_CONTINUED[zigzag & _PAIR_MASK])
        zigzag >>= _PAIR_BITS
    parts.append(_FINAL[zigzag])
    return b"".join(parts)


def write_int(value: int) -> bytes:
    if not _INT_MIN <= value <= _INT_MAX:
        raise EncodeError("a number does not fit in 32 bits")
    return write_long(value)
