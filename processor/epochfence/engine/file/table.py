"""Stores the current state of each call when the log is a SQLite file instead of Kafka.

A partition's table has one row per call, and a checkpoint row that says how far the processor has got. Finished
(*closed*) calls stay until they expire, and can be far more numerous than open ones. So startup loads only the open
calls into memory, and a closed one is read when needed, for example when a late result arrives for it.

The table also has a row for each *ledger*, a named list that clients keep in the log. These rows are read and expired
like closed calls, but `closed_count` excludes them. engine/closed_calls_on_disk.py documents the methods.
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
        self._closed_count_change = 0
        self._read_closed_ids: set[str] = set()
        """The closed calls that `get_record` has returned in this transaction."""

    def read_checkpoint(self) -> Checkpoint | None:
        rows = self._log.query_table(self._partition, '"key" = ?', CHECKPOINT_KEY)
        return self._decoder.decode_checkpoint(rows[0][1]) if rows else None

    def read_checksum(self) -> None:
        """A file needs none, because SQLite commits the table together with the decisions."""

    def read_saved_checksum(self) -> None:
        """See `read_checksum`."""

    def iter_records(self) -> Iterator[CallRecord]:
        for _, value, _ in self._log.query_table(self._partition, "closed_at_ms IS NOT NULL"):
            yield self._decoder.decode_record(value)

    def iter_open_calls(self) -> Iterator[CallRecord]:
        is_open_call = 'closed_at_ms IS NULL AND "key" != ?'
        for _, value, _ in self._log.query_table(self._partition, is_open_call, CHECKPOINT_KEY):
            yield self._decoder.decode_record(value)

    def iter_lingering_calls(self) -> Iterator[CallRecord]:
        is_lingering_column = "is_late"  # caches `has_lingering_effect`
        for _, value, _ in self._log.query_table(self._partition, is_lingering_column):
            yield self._decoder.decode_record(value)

    def clear(self) -> None:
        self._write([], [key for key, _, _ in self._log.query_table(self._partition, "true")])
        self.closed_count = 0
        self._reset_transaction()

    def fill(self, rows: Iterable[KeyValueRow]) -> None:
        latest_by_key: dict[bytes, bytes | None] = {}
        for key, value in rows:
            latest_by_key.pop(key, None)
            latest_by_key[key] = value
        self.clear()
        live_rows = ((key, value) for key, value in latest_by_key.items() if value is not None)
        self._write([parse_table_row(key, value, self._decoder) for key, value in live_rows], deleted_keys=[])
        self.closed_count = self._log.count_closed(self._partition)

    def get_record(self, call_id: str) -> CallRecord | None:
        rows = self._log.query_table(self._partition, '"key" = ? AND closed_at_ms IS NOT NULL', call_id.encode())
        if not rows:
            return None
        if not is_ledger_key(call_id):
            self._read_closed_ids.add(call_id)
        return self._decoder.decode_record(rows[0][1])

    def list_closed_before(self, before_ms: int) -> list[tuple[int, str]]:
        rows = self._log.list_closed_before(self._partition, before_ms) if before_ms > self._oldest_ms else []
        return [(closed_at_ms, key.decode()) for closed_at_ms, key in rows]

    def stage(self, table_changes: TableChanges, rows: list[KeyValueRow]) -> None:
        _tombstone, *values, checkpoint = (value or b"" for _, value in rows)
        changed_values = values[: len(table_changes.changed)]
        written = list(map(_to_table_row, table_changes.changed.values(), changed_values))
        expired_keys = [call_id.encode() for call_id in table_changes.expired]
        self._write([*written, TableRow(CHECKPOINT_KEY, checkpoint)], expired_keys)
        # Add the closed calls just written, and subtract those just overwritten or deleted. The processor reads a
        # stored call before it changes or expires it, so all of the latter are in `_read_closed_ids`.
        self._closed_count_change += sum(row.closed_at_ms is not None and not is_ledger_row(row.key) for row in written)
        self._closed_count_change -= len(self._read_closed_ids & {*table_changes.changed, *table_changes.expired})

    def _write(self, rows: list[TableRow], deleted_keys: list[bytes]) -> None:
        self._oldest_ms = min([self._oldest_ms, *(row.closed_at_ms for row in rows if row.closed_at_ms is not None)])
        self._log.write_table(self._partition, self._now_ms(), rows, deleted_keys)

    def commit(self) -> None:
        """The log's own commit has written the rows."""
        self.closed_count += self._closed_count_change
        self._reset_transaction()

    def abort(self) -> None:
        """SQLite rolls back the rows itself."""
        self._reset_transaction()

    def _reset_transaction(self) -> None:
        self._closed_count_change = 0
        self._read_closed_ids = set()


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
    # A record repeats the arguments of the event that opened the call. Given that event's offset (`incarnation`), the
    # file can store a reference to them instead of a second copy.
    arguments_source = None
    if is_closed and record.incarnation is not None and record.arguments:
        arguments_source = (record.incarnation, record.arguments)
    is_lingering = is_closed and has_lingering_effect(record)
    return TableRow(record.call_id.encode(), value, record.closed_at_ms, is_lingering, arguments_source)
