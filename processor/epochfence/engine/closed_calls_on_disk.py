"""A table larger than memory: closed calls are in a store on disk, open ones also in memory.

The store copies one partition of `epoch-table` with its checkpoint. It is written after the commit, so a crash can
leave it one transaction behind. Then a start folds that transaction again. If the store is wrong in any
way, it is emptied and filled from the topic.

Keys, after four bytes for the partition:

    o call_id              the record of an open call, as in the topic
    c call_id              the record of a closed call
    l call_id              empty. The effect of this closed call may still exist, or did so earlier
    t closed_at_ms call_id empty. It gives the order of forgetting. A call that closed twice may have two entries
    s                      the number of closed calls, and the checkpoint

A ledger is stored like a closed call, but it is not counted. Its key begins with NUL.
"""

from collections.abc import Iterable, Iterator
from typing import Final, Protocol

from epochfence.engine.table_writing import Change, changes_of, rows_of
from epochfence.errors import StoreError
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.ledgers import is_ledger_key
from epochfence.protocol.partition import ClosedCalls, TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder
from epochfence.wire.errors import DecodeError

_FILL_RECORDS: Final = 5_000
"""How many records are written at once while a store is filled."""


class KeyValueStore(Protocol):
    """A store of sorted keys with values. Failures raise EpochfenceError."""

    def get(self, key: bytes) -> bytes | None:
        """The value of a key."""

    def write(self, changes: list[Change]) -> None:
        """Write all changes, or none if the process ends meanwhile. If a key occurs twice, the later change wins."""

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """The pairs from `start` to before `end`, in the order of the keys."""

    def remove(self, start: bytes, end: bytes) -> None:
        """Delete the pairs that `scan` would give."""


class ClosedStore(ClosedCalls, Protocol):
    """The closed calls of a partition as bytes: in a MemoryTable, or in a TableStore. One thread owns it."""

    @property
    def closed_calls(self) -> int:
        """The number of calls that are only in the store."""

    def late_calls(self) -> Iterator[CallRecord]:
        """The records of closed calls whose effect may still exist. Raises DecodeError."""

    def stage(self, ended: TableChanges, rows: list[Change]) -> None:
        """Prepare the changes of a transaction. `rows` are its `table_rows`."""

    def commit(self) -> None:
        """Write the prepared changes after the commit."""

    def undo(self) -> None:
        """Drop the prepared changes after an abort."""


class TableStore(ClosedStore, Protocol):
    """A store that outlasts the process, and so has the open calls too: `StoredTable`, or the table of a log's file."""

    def checkpoint(self) -> Checkpoint | None:
        """The checkpoint of the store. Raises DecodeError."""

    def open_calls(self) -> Iterator[CallRecord]:
        """The records of the calls that are not closed. Raises DecodeError."""

    def clear(self) -> None:
        """Empty the store."""

    def fill(self, rows: Iterable[Change]) -> None:
        """Fill the store with these rows of the topic, in their order."""


class StoredTable:
    """Partition `number` in a store with sorted keys. See TableStore."""

    def __init__(self, number: int, store: KeyValueStore, decoder: OutputDecoder) -> None:
        self._store = store
        self._decoder = decoder
        self._all = number.to_bytes(4, "big")
        self._open = self._all + b"o"
        self._closed = self._all + b"c"
        self._late = self._all + b"l"
        self._times = self._all + b"t"
        self._standing = self._all + b"s"
        self._staged: list[Change] = []
        self._recalled: set[str] = set()
        """Closed calls that were read since the last commit. If they change, they were already counted as closed."""
        self._recalled_late: set[bytes] = set()
        """The recalled calls whose effect may still exist."""
        self._recalled_times: dict[bytes, bytes] = {}
        """The entries for the order of forgetting of the ledgers that were read since the last commit."""
        self._oldest_ms = 0
        """No closed call is older than this, so a scan can begin here."""
        standing = store.get(self._standing)
        self._closed_calls = 0 if standing is None else int.from_bytes(standing[:8], "big")
        self._staged_closed = 0

    @property
    def closed_calls(self) -> int:
        """The number of calls that are only in the store."""
        return self._closed_calls

    # ---- a start --------------------------------------------------------------------------------------------------

    def checkpoint(self) -> Checkpoint | None:
        """The checkpoint of the store. Raises DecodeError."""
        standing = self._store.get(self._standing)
        return None if standing is None else self._decoder.checkpoint(standing[8:])

    def open_calls(self) -> Iterator[CallRecord]:
        """The records of the calls that are not closed. Raises DecodeError."""
        for _, value in self._store.scan(self._open, _after(self._open)):
            yield self._decoder.record(value)

    def late_calls(self) -> Iterator[CallRecord]:
        """The records of closed calls whose effect may still exist. Raises DecodeError."""
        for key, _ in self._store.scan(self._late, _after(self._late)):
            value = self._store.get(self._closed + key[len(self._late) :])
            if value is not None and is_late(record := self._decoder.record(value)):
                yield record

    def clear(self) -> None:
        """Empty the store."""
        self._store.remove(self._all, _after(self._all))
        self._closed_calls = 0
        self.undo()

    def fill(self, rows: Iterable[Change]) -> None:
        """Fill the store with these rows of the topic, in their order. `open_calls` reports a value that is no
        record."""
        self.clear()
        standing: bytes | None = None
        for key, value in rows:
            if key == CHECKPOINT_KEY:
                standing = value
            elif value is None:
                self._take_away(key)
            else:
                self._put_row(key, value)
            if len(self._staged) >= _FILL_RECORDS:
                self._write()
        self._write()
        self._closed_calls = sum(1 for _ in self._store.scan(self._closed + b"\1", _after(self._closed)))
        if standing is not None:
            self._stand_at(self._closed_calls, standing)
            self._write()

    def _put_row(self, key: bytes, value: bytes) -> None:
        try:
            self._put(self._decoder.record(value), key, value)
        except DecodeError:  # a later record of the topic may replace it
            self._staged += ((self._open + key, value), (self._closed + key, None))

    # ---- ClosedCalls, for the fold --------------------------------------------------------------------------------

    def recall(self, call_id: str) -> CallRecord | None:
        """The record of a closed call."""
        value = self._store.get(self._closed + call_id.encode())
        if value is None:
            return None
        try:
            record = self._decoder.record(value)
        except DecodeError as error:
            self._store.remove(self._standing, _after(self._standing))  # so that the next start fills the store again
            raise StoreError(f"the store has no valid record of a call: {error}. The next start fills it") from None
        if is_ledger_key(call_id):
            key = call_id.encode()
            self._recalled_times[key] = self._times + _sortable(record.closed_at_ms or 0) + key
            return record
        self._recalled.add(call_id)
        if is_late(record):
            self._recalled_late.add(call_id.encode())
        return record

    def due(self, before_ms: int) -> list[tuple[int, str]]:
        """(closed_at_ms, call_id) of calls that closed before `before_ms`, oldest first. The commit deletes these
        entries."""
        found: list[tuple[int, str]] = []
        if before_ms <= self._oldest_ms:
            return found
        start, at = self._times + _sortable(self._oldest_ms), len(self._times)
        oldest_ms = before_ms
        for key, _ in self._store.scan(start, _after(self._times)):
            closed_at_ms = int.from_bytes(key[at : at + 8], "big")
            if closed_at_ms >= before_ms:
                oldest_ms = closed_at_ms
                break
            found.append((closed_at_ms, key[at + 8 :].decode()))
            self._staged.append((key, None))
        self._oldest_ms = oldest_ms
        return found

    # ---- a transaction --------------------------------------------------------------------------------------------

    def stage(self, ended: TableChanges, rows: list[Change]) -> None:
        """Prepare the changes of a transaction. `rows` are its `table_rows`."""
        for record, (key, value) in zip(ended.changed.values(), rows[1:], strict=False):
            assert value is not None
            if key in self._recalled_times:
                self._staged.append((self._recalled_times[key], None))  # it could stay for years
            self._put(record, key, value)
            if not is_ledger_key(record.call_id):
                self._staged_closed += (record.closed_at_ms is not None) - (record.call_id in self._recalled)
        for call_id in ended.forgotten:
            self._take_away(call_id.encode())
            self._staged_closed -= call_id in self._recalled
        self._stand_at(self._closed_calls + self._staged_closed, rows[-1][1] or b"")

    def _put(self, record: CallRecord, key: bytes, value: bytes) -> None:
        if record.closed_at_ms is None:
            self._staged += ((self._open + key, value), (self._closed + key, None))
        else:
            time = self._times + _sortable(record.closed_at_ms) + key
            self._staged += ((self._open + key, None), (self._closed + key, value), (time, b""))
            self._oldest_ms = min(self._oldest_ms, record.closed_at_ms)  # the oldest may be a ledger in the future
        if record.closed_at_ms is not None and is_late(record):
            self._staged.append((self._late + key, b""))
        elif key in self._recalled_late:
            self._staged.append((self._late + key, None))

    def _take_away(self, key: bytes) -> None:
        self._staged += ((self._open + key, None), (self._closed + key, None))
        if key in self._recalled_late:
            self._staged.append((self._late + key, None))

    def _stand_at(self, closed_calls: int, checkpoint: bytes) -> None:
        self._staged.append((self._standing, closed_calls.to_bytes(8, "big") + checkpoint))

    def commit(self) -> None:
        """Write the prepared changes after the commit."""
        self._write()
        self._closed_calls += self._staged_closed
        self._begin()

    def undo(self) -> None:
        """Drop the prepared changes after an abort."""
        self._staged = []
        self._oldest_ms = 0
        self._begin()

    def _begin(self) -> None:
        self._recalled, self._recalled_late, self._recalled_times = set(), set(), {}
        self._staged_closed = 0

    def _write(self) -> None:
        staged, self._staged = self._staged, []
        if staged:
            self._store.write(staged)


def keep(table: ClosedStore, ended: TableChanges, checkpoint: Checkpoint) -> None:
    """Write a committed transaction that was folded again."""
    table.stage(ended, list(rows_of(changes_of(ended), checkpoint)))
    table.commit()


def is_late(record: CallRecord) -> bool:
    """Whether an effect of a closed call may still exist."""
    return record.may_stand or record.has_flagged_effect


def _sortable(time_ms: int) -> bytes:
    return max(0, time_ms).to_bytes(8, "big")


def _after(prefix: bytes) -> bytes:
    """The first key after all keys with this prefix."""
    return (int.from_bytes(prefix, "big") + 1).to_bytes(len(prefix), "big")
