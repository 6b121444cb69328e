"""Carries the table's checksum (protocol/table_checksum.py) with its checkpoint, and computes it from encoded rows.

On Kafka the checksum is a record header, which earlier releases ignore. In memory it is an attribute of the encoded
checkpoint, so that a row stays a plain (key, value) pair.
"""

from collections.abc import Iterator
from typing import Final

from epochfence.log.interface import LogRecord, PartitionHistory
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
        self._seq_sum = 0
        self._written: TableChecksum | None = None
        self._next_offset = 0
        self.has_checkpoint = False

    def add(self, key: bytes | None, value: bytes | None) -> None:
        """Count the topic's next record."""
        if key == CHECKPOINT_KEY:
            self._written, self.has_checkpoint = get_checksum(value), value is not None
            return
        self._seq_sum -= self._seq_by_key.pop(key, 0)
        if value is not None:
            seq = self._seq_by_key[key] = self._decoder.peek_row_seq(value)
            self._seq_sum += seq

    def add_record(self, record: LogRecord) -> None:
        """Like `add`, for a caller that goes on with `confirm_loss`."""
        self.add(record.key, record.value)
        self._next_offset = record.offset + 1

    def read_on(self, history: PartitionHistory, topic: str) -> None:
        for record in self._read_rest(history, topic):
            self.add_record(record)

    def _read_rest(self, history: PartitionHistory, topic: str) -> Iterator[LogRecord]:
        earliest, end = history.bounds(topic)
        return history.read(topic, max(earliest, self._next_offset), end)

    def find_loss(self) -> str | None:
        """Describe how the counted rows are incomplete."""
        found = TableChecksum(len(self._seq_by_key), self._seq_sum)
        is_incomplete = judge_table(found, self._written) is Completeness.INCOMPLETE
        return describe_difference(found, self._written) if is_incomplete else None

    def confirm_loss(self, history: PartitionHistory, topic: str) -> str | None:
        """Like `find_loss`, for a topic that is being written. Afterwards `has_checkpoint` says whether it has one.

        A read can end within a transaction, and compaction can remove a row whose successor lies after that end. So
        read on, and accept the table at the first checkpoint that matches.
        """
        loss, has_checkpoint = self.find_loss(), self.has_checkpoint
        if loss is None and has_checkpoint:
            return None
        for record in self._read_rest(history, topic):
            self.add_record(record)
            if record.key == CHECKPOINT_KEY and record.value is not None:
                loss, has_checkpoint = self.find_loss(), True
                if loss is None:
                    break
        self.has_checkpoint = has_checkpoint
        return loss
