"""A minimal Avro reader for the processor's fast path, written for mypyc. It handles only common encodings."""

from typing import Final

from librt.strings import read_i64_le
from mypy_extensions import i64

_HIGH_BITS: Final = -0x7F7F_7F7F_7F7F_7F80
"""0x8080808080808080 as a signed integer."""


class NeedsSlowPathError(Exception):
    """The fast path cannot handle this record. It may still be valid, so the caller falls back to the general path."""


class AvroReader:
    """A reusable cursor. Methods raise NeedsSlowPathError, UnicodeDecodeError, or IndexError on truncated input."""

    def __init__(self) -> None:
        self._data = b""
        self._offset: i64 = 0

    def reset(self, data: bytes, offset: i64) -> None:
        self._data = data
        self._offset = offset

    def expect_end(self) -> None:
        if self._offset != len(self._data):
            raise NeedsSlowPathError

    def read_long(self) -> i64:
        """Read a zigzag varint of at most nine bytes, so that it cannot overflow an i64."""
        data = self._data
        offset = self._offset
        byte: i64 = data[offset]
        zigzag: i64 = byte & 127
        shift: i64 = 7
        while byte > 127:
            if shift > 56:
                raise NeedsSlowPathError
            offset += 1
            byte = data[offset]
            zigzag |= (byte & 127) << shift
            shift += 7
        self._offset = offset + 1
        return (zigzag >> 1) ^ -(zigzag & 1)

    def read_index(self, count: i64) -> i64:
        """Read a single-byte enum or union index in `range(count)`."""
        byte: i64 = self._data[self._offset]
        if byte & 1 or byte >= 2 * count:
            raise NeedsSlowPathError
        self._offset += 1
        return byte >> 1

    def read_presence(self) -> bool:
        """Read the tag of a ["null", X] union and return whether a value follows."""
        return self.read_index(2) == 1

    def read_boolean(self) -> bool:
        byte: i64 = self._data[self._offset]
        if byte > 1:
            raise NeedsSlowPathError
        self._offset += 1
        return byte == 1

    def skip_bytes(self) -> i64:
        """Skip a length-prefixed value and return its length."""
        length = self.read_long()
        if length < 0 or length > len(self._data) - self._offset:
            raise NeedsSlowPathError
        self._offset += length
        return length

    def skip_string(self) -> i64:
        """Validate and skip a UTF-8 string, and return its length in bytes."""
        length = self.skip_bytes()
        if not _is_ascii(self._data, self._offset - length, self._offset):
            self._slice_previous(length).decode()
        return length

    def read_bytes(self) -> bytes:
        return self._slice_previous(self.skip_bytes())

    def read_utf8(self) -> bytes:
        return self._slice_previous(self.skip_string())

    def expect_bytes(self, expected: bytes) -> None:
        """Skip a length-prefixed value that must equal `expected`."""
        length = self.skip_bytes()
        if length != len(expected) or not _matches_at(self._data, self._offset - length, expected):
            raise NeedsSlowPathError

    def _slice_previous(self, length: i64) -> bytes:
        return self._data[self._offset - length : self._offset]


def starts_with(data: bytes, prefix: bytes) -> bool:
    """Like `bytes.startswith`, but faster for short prefixes when compiled."""
    return len(data) >= len(prefix) and _matches_at(data, 0, prefix)


def _matches_at(data: bytes, start: i64, expected: bytes) -> bool:
    length: i64 = len(expected)
    compared: i64 = 0
    while compared + 8 <= length:
        if read_i64_le(data, start + compared) != read_i64_le(expected, compared):
            return False
        compared += 8
    while compared < length:
        if data[start + compared] != expected[compared]:
            return False
        compared += 1
    return True


def _is_ascii(data: bytes, start: i64, end: i64) -> bool:
    bits: i64 = 0
    while start + 8 <= end:
        bits |= read_i64_le(data, start)
        start += 8
    while start < end:
        bits |= i64(data[start])
        start += 1
    return bits & _HIGH_BITS == 0
