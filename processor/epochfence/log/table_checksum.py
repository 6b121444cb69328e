"""Carries the table's checksum (protocol/table_checksum.py) with its checkpoint, and computes it from encoded rows.

On Kafka the checksum is a record header, which earlier releases ignore. In memory it is an attribute of the encoded
checkpoint, so that a row stays a plain (key, value) pair.
"""

from typing import Final

from epochfence.protocol.table_checksum import Completeness, TableChecksum, describe_difference, judge_table
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder

CHECKSUM_HEADER: Final = "epochfence.checksum"


class _ValueWithChecksum(bytes):
    checksum: TableChecksum


def with_checksum(checkpoint: bytes, checksum: TableChecksum | None) -> bytes:
    if checksum is None:
        return checkpoint
    value = _ValueWithChecksum(checkpoint)
    value.checksum = checksum
    return value


def get_checksum(checkpoint: bytes | None) -> TableChecksum | None:
    return checkpoint.checksum if isinstance(checkpoint, _ValueWithChecksum) else None


def encode_checksum(checksum: TableChecksum) -> bytes:
    return b"%d %d" % checksum


def parse_checksum(text: bytes | None) -> TableChecksum | None:
    """Return None for anything but two numbers."""
    try:
        row_count, seq_sum = map(int, (text or b"").split(b" "))
    except ValueError:
        return None
    return TableChecksum(row_count, seq_sum)


class RowCounter:
    """Judges one partition of the table for a reader that does not keep its rows."""

    def __init__(self, decoder: OutputDecoder) -> None:
        self._decoder = decoder
        self._seq_by_key: dict[bytes | None, int] = {}
        self._written: TableChecksum | None = None

    def add(self, key: bytes | None, value: bytes | None) -> None:
        """Count the topic's next record."""
        if key == CHECKPOINT_KEY:
            self._written = get_checksum(value)
        elif value is None:
            self._seq_by_key.pop(key, None)
        else:
            self._seq_by_key[key] = self._decoder.peek_row_seq(value)

    def find_loss(self) -> str | None:
        """Describe how the table is incomplete, if that is certain."""
        found = TableChecksum(len(self._seq_by_key), sum(self._seq_by_key.values()))
        is_incomplete = judge_table(found, self._written) is Completeness.INCOMPLETE
        return describe_difference(found, self._written) if is_incomplete else None
