"""A minimal Avro reader for the processor's fast path, written for mypyc. It handles only common encodings."""

from typing import Final

from librt.strings import read_i64_le
from mypy_extensions import i64

_HIGH_BITS: Final = -0x7F7F_7F7F_7F7F_7F80
"""0x8080808080808080 as a signed integer."""


class UnusualError(Exception):
    """The fast path cannot handle this record. It may still be valid, so the caller falls back to the general path."""


class Reader:
    """A reusable cursor. Methods raise UnusualError, UnicodeDecodeError, or IndexError on truncated input."""

    def __init__(self) -> None:
        self._data = b""
        self._at: i64 = 0

    def begin(self, data: bytes, at: i64) -> None:
        self._data = data
        self._at = at

    def end(self) -> None:
        if self._at != len(self._data):
            raise UnusualError

    def number(self) -> i64:
        """Read a zigzag varint of at most nine bytes, so that it cannot overflow an i64."""
        data = self._data
        at = self._at
        byte: i64 = data[at]
        zigzag: i64 = byte & 127
        shift: i64 = 7
        while byte > 127:
            if shift > 56:
                raise UnusualError
            at += 1
            byte = data[at]
            zigzag |= (byte & 127) << shift
            shift += 7
        self._at = at + 1
        return (zigzag >> 1) ^ -(zigzag & 1)

    def index(self, count: i64) -> i64:
        """Read a single-byte enum or union index in `range(count)`."""
        byte: i64 = self._data[self._at]
        if byte & 1 or byte >= 2 * count:
            raise UnusualError
        self._at += 1
        return byte >> 1

    def is_present(self) -> bool:
        """Read the tag of a ["null", X] union and return whether a value follows."""
        return self.index(2) == 1

    def boolean(self) -> bool:
        byte: i64 = self._data[self._at]
        if byte > 1:
            raise UnusualError
        self._at += 1
        return byte == 1

    def skip_bytes(self) -> i64:
        """Skip a length-prefixed value and return its length."""
        length = self.number()
        if length < 0 or length > len(self._data) - self._at:
            raise UnusualError
        self._at += length
        return length

    def skip_text(self) -> i64:
        """Validate and skip a UTF-8 string, and return its length in bytes."""
        length = self.skip_bytes()
        if not _is_ascii(self._data, self._at - length, self._at):
            self._last(length).decode()
        return length

    def blob(self) -> bytes:
        return self._last(self.skip_bytes())

    def text(self) -> bytes:
        return self._last(self.skip_text())

    def skip_equal(self, expected: bytes) -> None:
        """Skip a length-prefixed value that must equal `expected`."""
        length = self.skip_bytes()
        if length != len(expected) or not _has_at(self._data, self._at - length, expected):
            raise UnusualError

    def _last(self, length: i64) -> bytes:
        return self._data[self._at - length : self._at]


def begins_with(data: bytes, start: bytes) -> bool:
    """Like `bytes.startswith`, but faster for short prefixes when compiled."""
    return len(data) >= len(start) and _has_at(data, 0, start)


def _has_at(data: bytes, start: i64, part: bytes) -> bool:
    length: i64 = len(part)
    done: i64 = 0
    while done + 8 <= length:
        if read_i64_le(data, start + done) != read_i64_le(part, done):
            return False
        done += 8
    while done < length:
        if data[start + done] != part[done]:
            return False
        done += 1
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
