"""A copy of one partition's table: the committed rows of `epoch-table` before `next_offset`.

Recovery compares its checksum with the one that was written. Two rules keep it equal to a cold load even without one:

1. Compaction removes a tombstone after `delete.retention.ms`. A copy that is so far behind may never learn that a call
   has expired, so it raises UnusableCopyError well before that.
2. A copy may start from existing state, that of a demoted task or of a store on disk. That state may be a zombie's, or
   very old. So the copy skips rows until it meets the state's checkpoint, its *base*, and is unusable if it does not.
   Compaction removes an outdated checkpoint before any later tombstone, so none of those can be missing.
"""

import time
from contextlib import suppress
from typing import NamedTuple

from epochfence.engine.closed_calls_in_memory import MemoryCallStore
from epochfence.engine.closed_calls_on_disk import StoredTable, TransactionalCallStore
from epochfence.engine.startup_recovery import UnusableCopyError
from epochfence.engine.table_topic import LoadedTable, TableLoader
from epochfence.engine.table_writing import KeyValueRow
from epochfence.log.table_checksum import get_checksum
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.protocol.seal import SealHead
from epochfence.protocol.table_checksum import EMPTY_TABLE, Completeness, TableChecksum, judge_table
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder
from epochfence.wire.errors import DecodeError

_WARM_LAG_S = 3.0


class Moment(NamedTuple):
    """A time on both clocks: the monotonic one stops in a suspended machine, and the wall clock can step back."""

    monotonic_s: float
    wall_s: float

    @staticmethod
    def now() -> "Moment":
        return Moment(time.monotonic(), time.time())

    @property
    def age_s(self) -> float:
        return max(time.monotonic() - self.monotonic_s, time.time() - self.wall_s)


class Base(NamedTuple):
    """The checkpoint at which existing state stands."""

    head: SealHead
    stream_time_ms: int
    checksum: TableChecksum


class TableCopy:
    """Call `start_at` before `apply`. Not thread-safe."""

    def __init__(
        self,
        decoder: OutputDecoder,
        store: TransactionalCallStore,
        open_records: dict[str, CallRecord],
        base: Base | None = None,
    ) -> None:
        self._decoder = decoder
        self._store = store
        self._loader = TableLoader(decoder, store, open_records, EMPTY_TABLE if base is None else base.checksum)
        self.base = base
        """None once it has been met."""
        self.topic_id = ""
        self.next_offset: int | None = None
        self._base_before_offset = 0
        self.current_at = Moment.now()
        """The copy has every row that was committed by then. During its first load, the start of that."""
        self._awaited_end: tuple[int, Moment] | None = None
        self._has_caught_up = False
        self.is_incomplete = False
        """Whether its rows differed from the checksum of the last checkpoint, once it had caught up."""

    @property
    def is_warm(self) -> bool:
        return self._has_caught_up and not self.is_incomplete

    @property
    def rows_on_disk(self) -> int:
        """The number of rows that a restart could use."""
        saved = self._store.read_saved_checksum() if isinstance(self._store, StoredTable) else None
        return 0 if saved is None else saved.row_count

    @staticmethod
    def open(decoder: OutputDecoder, store: StoredTable | None) -> "TableCopy":
        """Continue with what is on disk, or begin an empty copy."""
        if store is None:
            return TableCopy(decoder, MemoryCallStore(), {})
        with suppress(DecodeError):
            if (checkpoint := store.read_checkpoint()) is not None:
                open_records = {record.call_id: record for record in store.iter_open_calls()}
                base = Base(_to_head(checkpoint), checkpoint.stream_time_ms, store.read_checksum())
                return TableCopy(decoder, store, open_records, base)
        store.clear()
        return TableCopy(decoder, store, {})

    def start_at(self, topic_id: str, offset: int, high_watermark: int) -> None:
        self.topic_id = topic_id
        self.next_offset = offset
        self._base_before_offset = high_watermark

    def await_end(self, stable_offset: int, asked_at: Moment) -> None:
        """Note where the topic ended. Once `apply` gets there, the copy is current as of `asked_at`."""
        if self._awaited_end is None:
            self._awaited_end = stable_offset, asked_at

    def apply(self, rows: list[KeyValueRow], next_offset: int, max_lag_s: float) -> None:
        """Apply all committed rows before `next_offset`. There may be none. Raises UnusableCopyError."""
        if self.current_at.age_s > max_lag_s:
            raise UnusableCopyError(f"it is {self.current_at.age_s:.0f} s behind, and may have missed tombstones")
        self.next_offset = next_offset
        rows = self._skip_to_base(rows)
        if self.base is not None:
            if next_offset >= self._base_before_offset:
                raise UnusableCopyError("epoch-table does not have the checkpoint of its state")
            return
        had_caught_up = self._has_caught_up
        if rows:
            self._loader.apply(rows)
        if self._awaited_end is not None and next_offset >= self._awaited_end[0]:
            self.current_at, self._awaited_end = self._awaited_end[1], None
            self._has_caught_up = had_caught_up or self.current_at.age_s < _WARM_LAG_S
        if self._has_caught_up and (rows or not had_caught_up):
            self._settle()

    def _skip_to_base(self, rows: list[KeyValueRow]) -> list[KeyValueRow]:
        if self.base is None:
            return rows
        for index, (key, value) in enumerate(rows):
            checkpoint = self._decode_checkpoint(value) if key == CHECKPOINT_KEY else None
            if checkpoint is not None and _to_head(checkpoint) == self.base.head:
                self.base = None
                return rows[index:]
        return []

    def _decode_checkpoint(self, value: bytes | None) -> Checkpoint | None:
        try:
            return None if value is None else self._decoder.decode_checkpoint(value)
        except DecodeError:
            return None

    def _settle(self) -> None:
        """Between two transactions, make a store on disk valid for a restart, or free memory."""
        encoded = self._loader.checkpoint_bytes
        checkpoint = self._decode_checkpoint(encoded)
        if encoded is None or checkpoint is None or self._loader.errors_by_key:
            return
        self.is_incomplete = judge_table(self._loader.checksum, get_checksum(encoded)) is Completeness.INCOMPLETE
        if isinstance(self._store, StoredTable):
            self._store.write_checkpoint(encoded, self._loader.checksum)
        else:
            # Only an expiry scan frees the slots of deleted rows. Aborted, it removes no call.
            self._store.list_closed_before(checkpoint.stream_time_ms - checkpoint.retention_ms)
            self._store.abort()

    def finish(self) -> LoadedTable:
        """Return the table, once `apply` has reached the high watermark. Raises UnusableCopyError."""
        checkpoint = self._decode_checkpoint(self._loader.checkpoint_bytes)
        if self._loader.errors_by_key or (checkpoint is None and self._loader.checkpoint_bytes is not None):
            raise UnusableCopyError("epoch-table has an invalid row")
        self._settle()
        return self._loader.build_table(checkpoint)

    def discard(self) -> None:
        if isinstance(self._store, StoredTable):
            self._store.clear()


def _to_head(checkpoint: Checkpoint) -> SealHead:
    return SealHead(checkpoint.seq, checkpoint.chain.decisions)
