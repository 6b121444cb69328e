"""Serialize snapshots as zlib-compressed JSON. The zlib checksum detects corruption.

A snapshot lists a partition's unfinished calls, so that a new client need not read the whole log. It is stored in a
record header of a decision with a checkpoint, and tied to that by the checkpoint's chain hash. Each call has *marks*,
the sequence numbers of its decisions, some negated (protocol/snapshot.py).
"""

import json
import zlib
from typing import Any

from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.snapshot import Snapshot, SnapshotEntry
from epochfence.wire.errors import DecodeError

_FORMAT_VERSION = 5
_MAX_JSON_BYTES = 16 << 20


def encode_snapshot(snapshot: Snapshot, checkpoint: Checkpoint) -> bytes:
    fields = {
        "format": _FORMAT_VERSION,
        "chain": checkpoint.chain.decisions.hex(),
        "read_from": snapshot.read_from_seq,
        "calls": [[entry.tool, entry.incarnation, entry.marks, entry.omitted] for entry in snapshot.entries],
    }
    return zlib.compress(json.dumps(fields, separators=(",", ":")).encode(), level=1)


def decode_snapshot(header: bytes, checkpoint: Checkpoint | None) -> Snapshot:
    """Decode a header value. Raises DecodeError if it is corrupt or was not written for `checkpoint`."""
    try:
        decompressor = zlib.decompressobj()
        text = decompressor.decompress(header, _MAX_JSON_BYTES)
        fields = json.loads(text) if decompressor.eof else {}
        format_and_chain = fields["format"], fields["chain"]
        read_from_seq = fields["read_from"]
        entries = [SnapshotEntry(*row) for row in fields["calls"]]
    except (zlib.error, ValueError, KeyError, TypeError, RecursionError):
        raise DecodeError("its bytes are damaged") from None
    if checkpoint is None or format_and_chain != (_FORMAT_VERSION, checkpoint.chain.decisions.hex()):
        raise DecodeError("it belongs to another decision, or has an unknown format")
    has_valid_start = _is_valid_mark(read_from_seq, checkpoint.seq) and read_from_seq > 0
    if not has_valid_start or not all(_is_valid_entry(entry, checkpoint.seq) for entry in entries):
        raise DecodeError("it has a value that is out of range")
    return Snapshot(checkpoint.seq, read_from_seq, entries)


def _is_valid_entry(entry: SnapshotEntry, max_seq: int) -> bool:
    types = [type(value) for value in (entry.tool, entry.incarnation, entry.marks, entry.omitted)]
    if types != [str, int, list, int] or not entry.marks:
        return False
    return all(_is_valid_mark(mark, max_seq) for mark in entry.marks)


def _is_valid_mark(value: Any, max_seq: int) -> bool:
    return type(value) is int and 0 < abs(value) <= max_seq
