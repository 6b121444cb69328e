"""The epoch table (the current state of each call) of a file log.

Unlike a Kafka topic, the SQLite file can be queried by key. So startup loads only the open calls, and closed ones are
read on demand. Ledgers (named lists in the log) are stored like closed calls, but are not counted.
"""

import math
from collections.abc import Callable, Iterable, Iterator

from epochfence.engine.closed_calls_on_disk import has_lingering_effect
from epochfence.engine.table_writing import KeyValueRow
from epochfence.log.file.database import LogFile, TableRow
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.ledgers import is_ledger_key
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, is_ledger_row
from epochfence.wire.errors import DecodeError
from epochfence.wire.schemas import INPUT_TOPICS


class FileTable:
    """The TableStore of one partition. It writes within the open transaction of `log`."""

    def __init__(self, partition: int, log: LogFile, decoder: OutputDecoder, now_ms: Callable[[], int]) -> None:
        self._partition, self._log, self._decoder, self._now_ms = partition, log, decoder, now_ms
        self.closed_count = log.count_closed(partition)
        oldest_ms = log.read_nth_close_time(partition, 0)
        self._oldest_ms = math.inf if oldest_ms is None else oldest_ms
        """A lower bound on all closing times, which lets most transactions skip the expiry query."""
        self._closed_delta = 0
        self._loaded_ids: set[str] = set()
        """Closed calls read since the last commit. They are already counted, which `stage` must allow for."""

    def read_checkpoint(self) -> Checkpoint | None:
        rows = self._log.query_table(self._partition, '"key" = ?', CHECKPOINT_KEY)
        return self._decoder.decode_checkpoint(rows[0][1]) if rows else None

    def iter_open_calls(self) -> Iterator[CallRecord]:
        is_open_call = 'closed_at_ms IS NULL AND "key" != ?'
        for _, value, _ in self._log.query_table(self._partition, is_open_call, CHECKPOINT_KEY):
            yield self._decoder.decode_record(value)

    def iter_lingering_calls(self) -> Iterator[CallRecord]:
        """Yield the closed calls whose side effect may still exist."""
        for _, value, _ in self._log.query_table(self._partition, "is_late"):  # a boolean column
            yield self._decoder.decode_record(value)

    def clear(self) -> None:
        """Delete all rows of the partition, including its checkpoint."""
        self._write([], [key for key, _, _ in self._log.query_table(self._partition, "true")])
        self.closed_count = 0
        self.abort()

    def fill(self, rows: Iterable[KeyValueRow]) -> None:
        """Replace the table with these rows. The last row for a key wins, and a value of None deletes it."""
        latest_by_key: dict[bytes, bytes | None] = {}
        for key, value in rows:
            latest_by_key.pop(key, None)
            latest_by_key[key] = value
        self.clear()
        live_rows = ((key, value) for key, value in latest_by_key.items() if value is not None)
        self._write([parse_table_row(key, value, self._decoder) for key, value in live_rows], deleted_keys=[])
        self.closed_count = self._log.count_closed(self._partition)

    def get_record(self, call_id: str) -> CallRecord | None:
        """Return the record of a closed call or a ledger, or None."""
        rows = self._log.query_table(self._partition, '"key" = ? AND closed_at_ms IS NOT NULL', call_id.encode())
        if not rows:
            return None
        if not is_ledger_key(call_id):
            self._loaded_ids.add(call_id)
        return self._decoder.decode_record(rows[0][1])

    def list_closed_before(self, before_ms: int) -> list[tuple[int, str]]:
        """Return (closed_at_ms, call_id) for the calls that closed before `before_ms`, oldest first."""
        rows = self._log.list_closed_before(self._partition, before_ms) if before_ms > self._oldest_ms else []
        return [(closed_at_ms, key.decode()) for closed_at_ms, key in rows]

    def stage(self, table_changes: TableChanges, rows: list[KeyValueRow]) -> None:
        """Write the changed records and the checkpoint, and delete the expired calls.

        `rows` is their encoded form: a checkpoint tombstone, the changed calls, the expired calls, the new checkpoint.
        """
        _tombstone, *values, checkpoint = (value or b"" for _, value in rows)
        written = list(map(_to_table_row, table_changes.changed.values(), values))
        expired_keys = [call_id.encode() for call_id in table_changes.expired]
        self._write([*written, TableRow(CHECKPOINT_KEY, checkpoint)], expired_keys)
        self._closed_delta += sum(row.closed_at_ms is not None and not is_ledger_row(row.key) for row in written)
        self._closed_delta -= len(self._loaded_ids & {*table_changes.changed, *table_changes.expired})

    def _write(self, rows: list[TableRow], deleted_keys: list[bytes]) -> None:
        self._oldest_ms = min([self._oldest_ms, *(row.closed_at_ms for row in rows if row.closed_at_ms is not None)])
        self._log.write_table(self._partition, self._now_ms(), rows, deleted_keys)

    def commit(self) -> None:
        """Update the count of closed calls. The log's own commit has written the rows."""
        self.closed_count += self._closed_delta
        self.abort()  # only resets the counts

    def abort(self) -> None:
        """Reset the per-transaction counts. SQLite rolls back the rows itself."""
        self._closed_delta = 0
        self._loaded_ids = set()


def parse_table_row(key: bytes, value: bytes, decoder: OutputDecoder) -> TableRow:
    """Build the row for an encoded record or checkpoint. An undecodable value is kept, and fails when it is read."""
    try:
        return TableRow(key, value) if key == CHECKPOINT_KEY else _to_table_row(decoder.decode_record(value), value)
    except DecodeError:
        return TableRow(key, value)


def parse_input_ends(decoder: OutputDecoder, value: bytes) -> list[int] | None:
    """Return each input's next offset from an encoded decision's checkpoint, or None if it has no valid one."""
    try:
        checkpoint = decoder.peek(value).checkpoint
    except DecodeError:
        return None
    if checkpoint is None or len(checkpoint.inputs) != len(INPUT_TOPICS):
        return None
    return [position.next_offset for position in checkpoint.inputs]


def _to_table_row(record: CallRecord, value: bytes) -> TableRow:
    is_closed = record.closed_at_ms is not None
    # To save space, a closed call's row can refer to the arguments in its ToolCall, at offset `incarnation`.
    can_reference_event = is_closed and record.incarnation is not None and record.arguments
    opening_event = (record.incarnation or 0, record.arguments or b"") if can_reference_event else None
    is_lingering = is_closed and has_lingering_effect(record)
    return TableRow(record.call_id.encode(), value, record.closed_at_ms, is_lingering, opening_event)
