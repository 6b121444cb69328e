"""The interfaces for storing closed (finished) calls, and an implementation on a sorted key-value store.

The compacted `epoch-table` topic holds each tool call's state, and *ledgers* (named lists, stored like closed calls).
`StoredTable` is a local copy of one partition, so that only open calls need memory. In each Kafka transaction:

1. `Partition`, the state machine, finds expired calls with `list_closed_before`. It reads every closed call with
   `get_record` before it changes or expires it, for example when a late result reopens the call.
2. `stage` prepares the writes. It updates the count and indexes from what `get_record` saw, without reading again.
3. `commit` writes them after Kafka's commit. Recovery replays the transaction if a crash comes in between.

An invalid store is cleared and refilled from the topic.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, Protocol

from epochfence.engine.table_writing import KeyValueRow, iter_table_rows, to_changed_calls
from epochfence.errors import StoreError
from epochfence.log.table_checksum import encode_checksum, get_checksum, parse_checksum, with_checksum
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.ledgers import is_ledger_key
from epochfence.protocol.partition import ClosedCallStore, TableChanges
from epochfence.protocol.records import CallRecord
from epochfence.protocol.table_checksum import Completeness, TableChecksum, judge_table
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder
from epochfence.wire.errors import DecodeError

_FILL_BATCH_SIZE: Final = 5_000


class KeyValueStore(Protocol):
    """A sorted key-value store. Failures raise EpochfenceError."""

    def get(self, key: bytes) -> bytes | None: ...

    def write(self, changes: list[KeyValueRow]) -> None:
        """Write the changes atomically. The last change to a key wins."""

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the pairs in [start, end) in key order."""

    def delete_range(self, start: bytes, end: bytes) -> None:
        """Delete the keys in [start, end)."""


class TransactionalCallStore(ClosedCallStore, Protocol):
    """Adds writes to the read-only ClosedCallStore of one partition. In memory or on disk. Not thread-safe."""

    @property
    def closed_count(self) -> int:
        """The number of closed calls, excluding ledgers."""

    def iter_records(self) -> Iterator[CallRecord]:
        """Yield the closed calls and the ledgers. Raises DecodeError."""

    def iter_lingering_calls(self) -> Iterator[CallRecord]:
        """Yield the closed calls whose side effect may still exist. Raises DecodeError."""

    def stage(self, table_changes: TableChanges, rows: list[KeyValueRow]) -> None:
        """Stage a transaction's changes.

        `rows` is their encoded form: a checkpoint tombstone, the changed calls, the expired calls, the new checkpoint.
        """

    def commit(self) -> None:
        """Apply the staged changes once the log has committed."""

    def abort(self) -> None: ...


class TableStore(TransactionalCallStore, Protocol):
    """Adds the open calls and the checkpoint (the log position reached), so that a restart can resume from disk."""

    def read_checkpoint(self) -> Checkpoint | None:
        """Return the checkpoint that the store has reached, if any. Raises DecodeError."""

    def read_checksum(self) -> TableChecksum | None:
        """Return the checksum of the store's own rows at its checkpoint, or None if it keeps none."""

    def read_saved_checksum(self) -> TableChecksum | None:
        """Like `read_checksum`, but never count. It is not saved for rows that are known to be incomplete."""

    def iter_open_calls(self) -> Iterator[CallRecord]:
        """Yield the calls that are not closed. Raises DecodeError."""

    def clear(self) -> None: ...

    def fill(self, rows: Iterable[KeyValueRow]) -> None:
        """Replace the contents with these `epoch-table` rows, applied in order."""


class StoredTable:
    """The TableStore of one partition in a KeyValueStore.

    Every key starts with the four-byte partition number, followed by:
    - `o` call_id: the record of an open call
    - `c` call_id: the record of a closed call, or of a ledger (whose key starts with NUL)
    - `l` call_id: marks a *lingering* call, a closed one whose side effect may still exist. The mark may be stale
    - `t` closed_at_ms call_id: the expiry index. `Partition` skips the old entry of a call that was reopened
    - `s`: the number of closed calls (eight bytes), then the checkpoint
    - `n`: the checksum of the rows, a line feed, and their checkpoint. Release 0.8.0 advances only `s`
    """

    def __init__(self, partition: int, store: KeyValueStore, decoder: OutputDecoder) -> None:
        self._store = store
        self._decoder = decoder
        self._prefix = partition.to_bytes(4, "big")
        self._open_prefix = self._prefix + b"o"
        self._closed_prefix = self._prefix + b"c"
        self._lingering_prefix = self._prefix + b"l"
        self._expiry_prefix = self._prefix + b"t"
        self._state_key = self._prefix + b"s"
        self._checksum_key = self._prefix + b"n"
        self._staged: list[KeyValueRow] = []
        # What `get_record` saw in this transaction: calls included in `closed_count`, `l` marks and ledgers' `t` keys.
        self._counted_ids: set[str] = set()
        self._lingering_keys: set[bytes] = set()
        self._ledger_expiry_keys: dict[bytes, bytes] = {}
        self._scan_from_ms = 0
        """A lower bound on all closing times, where expiry scans start."""
        state = store.get(self._state_key)
        self._closed_count = 0 if state is None else int.from_bytes(state[:8], "big")
        self._closed_delta = 0

    @property
    def closed_count(self) -> int:
        return self._closed_count

    def read_checkpoint(self) -> Checkpoint | None:
        state = self._store.get(self._state_key)
        return None if state is None else self._decoder.decode_checkpoint(state[8:])

    def read_checksum(self) -> TableChecksum:
        checksum = self.read_saved_checksum()
        return self._count_rows()[1] if checksum is None else checksum

    def read_saved_checksum(self) -> TableChecksum | None:
        state = self._store.get(self._state_key) or b""
        text, _, checkpoint = (self._store.get(self._checksum_key) or b"").partition(b"\n")
        return parse_checksum(text) if checkpoint == state[8:] else None

    def _count_rows(self) -> tuple[int, TableChecksum]:
        """Return the number of closed calls, and the checksum."""
        closed_count = row_count = seq_sum = 0
        ledger_prefix = self._closed_prefix + b"\0"
        for prefix in (self._open_prefix, self._closed_prefix):
            is_closed = prefix == self._closed_prefix
            for key, value in self._store.scan(prefix, _get_prefix_end(prefix)):
                closed_count += is_closed and not key.startswith(ledger_prefix)
                row_count += 1
                seq_sum += self._decoder.peek_row_seq(value)
        return closed_count, TableChecksum(row_count, seq_sum)

    def iter_open_calls(self) -> Iterator[CallRecord]:
        for _, value in self._store.scan(self._open_prefix, _get_prefix_end(self._open_prefix)):
            yield self._decoder.decode_record(value)

    def iter_records(self) -> Iterator[CallRecord]:
        for _, value in self._store.scan(self._closed_prefix, _get_prefix_end(self._closed_prefix)):
            yield self._decoder.decode_record(value)

    def iter_lingering_calls(self) -> Iterator[CallRecord]:
        for key, _ in self._store.scan(self._lingering_prefix, _get_prefix_end(self._lingering_prefix)):
            value = self._store.get(self._closed_prefix + key[len(self._lingering_prefix) :])
            if value is not None and has_lingering_effect(record := self._decoder.decode_record(value)):
                yield record

    def clear(self) -> None:
        self._store.delete_range(self._prefix, _get_prefix_end(self._prefix))
        self._closed_count = 0
        self.abort()

    def fill(self, rows: Iterable[KeyValueRow]) -> None:
        self.clear()
        checkpoint_bytes: bytes | None = None
        for key, value in rows:
            if key == CHECKPOINT_KEY:
                checkpoint_bytes = value
            elif value is None:
                self._stage_delete(key)
            else:
                self._stage_row(key, value)
            if len(self._staged) >= _FILL_BATCH_SIZE:
                self._flush()
        self._flush()
        self._closed_count, checksum = self._count_rows()
        if checkpoint_bytes is not None:
            self.write_checkpoint(checkpoint_bytes, checksum)

    def _stage_row(self, key: bytes, value: bytes) -> None:
        try:
            self._stage_record(self._decoder.decode_record(value), key, value)
        except DecodeError:
            # A later row may replace this one. If none does, `iter_open_calls` raises the error.
            self._staged += ((self._open_prefix + key, value), (self._closed_prefix + key, None))

    def put(self, record: CallRecord, value: bytes) -> None:
        """Stage a row that a standby has read. Each call may be put or removed once before `write_copied_rows`."""
        self._unindex(record.call_id)
        self._stage_record(record, record.call_id.encode(), value)
        self._closed_delta += record.closed_at_ms is not None and not is_ledger_key(record.call_id)

    def remove(self, call_id: str) -> None:
        """Like `put`, for a tombstone."""
        self._unindex(call_id)
        self._stage_delete(call_id.encode())

    def _unindex(self, call_id: str) -> None:
        old = self.get_record(call_id)
        if old is not None:
            expiry_key = self._expiry_prefix + _encode_sortable_time(old.closed_at_ms or 0) + call_id.encode()
            self._staged.append((expiry_key, None))
            self._closed_delta -= not is_ledger_key(call_id)

    def write_copied_rows(self) -> None:
        """The rows may end within a transaction, so a restart does not trust the store until `write_checkpoint`."""
        self._staged.append((self._state_key, None))
        self.commit()

    def write_checkpoint(self, checkpoint: bytes, checksum: TableChecksum) -> None:
        """`checksum` is that of the rows in this store. If they are incomplete, it is left without a checkpoint."""
        if judge_table(checksum, get_checksum(checkpoint)) is Completeness.INCOMPLETE:
            self._staged.append((self._state_key, None))
        else:
            self._stage_state(self._closed_count, with_checksum(checkpoint, checksum))
        self._flush()

    def get_seq(self, call_id: str) -> int | None:
        """Return the `seq` of a closed call or a ledger, without decoding it."""
        value = self._store.get(self._closed_prefix + call_id.encode())
        return None if value is None else self._decoder.peek_row_seq(value)

    def get_record(self, call_id: str) -> CallRecord | None:
        value = self._store.get(self._closed_prefix + call_id.encode())
        if value is None:
            return None
        try:
            record = self._decoder.decode_record(value)
        except DecodeError as error:
            # Deleting the checkpoint makes the next startup refill the store.
            self._store.delete_range(self._state_key, _get_prefix_end(self._state_key))
            raise StoreError(
                f"the store has no valid record of a call: {error}. The next start rebuilds the store"
            ) from None
        if is_ledger_key(call_id):
            key = call_id.encode()
            self._ledger_expiry_keys[key] = self._expiry_prefix + _encode_sortable_time(record.closed_at_ms or 0) + key
            return record
        self._counted_ids.add(call_id)
        if has_lingering_effect(record):
            self._lingering_keys.add(call_id.encode())
        return record

    def list_closed_before(self, before_ms: int) -> list[tuple[int, str]]:
        """Return (closed_at_ms, call_id) pairs, oldest first, and stage the deletion of their index entries."""
        expired: list[tuple[int, str]] = []
        if before_ms <= self._scan_from_ms:
            return expired
        start = self._expiry_prefix + _encode_sortable_time(self._scan_from_ms)
        prefix_len = len(self._expiry_prefix)
        oldest_ms = before_ms
        for key, _ in self._store.scan(start, _get_prefix_end(self._expiry_prefix)):
            closed_at_ms = int.from_bytes(key[prefix_len : prefix_len + 8], "big")
            if closed_at_ms >= before_ms:
                oldest_ms = closed_at_ms
                break
            expired.append((closed_at_ms, key[prefix_len + 8 :].decode()))
            self._staged.append((key, None))
        self._scan_from_ms = oldest_ms
        return expired

    def stage(self, table_changes: TableChanges, rows: list[KeyValueRow]) -> None:
        for record, (key, value) in zip(table_changes.changed.values(), rows[1:], strict=False):  # skip the tombstone
            assert value is not None
            if key in self._ledger_expiry_keys:
                # Delete the ledger's old index entry now, as it may not expire for years.
                self._staged.append((self._ledger_expiry_keys[key], None))
            self._stage_record(record, key, value)
            if not is_ledger_key(record.call_id):
                # +1 if the call has just closed, -1 if it was reopened, otherwise 0.
                self._closed_delta += (record.closed_at_ms is not None) - (record.call_id in self._counted_ids)
        for call_id in table_changes.expired:
            self._stage_delete(call_id.encode())
            self._closed_delta -= call_id in self._counted_ids
        self._stage_state(self._closed_count + self._closed_delta, rows[-1][1] or b"")  # the encoded checkpoint

    def _stage_record(self, record: CallRecord, key: bytes, value: bytes) -> None:
        if record.closed_at_ms is None:
            self._staged += ((self._open_prefix + key, value), (self._closed_prefix + key, None))
        else:
            expiry_key = self._expiry_prefix + _encode_sortable_time(record.closed_at_ms) + key
            self._staged += ((self._open_prefix + key, None), (self._closed_prefix + key, value), (expiry_key, b""))
            # The scan start can lie in the future, at a ledger with extended retention. Do not skip this record.
            self._scan_from_ms = min(self._scan_from_ms, record.closed_at_ms)
        if record.closed_at_ms is not None and has_lingering_effect(record):
            self._staged.append((self._lingering_prefix + key, b""))
        elif key in self._lingering_keys:
            self._staged.append((self._lingering_prefix + key, None))

    def _stage_delete(self, key: bytes) -> None:
        self._staged += ((self._open_prefix + key, None), (self._closed_prefix + key, None))
        if key in self._lingering_keys:
            self._staged.append((self._lingering_prefix + key, None))

    def _stage_state(self, closed_count: int, checkpoint: bytes) -> None:
        self._staged.append((self._state_key, closed_count.to_bytes(8, "big") + checkpoint))
        checksum = get_checksum(checkpoint)
        checksum_row = None if checksum is None else encode_checksum(checksum) + b"\n" + checkpoint
        self._staged.append((self._checksum_key, checksum_row))

    def commit(self) -> None:
        self._flush()
        self._closed_count += self._closed_delta
        self._reset_transaction()

    def abort(self) -> None:
        self._staged = []
        self._scan_from_ms = 0  # the scanned index entries were not deleted after all
        self._reset_transaction()

    def _reset_transaction(self) -> None:
        self._counted_ids, self._lingering_keys, self._ledger_expiry_keys = set(), set(), {}
        self._closed_delta = 0

    def _flush(self) -> None:
        staged, self._staged = self._staged, []
        if staged:
            self._store.write(staged)


def write_to_store(
    table: TransactionalCallStore, table_changes: TableChanges, checkpoint: Checkpoint, checksum: TableChecksum | None
) -> None:
    """Stage and commit changes that the log already contains. Used by recovery."""
    table.stage(table_changes, list(iter_table_rows(to_changed_calls(table_changes), checkpoint, checksum)))
    table.commit()


def iter_table_records(open_calls: Mapping[str, CallRecord], store: TransactionalCallStore) -> Iterator[CallRecord]:
    """Yield each row of a table once."""
    for record in store.iter_records():
        if record.call_id not in open_calls:
            yield record
    yield from open_calls.values()


def has_lingering_effect(record: CallRecord) -> bool:
    """Whether an unwanted side effect may remain, either undoable (`may_stand`) or not (`has_flagged_effect`)."""
    return record.may_stand or record.has_flagged_effect


def _encode_sortable_time(time_ms: int) -> bytes:
    return max(0, time_ms).to_bytes(8, "big")


def _get_prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys with this prefix."""
    return (int.from_bytes(prefix, "big") + 1).to_bytes(len(prefix), "big")
