"""Packs: the older records of a log in a file, many in one compressed row.

A row for each record leaves pages half empty, and a decision repeats the body of its event. So the processor moves
older records into packs, and a repeated body becomes a *loan*: the place of the same bytes in the event. Packing does
not decode a record, and unpacking gives the same bytes again.
"""

import struct
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

Row = tuple[int, int, bytes, bytes]
"""offset, timestamp_ms, key, value."""

_HEAD = struct.Struct("<qqii?")
"""Before each record: the steps of offset and time, the lengths of key and value (-1 for null), and whether a loan
follows."""
_LOAN = struct.Struct("<BqIII")
_LEVEL = 1
"""The processor packs between two transactions. Level 6 takes twice as long."""
_LENDS_FROM_BYTES = 256
"""A shorter event has no body that is worth a loan."""
_PROBE_BYTES = 32
_MOST_TRIES = 32


class Loan(NamedTuple):
    """Bytes that were cut out of a value at `at`, because an event of the same partition has them from `start` on."""

    input: int
    """The index in INPUT_TOPICS."""
    offset: int
    start: int
    length: int
    at: int

    def to_bytes(self) -> bytes:
        """The stored form."""
        return _LOAN.pack(*self)

    @classmethod
    def of_bytes(cls, data: bytes, at: int = 0) -> "Loan":
        """Read the stored form. Raises struct.error."""
        return cls(*_LOAN.unpack_from(data, at))

    def cut(self, value: bytes) -> bytes:
        """The value without the bytes."""
        return value[: self.at] + value[self.at + self.length :]

    def restored(self, rest: bytes, event: bytes) -> bytes:
        """The whole value."""
        return rest[: self.at] + event[self.start : self.start + self.length] + rest[self.at :]


def loans_of(decisions: Sequence[Row], inputs: Sequence[Sequence[Row]]) -> dict[int, Loan]:
    """Find the bodies of these events in the decisions with the same key. Returns the loans by decision's offset."""
    by_key: dict[bytes, dict[int, bytes]] = {}
    for offset, _, key, value in decisions:
        if value and len(value) >= _LENDS_FROM_BYTES:
            by_key.setdefault(key, {})[offset] = value
    loans: dict[int, Loan] = {}
    for input, rows in enumerate(inputs):
        for offset, _, key, event in rows:
            if not event or len(event) < _LENDS_FROM_BYTES or key not in by_key:
                continue
            middle = len(event) // 2
            waiting = by_key[key]
            probe = event[middle : middle + _PROBE_BYTES]
            for borrower in list(islice(waiting, _MOST_TRIES)):
                value = waiting[borrower]
                probe_at = value.find(probe)
                if probe_at < 0:
                    continue
                before = _equal_bytes(event[:middle][::-1], value[:probe_at][::-1])
                length = before + _equal_bytes(event[middle:], value[probe_at:])
                if 4 * length >= len(event):  # a shorter part is no body, and another event may have more to lend
                    loans[borrower] = Loan(input, offset, middle - before, length, probe_at - before)
                    del waiting[borrower]
    return loans


def _equal_bytes(one: bytes, other: bytes) -> int:
    """The length of the common beginning."""
    length = min(len(one), len(other))
    differing = int.from_bytes(one[:length], "big") ^ int.from_bytes(other[:length], "big")
    return length - (differing.bit_length() + 7) // 8


def packed(rows: Iterable[Row], loans: dict[int, Loan]) -> bytes:
    """The data of a pack."""
    parts: list[bytes] = []
    last_offset = last_ms = 0
    for offset, timestamp_ms, key, whole in rows:
        loan = loans.get(offset)
        value = whole if loan is None else loan.cut(whole)
        head = _HEAD.pack(offset - last_offset, timestamp_ms - last_ms, _length(key), _length(value), loan is not None)
        parts += (head, b"" if loan is None else loan.to_bytes(), key or b"", value or b"")
        last_offset = offset
        last_ms = timestamp_ms
    return zlib.compress(b"".join(parts), _LEVEL)


def _length(data: bytes | None) -> int:
    if data is None:
        return -1
    return len(data)


def inflated(data: bytes) -> bytes:
    """The data of a pack without compression. Raises zlib.error if it is damaged."""
    return zlib.decompress(data)


def unpacked(
    plain: bytes, event_of: Callable[[Loan], bytes], keys: Container[bytes] | None = None, only: int | None = None
) -> Iterator[Row]:
    """The records in the result of `inflated`, those with one of `keys`, or the one with the offset `only`.

    `event_of` gives the value of the event that a loan names.
    """
    at = offset = timestamp_ms = 0
    while at < len(plain):
        step, step_ms, key_bytes, value_bytes, has_loan = _HEAD.unpack_from(plain, at)
        offset = offset + step
        timestamp_ms = timestamp_ms + step_ms
        at = at + _HEAD.size
        loan_at = at
        start = at + _LOAN.size if has_loan else at
        middle = start + key_bytes if key_bytes > 0 else start
        at = middle + value_bytes if value_bytes > 0 else middle
        if only is not None and offset != only:
            if offset > only:
                return
            continue
        key = plain[start:middle]
        if keys is not None and key not in keys:
            continue
        value = plain[middle:at]
        if has_loan:
            loan = Loan.of_bytes(plain, loan_at)
            value = loan.restored(value, event_of(loan))
        yield offset, timestamp_ms, None if key_bytes < 0 else key, None if value_bytes < 0 else value  # type: ignore[misc]


def marks_of(keys: Iterable[bytes | None]) -> set[int]:
    """The checksums of keys. A pack stores the checksums of its keys, so that a search can skip it."""
    return {zlib.crc32(key or b"") for key in keys}


def marks_to_bytes(marks: set[int]) -> bytes:
    """The stored form of `marks_of`."""
    return struct.pack(f"<{len(marks)}I", *sorted(marks))


def has_any(stored: bytes, marks: set[int]) -> bool:
    """Whether a pack with these stored marks may have one of the keys."""
    return not marks.isdisjoint(struct.unpack_from(f"<{len(stored) // 4}I", stored))
