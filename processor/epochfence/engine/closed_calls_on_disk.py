"""The interfaces for storing closed (finished) calls, and an implementation on a sorted key-value store.

`StoredTable` is a local copy of one partition of the `epoch-table` topic, so that only open calls need memory. It is
written after the Kafka commit, so a crash can leave it one transaction behind, which recovery replays. An invalid store
is cleared and refilled from the topic.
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


class KeyValueStore(Protocol):
    """A sorted key-value store. Failures raise EpochfenceError."""

    def get(self, key: bytes) -> bytes | None:
        """Return the value, or None if the key is missing."""

    def write(self, changes: list[Change]) -> None:
        """Write the changes atomically. The last change to a key wins."""

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs in [start, end) in key order."""

    def remove(self, start: bytes, end: bytes) -> None:
        """Delete the keys in [start, end)."""


class ClosedStore(ClosedCalls, Protocol):
    """Transactional storage for a partition's closed calls: a MemoryTable or a TableStore. Not thread-safe."""

    @property
    def closed_calls(self) -> int:
        """The number of closed calls, excluding ledgers."""

    def late_calls(self) -> Iterator[CallRecord]:
        """Yield the closed calls whose side effect may still exist. Raises DecodeError."""

    def stage(self, ended: TableChanges, rows: list[Change]) -> None:
        """Stage a transaction's changes.

        `rows` is their encoded form: a checkpoint tombstone, the changed calls, the expired calls, the new checkpoint.
        """

    def commit(self) -> None:
        """Apply the staged changes once the log has committed."""

    def undo(self) -> None:
        """Drop the staged changes."""


class TableStore(ClosedStore, Protocol):
    """A persistent store, which also holds the open calls: a StoredTable or a FileTable."""

    def checkpoint(self) -> Checkpoint | None:
        """Return the checkpoint that the store has reached, if any. Raises DecodeError."""

    def open_calls(self) -> Iterator[CallRecord]:
        """Yield the calls that are not closed. Raises DecodeError."""

    def clear(self) -> None:
        """Empty the store."""

    def fill(self, rows: Iterable[Change]) -> None:
        """Replace the contents with these `epoch-table` rows, applied in order."""


class StoredTable:
    """The TableStore of one partition in a KeyValueStore.

    Every key starts with the four-byte partition number, followed by:
    - `o` call_id: the record of an open call
    - `c` call_id: the record of a closed call, or of a ledger (a named list, whose key starts with NUL)
    - `l` call_id: marks a *lingering* call, a closed one whose side effect may still exist. The mark may be stale
    - `t` closed_at_ms call_id: the expiry index. A call that closed twice may have two entries
    - `s`: the number of closed calls (eight bytes), then the checkpoint
    """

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
        """Closed calls read since the last commit. They are already counted, which `stage` must allow for."""
        self._recalled_late: set[bytes] = set()
        self._recalled_times: dict[bytes, bytes] = {}
        """The expiry index key of each ledger read since the last commit."""
        self._oldest_ms = 0
        """A lower bound on all closing times, where expiry scans start."""
        standing = store.get(self._standing)
        self._closed_calls = 0 if standing is None else int.from_bytes(standing[:8], "big")
        self._staged_closed = 0

    @property
    def closed_calls(self) -> int:
        return self._closed_calls

    def checkpoint(self) -> Checkpoint | None:
        standing = self._store.get(self._standing)
        return None if standing is None else self._decoder.checkpoint(standing[8:])

    def open_calls(self) -> Iterator[CallRecord]:
        for _, value in self._store.scan(self._open, _after(self._open)):
            yield self._decoder.record(value)

    def late_calls(self) -> Iterator[CallRecord]:
        for key, _ in self._store.scan(self._late, _after(self._late)):
            value = self._store.get(self._closed + key[len(self._late) :])
            if value is not None and is_late(record := self._decoder.record(value)):
                yield record

    def clear(self) -> None:
        self._store.remove(self._all, _after(self._all))
        self._closed_calls = 0
        self.undo()

    def fill(self, rows: Iterable[Change]) -> None:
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
        # Starting at \1 skips the ledgers.
        self._closed_calls = sum(1 for _ in self._store.scan(self._closed + b"\1", _after(self._closed)))
        if standing is not None:
            self._stand_at(self._closed_calls, standing)
            self._write()

    def _put_row(self, key: bytes, value: bytes) -> None:
        try:
            self._put(self._decoder.record(value), key, value)
        except DecodeError:
            # A later row may replace this one. If none does, `iter_open_calls` raises the error.
            self._staged += ((self._open + key, value), (self._closed + key, None))

    def recall(self, call_id: str) -> CallRecord | None:
        value = self._store.get(self._closed + call_id.encode())
        if value is None:
            return None
        try:
            record = self._decoder.record(value)
        except DecodeError as error:
            # Deleting the checkpoint makes the next startup refill the store.
            self._store.remove(self._standing, _after(self._standing))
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
        """Return (closed_at_ms, call_id) pairs, oldest first, and stage the deletion of their index entries."""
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

    def stage(self, ended: TableChanges, rows: list[Change]) -> None:
        for record, (key, value) in zip(ended.changed.values(), rows[1:], strict=False):
            assert value is not None
            if key in self._recalled_times:
                # Delete the ledger's old index entry now, as it may not expire for years.
                self._staged.append((self._recalled_times[key], None))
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
            # The bound may come from a ledger, whose closing time can be in the future.
            self._oldest_ms = min(self._oldest_ms, record.closed_at_ms)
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
        self._write()
        self._closed_calls += self._staged_closed
        self._begin()

    def undo(self) -> None:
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
    """Stage and commit changes that the log already contains. Used by recovery."""
    table.stage(ended, list(rows_of(changes_of(ended), checkpoint)))
    table.commit()


def is_late(record: CallRecord) -> bool:
    """Whether a closed call's side effect may still exist."""
    return record.may_stand or record.has_flagged_effect


def _sortable(time_ms: int) -> bytes:
    return max(0, time_ms).to_bytes(8, "big")


def _after(prefix: bytes) -> bytes:
    """Return the first key after all keys with this prefix."""
    return (int.from_bytes(prefix, "big") + 1).to_bytes(len(prefix), "big")
