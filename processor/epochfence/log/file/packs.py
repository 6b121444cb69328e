"""Encode and decode *packs*: batches of older log records, compressed into one SQLite row.

One row per record leaves pages half empty, and a decision often repeats the arguments or result of its event. So the
processor moves older records into packs, and replaces the repeated bytes with a back-reference to the event. Records
are treated as opaque bytes and round-trip exactly.

A pack is a zlib-compressed sequence of `header | optional back-reference | key | value`.
"""

import struct
import zlib
from collections.abc import Callable, Container, Iterable, Sequence
from itertools import islice
from typing import Any, Final

Row = tuple[int, int, Any, Any]
"""offset, timestamp_ms, key, value. The last two are bytes, or None in a record that was imported from Kafka."""

_RECORD_HEADER: Final = struct.Struct("<qqii?")
"""Offset delta, timestamp delta, key length, value length (-1 for null), and whether a back-reference follows."""
_RECORD_HEADER_BYTES: Final = _RECORD_HEADER.size
_BACKREF: Final = struct.Struct("<BqIII")
_COMPRESSION_LEVEL: Final = 1
"""Packing delays the next transaction, and level 6 takes twice as long."""
_MIN_DEDUP_BYTES: Final = 256
_PROBE_BYTES: Final = 32
_MAX_CANDIDATES: Final = 32


class BackReference:
    """Stands for `event[start : start + length]`, which was removed from a value at `insert_at`.

    The event is the record at `offset` of INPUT_TOPICS[topic_index], in the same partition.
    """

    def __init__(self, topic_index: int, offset: int, start: int, length: int, insert_at: int) -> None:
        self.topic_index = topic_index
        self.offset = offset
        self.start = start
        self.length = length
        self.insert_at = insert_at

    def to_bytes(self) -> bytes:
        return _BACKREF.pack(self.topic_index, self.offset, self.start, self.length, self.insert_at)

    @staticmethod
    def from_bytes(data: bytes, position: int = 0) -> "BackReference":
        topic_index, offset, start, length, insert_at = _BACKREF.unpack_from(data, position)
        return BackReference(topic_index, offset, start, length, insert_at)

    def remove_from(self, value: bytes) -> bytes:
        return value[: self.insert_at] + value[self.insert_at + self.length :]

    def restore(self, stripped: bytes, event: bytes) -> bytes:
        return stripped[: self.insert_at] + event[self.start : self.start + self.length] + stripped[self.insert_at :]


def find_backrefs(decisions: Sequence[Row], events_by_topic: Sequence[Sequence[Row]]) -> dict[int, BackReference]:
    """Find the bytes that decisions repeat from events with the same key. Return back-references by decision offset.

    The middle of a large event is probably payload. Search for a probe from there, then extend the match both ways.
    """
    decisions_by_key: dict[bytes, dict[int, bytes]] = {}
    for offset, _, key, value in decisions:
        if value and len(value) >= _MIN_DEDUP_BYTES:
            decisions_by_key.setdefault(key, {})[offset] = value
    backrefs: dict[int, BackReference] = {}
    for topic_index, rows in enumerate(events_by_topic):
        for offset, _, key, event in rows:
            if not event or len(event) < _MIN_DEDUP_BYTES or key not in decisions_by_key:
                continue
            middle = len(event) // 2
            candidates = decisions_by_key[key]
            probe = event[middle : middle + _PROBE_BYTES]
            for decision_offset in list(islice(candidates, _MAX_CANDIDATES)):
                value = candidates[decision_offset]
                probe_at = value.find(probe)
                if probe_at < 0:
                    continue
                matched_before = _common_prefix_length(event[:middle][::-1], value[:probe_at][::-1])
                length = matched_before + _common_prefix_length(event[middle:], value[probe_at:])
                # A match under a quarter of the event is not its payload, and another event may match better.
                if 4 * length >= len(event):
                    backrefs[decision_offset] = BackReference(
                        topic_index, offset, middle - matched_before, length, probe_at - matched_before
                    )
                    del candidates[decision_offset]
    return backrefs


def _common_prefix_length(left: bytes, right: bytes) -> int:
    length = min(len(left), len(right))
    # The highest set bit of the XOR lies in the first differing byte.
    differing = int.from_bytes(left[:length], "big") ^ int.from_bytes(right[:length], "big")
    return length - (differing.bit_length() + 7) // 8


def encode_pack(rows: Iterable[Row], backrefs: dict[int, BackReference]) -> bytes:
    parts: list[bytes] = []
    last_offset = last_ms = 0
    for offset, timestamp_ms, key, full_value in rows:
        backref = backrefs.get(offset)
        value = full_value if backref is None else backref.remove_from(full_value)
        lengths = _nullable_length(key), _nullable_length(value)
        header = _RECORD_HEADER.pack(offset - last_offset, timestamp_ms - last_ms, *lengths, backref is not None)
        parts += (header, b"" if backref is None else backref.to_bytes(), key or b"", value or b"")
        last_offset = offset
        last_ms = timestamp_ms
    return zlib.compress(b"".join(parts), _COMPRESSION_LEVEL)


def _nullable_length(data: bytes | None) -> int:
    return -1 if data is None else len(data)


def decode_pack(
    data: bytes,
    read_event: Callable[[BackReference], bytes],
    keys: Container[bytes] | None = None,
    only_offset: int | None = None,
) -> list[Row]:
    """Return the records of a decompressed pack, optionally only those with one of `keys` or at `only_offset`.

    `read_event` returns the value of the event that a back-reference points to.
    """
    rows: list[Row] = []
    position = offset = timestamp_ms = 0
    while position < len(data):
        header: tuple[int, int, int, int, bool] = _RECORD_HEADER.unpack_from(data, position)
        offset_delta, time_delta_ms, key_length, value_length, has_backref = header
        offset += offset_delta
        timestamp_ms += time_delta_ms
        backref_start = position + _RECORD_HEADER_BYTES
        key_start = backref_start + _BACKREF.size if has_backref else backref_start
        value_start = key_start + key_length if key_length > 0 else key_start
        position = value_start + value_length if value_length > 0 else value_start
        if only_offset is not None and offset != only_offset:
            if offset > only_offset:
                break
            continue
        key = data[key_start:value_start]
        if keys is not None and key not in keys:
            continue
        value = data[value_start:position]
        if has_backref:
            backref = BackReference.from_bytes(data, backref_start)
            value = backref.restore(value, read_event(backref))
        rows.append((offset, timestamp_ms, None if key_length < 0 else key, None if value_length < 0 else value))
    return rows


def hash_keys(keys: Iterable[bytes | None]) -> set[int]:
    """Return the keys' CRC-32 values. They are stored next to a pack, so that a search by key can skip it."""
    return {zlib.crc32(key or b"") for key in keys}


def encode_key_hashes(key_hashes: set[int]) -> bytes:
    return struct.pack(f"<{len(key_hashes)}I", *sorted(key_hashes))


def may_contain_keys(stored: bytes, key_hashes: set[int]) -> bool:
    return not key_hashes.isdisjoint(struct.unpack_from(f"<{len(stored) // 4}I", stored))
