"""Reads the `epoch-table` topic during recovery, into memory or into a local store.

The topic has the latest record of each call under its call_id. One more row, under CHECKPOINT_KEY, says which decision
the table is current to. Records go to a store, where closed (finished) calls stay encoded. Open calls are also decoded.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final

from epochfence.engine.closed_calls_in_memory import MemoryCallStore
from epochfence.engine.closed_calls_on_disk import StoredTable, TableStore, TransactionalCallStore
from epochfence.engine.table_writing import KeyValueRow
from epochfence.errors import LogError, TableFaultError
from epochfence.log.interface import KeyValueBatch, LogRecord, PartitionHistory, TopicLayout, iter_search_starts
from epochfence.log.table_checksum import get_checksum
from epochfence.logger import Logger
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.protocol.table_checksum import EMPTY_TABLE, TableChecksum
from epochfence.wire.codec import CHECKPOINT_KEY, OutputDecoder
from epochfence.wire.errors import DecodeError

log = Logger()

ProgressCallback = Callable[[str, int, int], None]
"""Called periodically with (topic, offsets read, total offsets)."""

REBUILD_HINT: Final = "`epochfence repair` rebuilds the table from decisions"
PROGRESS_EVERY: Final = 10_000
_MAX_REPLAY_DECISIONS: Final = 100_000
"""Replaying up to this many decisions is faster than reading the whole table."""


@dataclass(slots=True)
class LoadedTable:
    checkpoint: Checkpoint | None
    open_records: dict[str, CallRecord]
    store: TransactionalCallStore
    checksum: TableChecksum | None = None
    """Of these rows."""
    written_checksum: TableChecksum | None = None
    """The one that came with the checkpoint."""

    def collect_records(self) -> dict[str, CallRecord]:
        """Return the open calls, plus the closed ones if they are in memory."""
        closed = self.store.iter_records() if isinstance(self.store, MemoryCallStore) else ()
        return {**{record.call_id: record for record in closed}, **self.open_records}


class TableLoader:
    """Applies the topic's rows, in order, to a store and to `open_records`. `checksum` is that of their rows."""

    def __init__(
        self,
        decoder: OutputDecoder,
        store: TransactionalCallStore,
        open_records: dict[str, CallRecord],
        checksum: TableChecksum = EMPTY_TABLE,
    ) -> None:
        self.open_records = open_records
        self._row_count = checksum.row_count
        self._seq_sum = checksum.seq_sum
        self.checkpoint_bytes: bytes | None = None
        self.errors_by_key: dict[bytes, Exception] = {}
        """The invalid rows. A later row may replace them."""
        assert isinstance(store, (MemoryCallStore, StoredTable))
        self._store: MemoryCallStore | StoredTable = store
        self._decoder = decoder

    @property
    def checksum(self) -> TableChecksum:
        return TableChecksum(self._row_count, self._seq_sum)

    def build_table(self, checkpoint: Checkpoint | None) -> LoadedTable:
        """`checkpoint` is the decoded `checkpoint_bytes`."""
        written_checksum = get_checksum(self.checkpoint_bytes)
        return LoadedTable(checkpoint, self.open_records, self._store, self.checksum, written_checksum)

    def apply(self, rows: list[KeyValueRow]) -> None:
        store = self._store
        if isinstance(store, StoredTable):
            self._apply_rows(list(dict(rows).items()))
            store.write_copied_rows()
        else:
            self._apply_rows(rows)

    def _apply_rows(self, rows: list[KeyValueRow]) -> None:
        for key, value in rows:
            if key == CHECKPOINT_KEY:
                self.checkpoint_bytes = value
                continue
            if self.errors_by_key:
                self.errors_by_key.pop(key, None)
            try:
                self._apply_row(key, value)
            except (DecodeError, UnicodeDecodeError) as error:
                if value is not None:
                    self.errors_by_key[key] = error.with_traceback(None)

    def _apply_row(self, key: bytes, value: bytes | None) -> None:
        store, open_records = self._store, self.open_records
        call_id = key.decode()
        if open_records and (replaced := open_records.pop(call_id, None)) is not None:
            self._uncount(replaced.seq)
        if value is None:
            self._uncount(store.get_seq(call_id))
            store.remove(call_id)
            return
        record = self._decoder.decode_record(value)
        self._count(record.seq)
        if record.call_id != call_id:
            # No processor writes such a row. Keep it under its key, so that a rebuild deletes it.
            open_records[call_id] = record
            return
        self._uncount(store.get_seq(call_id))
        store.put(record, value)
        if record.closed_at_ms is None:
            open_records[record.call_id] = record

    def _count(self, seq: int) -> None:
        self._row_count += 1
        self._seq_sum += seq

    def _uncount(self, seq: int | None) -> None:
        if seq is not None:
            self._row_count -= 1
            self._seq_sum -= seq


class TableTopic:
    def __init__(
        self,
        partition: int,
        history: PartitionHistory,
        topic_metadata: TopicLayout,
        output_decoder: OutputDecoder,
        on_progress: ProgressCallback,
    ) -> None:
        self._partition = partition
        self._history = history
        self._topic = topic_metadata.table_topic
        self._output_decoder = output_decoder
        self._on_progress = on_progress

    def load(self, *, trust_records: bool) -> LoadedTable:
        """Load the table into memory, or only its checkpoint if not `trust_records`. Raises TableFaultError."""
        loader = TableLoader(self._output_decoder, MemoryCallStore(), {})
        for batch in self._read_batches():
            loader.apply(batch if trust_records else [row for row in batch if row[0] == CHECKPOINT_KEY])
        if loader.errors_by_key:
            raise self._invalid_record_error(next(iter(loader.errors_by_key.values())))
        checkpoint_bytes = loader.checkpoint_bytes
        try:
            checkpoint = None if checkpoint_bytes is None else self._output_decoder.decode_checkpoint(checkpoint_bytes)
            return loader.build_table(checkpoint)
        except DecodeError as error:
            if not trust_records:
                return loader.build_table(None)
            raise self._invalid_record_error(error) from None

    def _read_batches(self) -> Iterator[list[KeyValueRow]]:
        start, end = self._history.bounds(self._topic)
        unreported = PROGRESS_EVERY
        for rows in read_table_rows(self._history, self._topic, start, end):
            if unreported >= PROGRESS_EVERY:
                self._on_progress(self._topic, rows.first_offset - start, end - start)
                unreported = 0
            unreported += len(rows.pairs)
            yield rows.pairs

    def _invalid_record_error(self, error: Exception) -> LogError:
        start, end = self._history.bounds(self._topic)
        reason = f"between offsets {start} and {end} is a value that is not a call record: {error}"
        return startup_error(self._topic, self._partition, reason, REBUILD_HINT, TableFaultError)

    def read_last_checkpoint(self) -> tuple[Checkpoint | None, TableChecksum | None]:
        """Return the table's checkpoint and the checksum that came with it. Reads only the end of the topic."""
        bounds = self._history.bounds(self._topic)
        for start in iter_search_starts(bounds):
            records = self._history.read(self._topic, start, bounds.high_watermark)
            checkpoints = [record.value for record in records if record.key == CHECKPOINT_KEY]
            if checkpoints:
                try:
                    return self._output_decoder.decode_checkpoint(checkpoints[-1]), get_checksum(checkpoints[-1])
                except DecodeError:  # a deleted checkpoint has no value
                    break
        return None, None

    def load_from_store(self, store: TableStore, last: Checkpoint) -> LoadedTable | None:
        """Load the table from the store. Return None if the store is invalid or too far behind `last`."""
        try:
            base = store.read_checkpoint()
            if base is None or not _can_catch_up(base, last):
                return None
            return _open_store(store, base)
        except DecodeError as error:
            log.warning("the store is wrong and is filled again", partition=self._partition, why=str(error))
            return None

    def fill_store(self, store: TableStore, last: Checkpoint) -> LoadedTable:
        """Copy the topic, which must be at checkpoint `last`, into the store. Raises TableFaultError."""
        try:
            store.fill(chain.from_iterable(self._read_batches()))
            return _open_store(store, last)
        except (DecodeError, UnicodeDecodeError) as error:
            raise self._invalid_record_error(error) from None


def _open_store(store: TableStore, checkpoint: Checkpoint) -> LoadedTable:
    """A store keeps the checksum of its own rows, so the caller must compare the result with the topic's."""
    open_records = {record.call_id: record for record in store.iter_open_calls()}
    checksum = store.read_checksum()
    return LoadedTable(checkpoint, open_records, store, checksum, written_checksum=checksum)


def read_table_rows(history: PartitionHistory, topic: str, start: int, end: int) -> Iterator[KeyValueBatch]:
    """Read rows in batches if the history supports that (only Kafka's does), otherwise one at a time."""
    read_rows: Callable[[str, int, int], Iterator[KeyValueBatch]] | None = getattr(history, "read_rows", None)
    if read_rows is not None:
        return read_rows(topic, start, end)
    return map(_to_batch, history.read(topic, start, end))


def _to_batch(record: LogRecord) -> KeyValueBatch:
    return KeyValueBatch(record.offset, [(record.key or b"", record.value)])


def _can_catch_up(base: Checkpoint, last: Checkpoint) -> bool:
    if base.topic_ids("") != last.topic_ids(""):  # "" stands in for the name of the decisions topic
        return False
    return base == last or 0 < last.seq - base.seq <= _MAX_REPLAY_DECISIONS


def startup_error(
    topic: str, partition: int, reason: str, hint: str, error_type: type[LogError] = LogError
) -> LogError:
    return error_type(f"{topic}[{partition}]: {reason}. Nothing was written; {hint}")
