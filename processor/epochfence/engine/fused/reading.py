"""Reads Avro's values from bytes, in the forms that ordinary writers use."""

from typing import Final

from librt.strings import read_i64_le
from mypy_extensions import i64

_HIGH_BITS: Final = -0x7F7F_7F7F_7F7F_7F80
"""The highest bit of each of eight bytes, as a signed number."""


class UnusualError(Exception):
    """The fused path does not know these bytes or this case. The record may well be valid: the fold decides it."""


class Reader:
    """A position in some bytes. Each method moves it past a value.

    The methods raise UnusualError, IndexError at the end of the bytes, or UnicodeDecodeError.
    """

    def __init__(self) -> None:
        self._data = b""
        self._at: i64 = 0

    def begin(self, data: bytes, at: i64) -> None:
        """Read these bytes from now on."""
        self._data = data
        self._at = at

    def end(self) -> None:
        """Check that no byte is left over."""
        if self._at != len(self._data):
            raise UnusualError

    def number(self) -> i64:
        """A long of at most nine bytes."""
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
        """The number of an enum's symbol, from 0 to before `count`."""
        byte: i64 = self._data[self._at]
        if byte & 1 or byte >= 2 * count:
            raise UnusualError
        self._at += 1
        return byte >> 1

    def is_present(self) -> bool:
        """Whether a union with null has a value, which then follows."""
        return self.index(2) == 1

    def boolean(self) -> bool:
        """Read a boolean. Raises UnusualError if the byte is neither 0 nor 1."""
        byte: i64 = self._data[self._at]
        if byte > 1:
            raise UnusualError
        self._at += 1
        return byte == 1

    def skip_bytes(self) -> i64:
        """Pass over bytes. Returns their length."""
        length = self.number()
        if length < 0 or length > len(self._data) - self._at:
            raise UnusualError
        self._at += length
        return length

    def skip_text(self) -> i64:
        """Pass over a string, and check that it is UTF-8. Returns its length in bytes."""
        length = self.skip_bytes()
        if not _is_ascii(self._data, self._at - length, self._at):
            self._last(length).decode()
        return length

    def blob(self) -> bytes:
        """Read a length, and return that many bytes."""
        return self._last(self.skip_bytes())

    def text(self) -> bytes:
        """A string, as its UTF-8."""
        return self._last(self.skip_text())

    def skip_equal(self, expected: bytes) -> None:
        """Pass over a string or bytes that must equal `expected`."""
        length = self.skip_bytes()
        if length != len(expected) or not _has_at(self._data, self._at - length, expected):
            raise UnusualError

    def _last(self, length: i64) -> bytes:
        return self._data[self._at - length : self._at]


def begins_with(data: bytes, start: bytes) -> bool:
    """Whether `data` begins with `start`. For a short `start` this is faster than `bytes.startswith`."""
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
