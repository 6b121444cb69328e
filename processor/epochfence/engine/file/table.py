"""The epoch table of a log in a file. Closed calls stay in the file, open ones are in memory too.

On Kafka a start reads the whole topic, or a copy on disk that can be searched (closed_calls_on_disk.py). A file can
be searched itself. So a start reads only the open calls, and only these are in memory.
"""

import math
from collections.abc import Callable, Iterable, Iterator

from epochfence.engine.closed_calls_on_disk import is_late
from epochfence.engine.table_writing import Change
from epochfence.log.file.database import LogFile, TableRow
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.ledgers import is_ledger_key
from epochfence.protocol.partition import TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder, is_ledger_row
from epochfence.wire.errors import DecodeError
from epochfence.wire.schemas import INPUT_TOPICS


class FileTable:
    """The `TableStore` of partition `number` in a log's file. It writes into the open transaction of `log`."""

    def __init__(self, number: int, log: LogFile, decoder: OutputDecoder, now_ms: Callable[[], int]) -> None:
        self._number, self._log, self._decoder, self._now_ms = number, log, decoder, now_ms
        self.closed_calls = log.count_closed(number)
        oldest_ms = log.closed_at_ms(number, 0)
        self._oldest_ms = math.inf if oldest_ms is None else oldest_ms
        """No row has closed earlier. So most transactions need not look for calls to forget."""
        self._staged_closed = 0
        self._recalled: set[str] = set()
        """Closed calls that were read since the last commit. If they change, they were already counted as closed."""

    # ---- a start --------------------------------------------------------------------------------------------------

    def checkpoint(self) -> Checkpoint | None:
        """The checkpoint that the table has reached, or None if it has none. Raises DecodeError."""
        found = self._log.in_table(self._number, '"key" = ?', CHECKPOINT_KEY)
        return self._decoder.checkpoint(found[0][1]) if found else None

    def open_calls(self) -> Iterator[CallRecord]:
        """The records of the calls that are not closed. Raises DecodeError."""
        for _, value, _ in self._log.in_table(self._number, 'closed_at_ms IS NULL AND "key" != ?', CHECKPOINT_KEY):
            yield self._decoder.record(value)

    def late_calls(self) -> Iterator[CallRecord]:
        """The records of closed calls whose effect may still exist. Raises DecodeError."""
        for _, value, _ in self._log.in_table(self._number, "is_late"):
            yield self._decoder.record(value)

    def clear(self) -> None:
        """Delete all rows of the partition, including its checkpoint."""
        self._write([], [key for key, _, _ in self._log.in_table(self._number, "true")])
        self.closed_calls = 0
        self.undo()

    def fill(self, rows: Iterable[Change]) -> None:
        """Replace the table by these rows of the topic. The last row of a key counts, and None deletes the key."""
        newest: dict[bytes, bytes | None] = {}
        for key, value in rows:
            newest.pop(key, None)
            newest[key] = value
        self.clear()
        self._write([table_row(key, value, self._decoder) for key, value in newest.items() if value is not None], [])
        self.closed_calls = self._log.count_closed(self._number)

    # ---- ClosedCalls, for the fold --------------------------------------------------------------------------------

    def recall(self, call_id: str) -> CallRecord | None:
        """The record of a closed call or a ledger, or None.

        A call is noted, so that `stage` does not count it twice.
        """
        found = self._log.in_table(self._number, '"key" = ? AND closed_at_ms IS NOT NULL', call_id.encode())
        if not found:
            return None
        if not is_ledger_key(call_id):
            self._recalled.add(call_id)
        return self._decoder.record(found[0][1])

    def due(self, before_ms: int) -> list[tuple[int, str]]:
        """(closed_at_ms, call_id) of all calls that closed before `before_ms` in stream time, oldest first."""
        found = self._log.closed_before(self._number, before_ms) if before_ms > self._oldest_ms else []
        return [(closed_at_ms, key.decode()) for closed_at_ms, key in found]

    # ---- a transaction --------------------------------------------------------------------------------------------

    def stage(self, ended: TableChanges, rows: list[Change]) -> None:
        """Write the changed records and the checkpoint, and delete the forgotten calls.

        `rows` are the `table_rows` of the transaction.
        """
        written = [
            _row_of(record, row[1] or b"") for record, row in zip(ended.changed.values(), rows[1:], strict=False)
        ]
        self._write([*written, TableRow(CHECKPOINT_KEY, rows[-1][1] or b"")], [one.encode() for one in ended.forgotten])
        self._staged_closed += sum(row.closed_at_ms is not None and not is_ledger_row(row.key) for row in written)
        self._staged_closed -= len(self._recalled & {*ended.changed, *ended.forgotten})

    def _write(self, rows: list[TableRow], gone: list[bytes]) -> None:
        self._oldest_ms = min([self._oldest_ms, *(row.closed_at_ms for row in rows if row.closed_at_ms is not None)])
        self._log.write_table(self._number, self._now_ms(), rows, gone)

    def commit(self) -> None:
        """Update the count of closed calls. The log's own commit has written the rows."""
        self.closed_calls += self._staged_closed
        self.undo()

    def undo(self) -> None:
        """Forget the counts of the open transaction. After an abort, the log itself has dropped the rows."""
        self._staged_closed = 0
        self._recalled = set()


def table_row(key: bytes, value: bytes, decoder: OutputDecoder) -> TableRow:
    """The row of a record or a checkpoint. An unreadable value is stored too, and its reader reports it."""
    try:
        return TableRow(key, value) if key == CHECKPOINT_KEY else _row_of(decoder.record(value), value)
    except DecodeError:
        return TableRow(key, value)


def input_ends(decoder: OutputDecoder, value: bytes) -> list[int] | None:
    """The next offset of each input, from a decision with a checkpoint. None for any other value."""
    try:
        checkpoint = decoder.glance(value).checkpoint
    except DecodeError:
        return None
    if checkpoint is None or len(checkpoint.inputs) != len(INPUT_TOPICS):
        return None
    return [position.next_offset for position in checkpoint.inputs]


def _row_of(record: CallRecord, value: bytes) -> TableRow:
    is_closed = record.closed_at_ms is not None
    has_both = is_closed and record.incarnation is not None and record.arguments
    opened_with = (record.incarnation or 0, record.arguments or b"") if has_both else None
    return TableRow(record.call_id.encode(), value, record.closed_at_ms, is_closed and is_late(record), opened_with)
