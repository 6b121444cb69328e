"""Reads the `epoch-table` topic during recovery, into memory or into a local store.

The topic has the latest record of each call under its call_id. One more row, under CHECKPOINT_KEY, says which decision
the table is current to. Open calls are decoded; closed (finished) calls stay encoded in a store.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import chain
from typing import Final

from epochfence.engine.closed_calls_in_memory import MemoryTable
from epochfence.engine.closed_calls_on_disk import ClosedStore, TableStore
from epochfence.engine.fused.reading import Reader
from epochfence.engine.fused.rows import closing_time_ms
from epochfence.engine.hot_path import is_compiled
from epochfence.engine.table_writing import Change
from epochfence.errors import LogError, TableFaultError
from epochfence.log.interface import LogRecord, PartitionHistory, Rows, TopicFacts, further_back
from epochfence.logger import Log
from epochfence.protocol.decisions import Checkpoint
from epochfence.protocol.records import CallRecord
from epochfence.wire.codec import CHECKPOINT_KEY, FRAME_BYTES, OutputDecoder
from epochfence.wire.errors import DecodeError

log = Log()

Progress = Callable[[str, int, int], None]
"""Called periodically with (topic, offsets read, total offsets)."""

REBUILD: Final = "`epochfence repair` rebuilds the table from decisions"
PROGRESS_EVERY: Final = 10_000
_NOT_FAR: Final = 100_000
"""Replaying up to this many decisions is faster than reading the whole table."""


@dataclass(slots=True)
class Table:
    checkpoint: Checkpoint | None
    records: dict[str, CallRecord]
    stored: ClosedStore

    def all_records(self) -> dict[str, CallRecord]:
        """Return the open calls, plus the closed ones if they are in memory."""
        closed = self.stored.records() if isinstance(self.stored, MemoryTable) else ()
        return {**{record.call_id: record for record in closed}, **self.records}


class TableTopic:
    """A reader for one partition of `epoch-table`."""

    def __init__(
        self, number: int, history: PartitionHistory, facts: TopicFacts, outputs: OutputDecoder, progress: Progress
    ) -> None:
        self._number = number
        self._history = history
        self._name = facts.table_topic
        self._outputs = outputs
        self._progress = progress
        self._reader = Reader()
        self._is_fused = is_compiled()

    def load(self, *, believe: bool) -> Table:
        """Load the table into memory, or only its checkpoint if not `trust_records`. Raises TableFaultError."""
        records: dict[str, CallRecord] = {}
        closed = MemoryTable()
        standing: bytes | None = None
        wrong: dict[bytes, Exception] = {}  # a later row of the topic may replace these
        for batch in self._batches():
            for key, value in batch:
                if key == CHECKPOINT_KEY:
                    standing = value
                elif believe:
                    if wrong:
                        wrong.pop(key, None)
                    try:
                        self._take(key, value, records, closed)
                    except (DecodeError, UnicodeDecodeError) as error:
                        if value is not None:
                            wrong[key] = error.with_traceback(None)
        if wrong:
            raise self._no_record(next(iter(wrong.values())))
        try:
            return Table(None if standing is None else self._outputs.checkpoint(standing), records, closed)
        except DecodeError as error:
            if not believe:
                return Table(None, records, closed)
            raise self._no_record(error) from None

    def _take(self, key: bytes, value: bytes | None, records: dict[str, CallRecord], closed: MemoryTable) -> None:
        call_id = key.decode()
        if records:
            records.pop(call_id, None)
        if value is None:
            closed.remove(call_id)
            return
        # Fast path: compiled code recognizes ordinary closed calls without building a CallRecord.
        closed_at_ms = closing_time_ms(self._reader, key, value) if self._is_fused else None
        if closed_at_ms is not None:
            closed.put_closed(call_id, value[FRAME_BYTES:], closed_at_ms, has_late_effect=False)
            return
        record = self._outputs.record(value)
        # No processor writes such a row. Keep it under its key, so that a rebuild deletes it.
        if record.call_id != call_id:
            records[call_id] = record
            return
        closed.put(record, value)
        if record.closed_at_ms is None:
            records[record.call_id] = record

    def _batches(self) -> Iterator[list[Change]]:
        start, end = self._history.bounds(self._name)
        unreported = PROGRESS_EVERY
        for rows in _read_rows(self._history, self._name, start, end):
            if unreported >= PROGRESS_EVERY:
                self._progress(self._name, rows.first_offset - start, end - start)
                unreported = 0
            unreported += len(rows.pairs)
            yield rows.pairs

    def _no_record(self, error: Exception) -> LogError:
        bounds = self._history.bounds(self._name)
        why = (
            f"between offsets {bounds.earliest} and {bounds.high_watermark} is a value that is not a call record: "
            f"{error}"
        )
        return refusal(self._name, self._number, why, REBUILD, TableFaultError)

    def is_complete(self, last: Checkpoint) -> bool:
        """Whether the table's checkpoint is `last`, that of `decisions`. Reads only the end of the topic."""
        bounds = self._history.bounds(self._name)
        for start in further_back(bounds):
            records = self._history.read(self._name, start, bounds.high_watermark)
            checkpoints = [record.value for record in records if record.key == CHECKPOINT_KEY]
            if checkpoints:
                try:
                    return self._outputs.checkpoint(checkpoints[-1]) == last
                except DecodeError:  # a deleted checkpoint has no value
                    return False
        return False

    def already_in(self, stored: TableStore, last: Checkpoint) -> Table | None:
        """Load the table from the store. Return None if the store is invalid or too far behind `last`."""
        try:
            base = stored.checkpoint()
            if base is None or not _is_not_far(base, last):
                return None
            return Table(base, {record.call_id: record for record in stored.open_calls()}, stored)
        except DecodeError as error:
            log.warning("the store is wrong and is filled again", partition=self._number, why=str(error))
            return None

    def load_into(self, stored: TableStore, last: Checkpoint) -> Table:
        """Copy the topic, which must be at checkpoint `last`, into the store. Raises TableFaultError."""
        try:
            stored.fill(chain.from_iterable(self._batches()))
            return Table(last, {record.call_id: record for record in stored.open_calls()}, stored)
        except (DecodeError, UnicodeDecodeError) as error:
            raise self._no_record(error) from None


def _read_rows(history: PartitionHistory, topic: str, start: int, end: int) -> Iterator[Rows]:
    """Read rows in batches if the history supports that (only Kafka's does), otherwise one at a time."""
    read_rows: Callable[[str, int, int], Iterator[Rows]] | None = getattr(history, "read_rows", None)
    if read_rows is not None:
        return read_rows(topic, start, end)
    return map(_as_rows, history.read(topic, start, end))


def _as_rows(record: LogRecord) -> Rows:
    return Rows(record.offset, [(record.key or b"", record.value)])


def _is_not_far(base: Checkpoint, last: Checkpoint) -> bool:
    if base.topic_ids("") != last.topic_ids(""):
        return False
    return base == last or 0 < last.seq - base.seq <= _NOT_FAR


def refusal(topic: str, number: int, why: str, way_out: str, kind: type[LogError] = LogError) -> LogError:
    return kind(f"{topic}[{number}]: {why}. Nothing was written; {way_out}")
