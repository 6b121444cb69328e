"""Encode and decode *packs*: batches of older log records, compressed into one SQLite row.

One row per record leaves pages half empty, and a decision often repeats the arguments or result of its event. So the
processor moves older records into packs, and replaces the repeated bytes with a back-reference to the event. Records
are treated as opaque bytes and round-trip exactly.

A pack is a zlib-compressed sequence of `header | optional back-reference | key | value`.
"""

import struct
import zlib
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

Row = tuple[int, int, bytes, bytes]
"""offset, timestamp_ms, key, value."""

_HEAD = struct.Struct("<qqii?")
"""Offset delta, timestamp delta, key length, value length (-1 for null), and whether a back-reference follows."""
_LOAN = struct.Struct("<BqIII")
_LEVEL = 1
"""Packing delays the next transaction, and level 6 takes twice as long."""
_LENDS_FROM_BYTES = 256
_PROBE_BYTES = 32
_MOST_TRIES = 32


class Loan(NamedTuple):
    """Stands for `event[start : start + length]`, which was removed from a value at `insert_at`.

    The event is the record at `offset` of INPUT_TOPICS[topic_index], in the same partition.
    """

    input: int
    offset: int
    start: int
    length: int
    at: int

    def to_bytes(self) -> bytes:
        return _LOAN.pack(*self)

    @classmethod
    def of_bytes(cls, data: bytes, at: int = 0) -> "Loan":
        return cls(*_LOAN.unpack_from(data, at))

    def cut(self, value: bytes) -> bytes:
        return value[: self.at] + value[self.at + self.length :]

    def restored(self, rest: bytes, event: bytes) -> bytes:
        return rest[: self.at] + event[self.start : self.start + self.length] + rest[self.at :]


def loans_of(decisions: Sequence[Row], inputs: Sequence[Sequence[Row]]) -> dict[int, Loan]:
    """Find the bytes that decisions repeat from events with the same key. Return back-references by decision offset.

    The middle of a large event is probably payload. Search for a probe from there, then extend the match both ways.
    """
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
                # A match under a quarter of the event is not its payload, and another event may match better.
                if 4 * length >= len(event):
                    loans[borrower] = Loan(input, offset, middle - before, length, probe_at - before)
                    del waiting[borrower]
    return loans


def _equal_bytes(one: bytes, other: bytes) -> int:
    length = min(len(one), len(other))
    # The highest set bit of the XOR lies in the first differing byte.
    differing = int.from_bytes(one[:length], "big") ^ int.from_bytes(other[:length], "big")
    return length - (differing.bit_length() + 7) // 8


def packed(rows: Iterable[Row], loans: dict[int, Loan]) -> bytes:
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
    return zlib.decompress(data)


def unpacked(
    plain: bytes, event_of: Callable[[Loan], bytes], keys: Container[bytes] | None = None, only: int | None = None
) -> Iterator[Row]:
    """Yield the records of a decompressed pack, optionally only those with one of `keys` or at `only_offset`.

    `read_event` returns the value of the event that a back-reference points to.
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
    """Return the keys' CRC-32 values. They are stored next to a pack, so that a search by key can skip it."""
    return {zlib.crc32(key or b"") for key in keys}


def marks_to_bytes(marks: set[int]) -> bytes:
    return struct.pack(f"<{len(marks)}I", *sorted(marks))


def has_any(stored: bytes, marks: set[int]) -> bool:
    return not marks.isdisjoint(struct.unpack_from(f"<{len(stored) // 4}I", stored))
